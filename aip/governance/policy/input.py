"""The input document that a policy evaluates. It describes one message, spawn or effect, and its circumstances.

Changing values belong in the input, never in Rego's `data`. Examples are the money left, rates, reputation, kill orders, a
session's data labels and the time. `data` is part of the signed bundle and the same in every cell, so such values would be
stale there.

`CHANGING` lists fields that change often. A non-default value in such a field bypasses the decision cache. Rates, budgets and
reputations are rounded (`facts.py`), so their values repeat and decisions on them can be cached. `SCHEMA` is the JSON Schema of
the document. `from_envelope` builds the document from a message.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from ...base.ids import base_type
from ...errors import InvalidPayload
from ...runtime.envelope import Envelope, Kind as EnvelopeKind
from ...runtime.guard.approval import APPROVED
from ...runtime.guard.sessions import DATA_LABEL as DATA_LABEL

# The maximum number of data labels on one message or session. A company typically has about a dozen classes of data.
LABELS_MAX = 64
ROLES_MAX = 256
UNITS_MAX = 64
NAMES_MAX = 8  # The maximum number of names of one agent, such as its class and its name in the plan.

Kind = Literal["call", "tell", "stream", "effect", "spawn"]
Isolation = Literal["cell", "process", "container"]
Level = Literal["none", "throttle", "pause", "quarantine", "drain", "terminate", "revoke", "lockdown"]
Text = Annotated[str, Meta(max_length=512)]
Labels = Annotated[tuple[Text, ...], Meta(max_length=LABELS_MAX)]
Amounts = Annotated[dict[Text, float], Meta(max_length=UNITS_MAX)]
Count = Annotated[int, Meta(ge=0)]
KINDS: dict[int, Kind] = {EnvelopeKind.CALL: "call", EnvelopeKind.TELL: "tell", EnvelopeKind.STREAM: "stream"}


class _Document(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    pass


class Party(_Document, frozen=True, kw_only=True):
    address: Annotated[Text, Meta(description="type/key of the agent, or the connector's name")] = ""
    type: Annotated[
        Text,
        Meta(
            description="agent type without its code digest, or kind of connector; own: what an agent does itself"
        ),
    ] = ""
    names: Annotated[
        tuple[Text, ...],
        Meta(
            max_length=NAMES_MAX,
            description="other names of the agent: its class, such as llm-agent, and its name in the plan",
        ),
    ] = ()
    tenant: Text = ""


class Target(Party, frozen=True, kw_only=True):
    """The recipient of a message. For an effect, this is the connector, or the name `own` if the agent's code performs it."""

    outside: Annotated[
        bool,
        Meta(
            description="a model elsewhere, an MCP server, an agent's own effect: the platform cannot see where it leads"
        ),
    ] = False
    foreign: Annotated[
        bool, Meta(description="the memory of another person than the one behind the message")
    ] = False


class Subject(Party, frozen=True, kw_only=True):
    """The sender of the message, or the agent that requests the effect or spawn."""

    depth: Annotated[Count, Meta(description="of a spawn: how many spawns lie between it and the run")] = 0
    children: Annotated[Count, Meta(description="of a spawn: agents that it has spawned before")] = 0


class Principal(_Document, frozen=True, kw_only=True):
    """The authenticated person or service on whose behalf the message is sent."""

    id: Annotated[
        Text, Meta(description="such as user:ada or service:billing; empty without an authenticated one")
    ] = ""
    roles: Annotated[tuple[Text, ...], Meta(max_length=ROLES_MAX)] = ()
    attributes: dict[str, Any] = {}


class Session(_Document, frozen=True, kw_only=True):
    labels: Annotated[Labels, Meta(description="labels of all data that this session has seen so far")] = ()


class Kill(_Document, frozen=True, kw_only=True):
    level: Annotated[
        Level, Meta(description="the strictest kill order that covers the message and lets it pass")
    ] = "none"


class Input(_Document, frozen=True, kw_only=True):
    kind: Kind
    subject: Subject
    target: Target
    capability: Annotated[
        Text, Meta(description="name or domain.name; of an effect its action, of a spawn empty")
    ] = ""
    run: Annotated[Text, Meta(description="the run of a plan on whose behalf; empty outside of one")] = ""
    principal: Principal = Principal()
    labels: Annotated[Labels, Meta(description="labels of the data in this message")] = ()
    tags: Annotated[dict[str, str], Meta(description="the plan's own labels, name by name")] = {}
    session: Session = Session()
    isolation: Annotated[Isolation, Meta(description="isolation of the target from other agents")] = "cell"
    budget: Annotated[
        Amounts, Meta(description="unit -> what is left, rounded down to a step; empty: unknown")
    ] = {}
    rates: Annotated[
        Amounts,
        Meta(
            description="the kind -> how many of it the subject sends a second, rounded up to a step; empty: unknown"
        ),
    ] = {}
    reputation: Annotated[
        float,
        Meta(
            ge=0,
            le=1,
            description="of the subject: the upper bound, in steps of 0.05; 1 without evidence",
        ),
    ] = 1.0
    kill: Kill = Kill()
    approved: Annotated[
        tuple[Text, ...], Meta(max_length=ROLES_MAX, description="persons who have approved of exactly this")
    ] = ()
    now_s: Annotated[float, Meta(ge=0, description="whole seconds since the Unix epoch; 0: unknown")] = 0.0
    conditions: Annotated[
        dict[Text, bool | None],
        Meta(description="rule -> whether it holds for the arguments, null if it failed; empty on admission"),
    ] = {}
    writes: Annotated[bool, Meta(description="the call writes or sends; false on admission")] = False
    own_approval: Annotated[
        str, Meta(description="the principal's id if `approved` has it; otherwise empty")
    ] = ""

    def __post_init__(self) -> None:
        own = self.principal.id if self.principal.id in self.approved else ""
        msgspec.structs.force_setattr(self, "own_approval", own)


CHANGING: dict[tuple[str, ...], Any] = {
    ("kill", "level"): "none",
    ("session", "labels"): (),
    ("subject", "children"): 0,
    ("now_s",): 0.0,
}
SCHEMA: dict[str, Any] = msgspec.json.schema(Input)


def read_input(value: Any) -> Input:
    """Validate a plain document as an `Input`. Raises `InvalidPayload`, which names the invalid field."""
    try:
        return msgspec.convert(value, Input)
    except msgspec.ValidationError as error:
        raise InvalidPayload(
            f"not an input document: {error}",
            hint="`aip policy show --schema` prints the schema of a policy's input",
        ) from error


def plain(input: Input) -> dict[str, Any]:
    """Convert a policy input to plain JSON values."""
    document: dict[str, Any] = msgspec.to_builtins(input)
    return document


def from_envelope(envelope: Envelope, **facts: Any) -> Input:
    """Build the policy input for a message. `facts` supplies the fields of `Input` that the message does not carry."""
    tags = dict(envelope.labels)
    # Ignore approvals in the message's labels. This function's caller decides which apply, and passes them in `facts`.
    tags.pop(APPROVED, None)
    data_labels = tuple(label for label in tags.pop(DATA_LABEL, "").split(",") if label)
    tenant = envelope.tenant
    fields: dict[str, Any] = {
        "kind": KINDS[envelope.kind],
        "capability": envelope.capability,
        "run": envelope.run,
        "subject": Subject(address=envelope.sender, type=base_type(envelope.sender), tenant=tenant),
        "target": Target(address=envelope.recipient, type=base_type(envelope.recipient), tenant=tenant),
        "labels": data_labels,
        "tags": tags,
    }
    return Input(**(fields | facts))
