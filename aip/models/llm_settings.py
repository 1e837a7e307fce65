"""The settings of an `LLMAgent`, from a plan's `config` or from the attributes of a subclass."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from ..agent import Context
from ..agent.folders import FOLDER, HAS_WORKSPACE
from .ask_limits import REPEATS, STEPS_MAX
from .team import CHILDREN_MAX, DEPTH_MAX, AskBudget, Members

TURNS_MAX = 1_000
# The size limit of the stored conversation. Every checkpoint carries it, so anything larger belongs in a memory store.
BYTES_MAX = 1 * 2**20
# The maximum number of recalled memories. They are sent again with every model call for the same prompt.
RECALLED_MAX = 50
RECALLED = 5  # The number of recalled memories if only `per_person` or `consolidate` is set.
SHARED = "all people who chat with %s share the memory %r, so its model reads one person's words to another"
NOT_SHARED = (
    "write `per_person: true` in place of `name` to give each person a private memory, "
    "or add `per_person: false` if they are to share it"
)
CLASS_SETTINGS = (
    "steps_max",
    "repeats_max",
    "max_output_tokens",
    "temperature",
    "budget",
    "memory",
    "team",
    "depth_max",
    "children_max",
)
NOT_SETTINGS = {  # Maps other frameworks' names for settings to AIP's names.
    "max_tokens": "max_output_tokens",
    "max_steps": "steps_max",
    "max_turns": "steps_max",
    "system_prompt": "instructions",
    "output_type": "output",
}


def contradiction_in(memory: Mapping[str, Any]) -> str:
    """Return a sentence that says why the keys of a `memory` setting contradict each other, or ""."""
    if (memory.get("per_person") or memory.get("consolidate")) and (
        memory.get("name") is not None or memory.get("recall") == 0
    ):
        return "`per_person` and `consolidate` cannot be combined with `name` or `recall: 0`"
    return ""


class Memory(BaseModel):
    """The agent's memory, off by default: an agent that works for many tasks must not tell one what another said."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    turns_max: int = Field(default=0, ge=0, le=TURNS_MAX)
    bytes_max: int = Field(default=16_384, ge=256, le=BYTES_MAX)
    # How many items to recall from `ctx.memory` before each answer. If set, each prompt and answer is also stored there.
    recall: int = Field(default=0, ge=0, le=RECALLED_MAX)
    name: str | None = None  # The memory to use instead of the agent's own.
    per_person: bool = Field(
        default=False, strict=True
    )  # Whether to use the private memory of the person who asks.
    consolidate: str | None = Field(
        default=None, min_length=1
    )  # The plan's model that turns each exchange into facts.
    summary: bool = False  # Whether the model summarises the turns and results dropped from its window.

    @model_validator(mode="before")
    @classmethod
    def _recalls(cls, given: Any) -> Any:
        """Let `per_person` and `consolidate` turn the memory on, and refuse the settings that contradict them."""
        if not isinstance(given, dict) or not (given.get("per_person") or given.get("consolidate")):
            return given
        if contradiction := contradiction_in(given):
            raise ValueError(contradiction)
        return {"recall": RECALLED, **given}


class LLMConfig(BaseModel):
    """The settings of an `LLMAgent` in a plan. An omitted setting is taken from the class attribute of the same name."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    instructions: str | None = Field(default=None, max_length=200_000)
    model: str | None = None
    tools: list[str] | None = None
    knowledge: str | None = Field(default=None, min_length=1, json_schema_extra=FOLDER)
    skills: str | None = Field(default=None, min_length=1, json_schema_extra=FOLDER)
    workspace: bool = Field(default=False, strict=True, json_schema_extra=HAS_WORKSPACE)
    output: dict[str, Any] | None = None  # The JSON Schema of the answer. Without it, the answer is text.
    steps_max: int = Field(default=8, ge=1, le=STEPS_MAX)  # The maximum number of model calls per prompt.
    # The maximum number of times that a tool call may be repeated without progress.
    repeats_max: int = Field(default=REPEATS, ge=2, le=STEPS_MAX)
    max_output_tokens: int | None = Field(default=None, ge=1)
    temperature: float | None = Field(default=None, ge=0, le=2)
    budget: AskBudget = AskBudget()
    memory: Memory = Memory()
    team: Members = {}
    depth_max: int = Field(default=2, ge=1, le=DEPTH_MAX)  # Levels of children below this agent.
    children_max: int = Field(default=8, ge=1, le=CHILDREN_MAX)  # The most child agents started per prompt.


def attributes_of(kind: type, names: Iterable[str]) -> dict[str, Any]:
    """Return the class attributes with these names, excluding methods and properties."""
    values = {name: getattr(kind, name, None) for name in names}
    return {
        name: value
        for name, value in values.items()
        if value is not None and not callable(value) and not hasattr(value, "__get__")
    }


def settings_of(kind: type, names: Iterable[str], ctx: Context) -> dict[str, Any]:
    """Return the attributes in `names` that the class `kind` sets to a valid value, by name.

    An invalid value causes only a warning, since the subclass may use that attribute for its own purposes.
    """
    settings = {}
    for name, value in attributes_of(kind, names).items():
        try:
            settings[name] = getattr(LLMConfig.model_validate({name: value}), name)
        except ValidationError as error:
            problem = error.errors(include_url=False)[0]
            warn_of_attribute(ctx, kind, ".".join(map(str, problem["loc"])), problem["msg"])
    return settings


def warn_of_attribute(ctx: Context, kind: type, place: str, why: str) -> None:
    hint = "write it as in a plan's `config`, or give your attribute another name"
    ctx.log.warning("%s.%s is not used as a setting: %s; %s", kind.__name__, place, why, hint)
