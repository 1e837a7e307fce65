"""Describes a step that the agent's code requests, and derives the identity that matches it to a recorded step."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from ...base.ids import is_well_known, name_in_plan, plain_type
from .. import codec
from ..state.repeat_table import KEYLESS
from ..terms import Terms
from ..transcripts.transcript import ACTS, EMBED, Origin, Step, StepKind
from .replay import Identity
from .turn_keys import Scope

DIGEST_BYTES = 16
# Name prefixes of the steps that run a framework's nodes and callbacks. A playback executes the code of these steps.
NODE, CALLBACK = "aip.node.", "aip.callback."
# The name prefix of a step in which the author's code ran a model's tool call itself, unguarded. The tool's name follows.
BY_HAND = "by_hand."
# The name prefix of a step that lists the tool calls which the author's code is about to run (`unrecorded_calls.py`).
HANDED = "handed."
# The name prefix of a scope with a single model request. The request may match a record with different content (rule 3 of
# `replay.py`). So the model's instructions may change between attempts.
LIKE = "like."
# The name prefix of a step that records whether the work takes the new branch of a `ctx.patched`.
PATCHED = "aip.patched."
# The families of the steps that read the state, set the end of a sleep or of a wait for an event, and ask a question.
STATE, SLEEP, DEADLINE, QUESTION = "step aip.state", "step sleep", "step aip.deadline", "step aip.question"
WAITING = "step aip.waiting"  # The step in which a graph records the interrupts from which it is resumed.
MODEL_CAPABILITIES = ("chat", "chat_stream", EMBED)
READ_IN_STEPS = (
    "the code has not changed, so it reads something that has: read the clock, random values, sets and databases in "
    "`ctx.step` (or use `ctx.now`, `ctx.uuid`, `ctx.random`), and give effects a key=. See what is done with `aip transcript "
    "show`; `aip messages retry --fresh` or `aip retry --fresh` starts the work anew, and repeats its effects"
)


@dataclass(frozen=True, slots=True)
class Repeat:
    """Tool calls that an earlier attempt may have made, but whose outcome was not recorded."""

    tools: tuple[str, ...]
    key: str  # The key of these calls in the effect ledger.
    # True if the calls were certainly made, because the code's next model request followed.
    has_happened: bool
    was_asked_about: bool  # True if these calls were reported as in doubt, and have not begun since.


@dataclass(slots=True)
class StepRequest:
    """A step that the agent's code requests.

    `is_exact` means that the step can fail only with AIP's own errors, which are recorded without loss.
    """

    kind: StepKind
    scope: Scope
    name: str
    payload: bytes = b"\xc0"
    target: str = ""
    capability: str = ""
    key: str = ""
    is_exact: bool = True
    origin: Origin = field(default_factory=Origin)
    # A call's payload as the code has written it, with its secrets. It finds the step's record, since the filter of secrets
    # differs between processes and releases.
    written: bytes = b""
    has_code: bool = False  # True if the step runs a function of the agent's author.
    # The original exception, if a framework's tool raised. The step itself fails with an `AIPError`.
    raised: Exception | None = None
    is_acting: bool = False  # Whether a framework's tool has begun, and has raised no error of its own.
    is_from_record: bool = False  # As in `StepEnded`.
    number: int = 0  # The number of the step, set by the recorder.
    # If the replay has diverged from its records, this text describes how. The step may then still call an agent, but that
    # agent must not perform effects.
    diverged: str = ""
    terms: Terms | None = None  # The options of a framework's tool.
    # True if the recorder resends this call only to cancel it. The receiver then cancels its unfinished work on the call.
    cancels: bool = False
    is_own: bool = False  # True if the function of this `ctx.step` is part of AIP.
    # Earlier tool calls without a recorded outcome, which this step would repeat.
    repeat: Repeat | None = None
    follows_cancelled: bool = False  # True if the code has cancelled an equal call, whose outcome is unknown.
    event: str = ""  # The name of the outside event that this step claims.
    happened_s: float = 0.0  # When the claimed event arrived, or else the wait's deadline.

    @property
    def is_of_framework(self) -> bool:
        """Whether this step runs a tool, node or callback of an agent framework."""
        return self.runs_framework or (self.has_code and self.kind == "call")

    @property
    def runs_framework(self) -> bool:
        """Whether this step runs a node or a callback of a framework."""
        return self.kind == "step" and self.name.rpartition("/")[2].startswith((NODE, CALLBACK))


def kind_of(target: str, capability: str) -> StepKind:
    """Return the kind of step for a call to this target and capability."""
    kind = plain_type(target)
    if is_well_known(target) or ("@" not in target and kind == "memory"):
        return "memory"
    is_model = kind == "model-agent" or (name_in_plan(target) or kind).startswith("models.")
    return "model" if is_model and capability in MODEL_CAPABILITIES else "call"


def identity_of(asked: StepRequest) -> Identity:
    kind, scope = asked.kind, asked.scope
    content = (
        asked.key.encode() if kind in ("effect", "update") else codec.identity(asked.written or asked.payload)
    )
    if kind == "step":  # The name of a `ctx.step` already includes its scope and number.
        name, family = asked.name, step_family(asked.name)
        digest = asked.origin.fingerprint or short_digest(content)
    else:
        name = f"{scope.name} {asked.name}" if scope.name else asked.name
        family = f"{scope.name.rpartition('/')[2]} {asked.name}" if scope.single else asked.name
        digest = (kind == "tell" and asked.origin.fingerprint) or short_digest(content)
    is_single = scope.single and kind not in ACTS
    is_like = is_single and family.startswith(LIKE)
    # A code update may change the duration of a sleep. A resumed graph compares its interrupts with the record by itself.
    return Identity(
        kind,
        name,
        family,
        digest,
        asked.origin,
        is_like or family in (SLEEP, WAITING),
        is_single and not is_like,
    )


def step_family(name: str) -> str:
    return "step " + name.rpartition("/")[2].rpartition("-")[0]


def short_digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:DIGEST_BYTES]


def difference(step: Step, asked: StepRequest) -> str:
    """Describe how the requested step differs from the recorded step."""
    if not step.begun.name.endswith(asked.name):
        how = f"{asked.name} in its place"
    elif step.begun.kind == "effect" and KEYLESS not in asked.key:
        is_same_key = asked.key == step.begun.key
        how = "another function or other values" if is_same_key else "another key"
    else:
        how = "other arguments"
    return f"step {step.begun.number} ({step.begun.name}) with {how}{lines_of(step, asked)}"


def lines_of(step: Step, asked: StepRequest | None = None) -> str:
    then, now = (
        values.where if values else "" for values in (step.begun.values, asked and asked.origin.values)
    )
    return (
        f" ({now}; on record: {then})"
        if then and now and then != now
        else f" ({then or now})"
        if then or now
        else ""
    )
