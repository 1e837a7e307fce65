"""The `Agent` base class, and the functions that build an agent class's manifest and validate its configuration."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import (
    AsyncGenerator,
    Mapping,
)
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, ClassVar, Literal

from ..base.formats.validation import validated
from ..base.ids import type_name
from ..errors import UnknownCapability, UsageError
from ..migrations.versions import STATED, state_version
from ..runtime.terms import PLAIN, Terms
from .context import Context
from .contract import Capability, Mark
from .folders import folders_of, recalls, workspace_of
from .method_calls import guarded

_INTERPRETER = os.urandom(8).hex()  # This tells apart processes that have had the same id.
# The process that has imported each module with an agent class. A forked worker has its parent's code, whatever the files say.
IMPORTED_BY: dict[str, tuple[int, str]] = {}


@dataclass(frozen=True, slots=True)
class AgentCard:
    """The description of an agent class, from which `aip.network.A2AProtocol` deploys and publishes it."""

    agent: type[Agent]
    name: str
    description: str
    capabilities: tuple[str, ...]


class Agent:
    """Base of every agent. Do expensive setup in `on_start`, not in `__init__`, which takes no arguments.

    A class attribute such as `State = Books` names the dataclass or pydantic model that `ctx.update` changes.
    """

    reentrant: ClassVar[bool] = False  # Whether the next message may start while an earlier one awaits.
    open_ended: ClassVar[bool] = False  # Whether `handle` answers calls to undeclared capabilities.
    keeps_conversation: ClassVar[bool] = False  # Whether the agent's state is a conversation.
    # Whether all people use the one agent `TYPE/any`, if a client of the gateway names no key. Else each person has their own.
    shared_by_all: ClassVar[bool] = False
    # Whether the agent itself stores sensitivity labels (`ctx.data_labels()`) together with its data. If not, AIP tracks which
    # labels the agent's state has acquired.
    tracks_labels: ClassVar[bool] = False
    # The person whose data the state is, such as "user:app/shop/{key}" for `profile/4711`. Erasing that person deletes it.
    belongs_to: ClassVar[str] = ""
    # "typed": `ctx.step` and `ctx.effect` return their function's own types. "plain": they return dicts, lists and strings.
    step_results: ClassVar[Literal["typed", "plain"]] = "typed"
    capabilities: ClassVar[Mapping[str, Capability]] = {}
    # The type of the agent's configuration in a plan: a pydantic model, or any type that pydantic can validate.
    Config: ClassVar[Any] = None
    config: Any = MappingProxyType({})  # The validated configuration, set before `on_start`.

    @property
    def agent_card(self) -> AgentCard:
        """The description of this agent's class."""
        kind = type(self)
        return AgentCard(kind, type_name(kind), _doc_of(kind), tuple(kind.capabilities))

    def __init_subclass__(cls, api_version: str | None = None, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        IMPORTED_BY[cls.__module__] = os.getpid(), _INTERPRETER
        state_version(cls, api_version)
        if isinstance(cls.step_results, str) and cls.step_results not in ("typed", "plain"):
            raise UsageError(
                f"{cls.__name__}.step_results is invalid: {cls.step_results!r}",
                hint='write "typed" or "plain"',
            )
        pattern = cls.belongs_to
        if isinstance(pattern, str) and pattern and not (pattern.startswith("user:") and "{key}" in pattern):
            raise UsageError(
                f"{cls.__name__}.belongs_to names no person by the agent's key: {pattern!r}",
                hint='write "user:app/APP/{key}" for the users of an application, or "user:{key}"',
            )
        specs = dict(cls.capabilities)
        for name, value in cls.__dict__.items():
            mark: Mark | None = getattr(value, "__aip_capability__", None)
            if mark is not None:
                spec = Capability.of(cls, name, value, mark)
                # Inherit `durable` from the overridden capability.
                if mark.durable is None and spec.name in specs:
                    spec.terms = replace(spec.terms, durable=specs[spec.name].terms.durable)
                if spec.name in specs and specs[spec.name].method != name:
                    raise UsageError(f"{cls.__name__} has two capabilities named {spec.name!r}")
                specs[spec.name] = spec
        cls.capabilities = specs
        # Wrap overrides that lack `@capability` too, so that effect, approval and rules still apply.
        for spec in specs.values():
            method = inspect.getattr_static(cls, spec.method, None)
            if not hasattr(method, "__aip_function__") and (wrapped := guarded(method)) is not method:
                setattr(cls, spec.method, wrapped)

    async def on_upgrade(self, state: Any, version: str) -> Any:
        """Migrate a checkpoint of an older version, and return the new state. Called after `aip upgrade`, before `on_start`.

        It is called with the same state at each start, until the new version has saved a checkpoint.

        Args:
            state: The last checkpoint, as the older code has written it.
            version: The digest of that code.
        """
        return state

    async def on_start(self, ctx: Context) -> None:
        """Called before the first message of an activation. `ctx.restored` is the last checkpoint."""

    async def on_stop(self, ctx: Context) -> None:
        """Called when the agent goes idle or moves, or the platform stops. It has up to 10 s. Save lasting state here."""

    async def on_failure(self, ctx: Context, error: Exception) -> None:
        """Called after a capability has raised and its caller has received the error. Repair the agent's state here."""

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        """Answer a capability that is not declared. Only called if the class is `open_ended`."""
        raise unknown_capability(type(self), capability)

    async def handle_stream(
        self, capability: str, arguments: dict[str, Any], ctx: Context
    ) -> AsyncGenerator[Any]:
        """Like `handle`, for callers that use `ctx.stream`. An answer that is not streamed is yielded as the only part."""
        yield await self.handle(capability, arguments, ctx)

    def terms_of(self, capability: str) -> Terms:
        """Return the options (durable, effect, approval) of a capability that `handle` answers."""
        return PLAIN

    def describe(self) -> Mapping[str, Any]:
        """Return this agent's manifest. Override this method if the capabilities are only known at run time."""
        return manifest(type(self))


def manifest(kind: type[Agent]) -> dict[str, Any]:
    """Return the public description of an agent class as plain JSON, for plans, the registry and discovery."""
    ask = kind.capabilities.get("ask") if "ask_stream" in kind.capabilities else None
    return {
        "type": type_name(kind),
        "doc": _doc_of(kind),
        "reentrant": kind.reentrant,
        "open_ended": kind.open_ended,
        **({"api_version": stated} if (stated := getattr(kind, STATED, None)) else {}),
        **({"keeps_conversation": True} if kind.keeps_conversation else {}),
        **({"shared_by_all": True} if kind.shared_by_all else {}),
        **({"belongs_to": kind.belongs_to} if kind.belongs_to and isinstance(kind.belongs_to, str) else {}),
        **({"own_ask": True} if ask and not _is_ours(ask.owner) else {}),
        **({"folders": folders} if (folders := folders_of(kind, {})) else {}),
        **({} if (workspace := workspace_of(kind, {})) is None else {"workspace": workspace}),
        **({"recalls": True} if recalls(getattr(kind, "memory", None)) else {}),
        "config": None if kind.Config is None else _adapter(kind).json_schema(),
        "capabilities": {
            spec.name: {
                "doc": _capability_doc(kind, spec),
                "kind": spec.kind,
                "cost": dict(spec.cost),
                "timeout_s": spec.timeout_s,
                "input": spec.input_schema(),
                **_outputs(spec),
                **spec.offered_as,
                **spec.terms.as_json(),
                **({"calls": True} if spec.context_parameter and spec.kind != "sync" else {}),
            }
            for spec in kind.capabilities.values()
        },
    }


def _is_ours(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "aip"


def _doc_of(kind: type[Agent]) -> str:
    """Return the docstring of the class or of its nearest user-defined base. Bases from AIP and Python are skipped."""
    for cls in kind.__mro__:
        is_foreign = _is_ours(cls) or cls.__module__.partition(".")[0] in sys.stdlib_module_names
        if cls.__doc__ and (cls is kind or not is_foreign):
            return inspect.cleandoc(cls.__doc__)
    return ""


def _capability_doc(kind: type[Agent], spec: Capability) -> str:
    """Return a capability's description.

    The user's agent class `kind` may inherit the capability from a built-in AIP class. The description then begins with the
    docstring of `kind`.
    """
    authors = _doc_of(kind) if _is_ours(spec.owner) and not _is_ours(kind) else ""
    if not authors:
        return spec.doc
    return authors if spec.name == "ask" else f"{authors}\n\n{spec.doc}"


def _outputs(spec: Capability) -> dict[str, Any]:
    """Return the manifest fields that hold the schema of a capability's result.

    The field `output` holds the schema with pydantic's field aliases. Messages use the plain field names instead. If the schema
    with plain names is different, it is added as `output_by_field`.
    """
    output, by_field = spec.output_schema(), spec.output_schema(by_alias=False)
    return {"output": output} if output == by_field else {"output": output, "output_by_field": by_field}


def unknown_capability(kind: type[Agent], name: str) -> UnknownCapability:
    """Build the error for an unknown capability, with a hint that lists the existing ones."""
    return UnknownCapability(
        f"{type_name(kind)} has no capability {name!r}",
        hint=f"it has: {', '.join(sorted(kind.capabilities)) or 'none that is declared'}",
    )


def configuration(kind: type[Agent], given: Mapping[str, Any]) -> Any:
    """Validate `given` as the class's `Config`, or copy it if the class has none. `InvalidPayload` names each wrong field."""
    if kind.Config is None:
        return dict(given)
    return validated(_adapter(kind), given, "the configuration of", kind.__name__)


def _adapter(kind: type[Agent]) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind.Config)
