"""The wire types that cells exchange.

Envelopes carry requests. Replies and stream parts carry answers. Frames carry batches of all these items.

An `Envelope` is a message with everything needed to deliver it: sender, recipient, capability, principal and deadline. It is
immutable, and its payload stays encoded until the receiver's turn begins (`codec.py`).

`sequence` orders the messages of one sender. Its value is `incarnation << 32 | count`, so it keeps growing even when the sender
restarts. A receiver starts each sender's messages in this order, and refuses a message that was overtaken (D4, O1).

`chain` lists the callers that wait for this call. If the receiver is among them, the call is a deadlock (O4).

`run` is the run of a plan on whose behalf the message is sent, through any number of agents. Kill orders and auditing use it.

`budget` names the account that pays. The amounts are in that account's ledger.

A `Frame` carries the items that one cell sends to another in one delivery. Frames are numbered, and carry the sender's
*generation*, which grows with each restart. A receiver accepts only the newest generation, and only growing numbers. So a
duplicated or overtaken frame is dropped whole.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from enum import IntEnum

import msgspec

from ..base.ids import FOR_TWIN
from ..errors import ErrorRecord, Upgraded

# The recipient that the guard sees for an effect that an agent performs itself. No agent has this address.
OWN = "own"
# This label lists the messages, runs and trigger firings that caused a piece of work: nearest first, separated by spaces.
CAUSES = "aip.causes"
CAUSES_MAX = 6
WAITED_S_MAX = 86_400.0  # The maximum time for which the default deadline of a task or message can be paused.


class Kind(IntEnum):
    CALL = 0
    TELL = 1
    STREAM = 2


class Envelope(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="E"):
    id: str
    kind: int
    sender: str
    recipient: str
    capability: str
    payload: bytes
    sequence: int = 0
    deadline: float = 0.0  # Seconds since the Unix epoch; 0 for a tell.
    origin: str = ""  # The sending cell, which receives the reply.
    run: str = ""
    budget: str = ""
    idempotency_key: str = ""
    conversation: str = ""
    causation: str = ""
    trace: str = ""
    credential: str = ""
    tenant: str = ""
    chain: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    incarnation: int = 0  # The sender's incarnation.
    answers: bytes = b""  # The original caller's answers to the agents' questions (`question.py`).
    # The lowest level of the receiver's log lines that is sent to the caller (`caller_log.py`); 0 sends none.
    log_level: int = 0
    # The latest time to which waits in a queue or for a vendor can extend a default deadline (`Waited`); 0 means no extension.
    deadline_max: float = 0.0
    # Whether a model made this call and will read its result (`agent/model_values.py`).
    for_model: bool = False
    hops: int = 0  # How often a cell has taken this message over from another (`Taken`).
    is_counted: bool = (
        False  # Whether the receiver counts this call as one of `tool_calls` (`turns/tool_calls.py`).
    )


class Reply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="R"):
    """The one answer of a call: a payload, or an error. An empty one reports that a tell has ended."""

    id: str
    payload: bytes | None = None
    error: ErrorRecord | None = None


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="S"):
    """One part of a stream, numbered from 0. The stream ends with a `Reply` whose payload is the number of parts."""

    id: str
    number: int
    payload: bytes


class ProgressUpdate(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="G"):
    """A progress report of a call, for its caller; with a `level`, a line of the agent's log. May be lost."""

    id: str
    fraction: float | None
    text: str
    level: int = 0


class Waited(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="D"):
    """Gives a caller the new `deadline` of its call, which waits in a queue or for a vendor from `since` to `until`."""

    id: str
    deadline: float
    since: float
    until: float
    # The queue in which the call waits, and those for which the turn ahead of it waits.
    behind: tuple[str, ...] = ()


class Credit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="W"):
    """Flow control for a stream: the reader has consumed parts up to `number`, so the writer may continue."""

    id: str
    number: int


class Cancel(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="X"):
    """Cancels a call whose caller is no longer waiting."""

    id: str
    recipient: str
    reason: str = ""


class Probe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="P"):
    """Edge-chasing deadlock probe (Chandy, Misra, Haas 1983): follows the calls that `path[-1]` waits for."""

    call_id: str
    origin: str
    path: tuple[str, ...]
    recipient: str


class HandOver(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="H"):
    """Transfers an agent to its new cell: its queued messages in order, and the last sequence number from each sender."""

    agent: str
    incarnation: int
    mail: tuple[Envelope, ...]
    seen: dict[str, int]


class Taken(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="T"):
    """A notice to a caller's cell that another cell has taken over the call `id`.

    The cell that took the call over sends this notice, even if it only forwards the call. If that cell exits before the next
    one has sent its notice, the call is lost. Notices from different cells may arrive in any order, so `hops` numbers them.
    """

    id: str
    hops: int = 0


class Claim(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="C"):
    """A request from an agent's new owning cell to the previous one, to hand the agent over."""

    agent: str
    claimant: str
    epoch: int


class Busy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="B"):
    """The answer to a `Claim` on an agent that is in a turn. `room` is the number of messages that may be forwarded to it."""

    agent: str
    room: int


class Follow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="L"):
    """A reader's subscription to a passage of streamed text, from its beginning (`live_text.py`)."""

    ticket: str


class Text(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="Y"):
    """A piece of a streamed passage that begins at character `offset`. It may be lost."""

    ticket: str
    offset: int
    text: str


Item = (
    Envelope
    | Reply
    | Part
    | ProgressUpdate
    | Credit
    | Cancel
    | Probe
    | HandOver
    | Claim
    | Busy
    | Taken
    | Waited
    | Follow
    | Text
)


class Frame(msgspec.Struct, frozen=True, array_like=True, tag="F"):
    source: str
    generation: int
    number: int
    items: list[Item]
    # The version of the sender's list of cells. A receiver with an older list first waits for this version. It need not wait if
    # it already hosts all the frame's recipients, and the frame claims none.
    epoch: int = 0


class Ack(msgspec.Struct, frozen=True, array_like=True, tag="A"):
    """Acknowledges a frame. `full` lists the indices of messages whose mailbox was full; `items` are replies for the sender."""

    accepted: bool = True
    full: list[int] = []
    items: list[Item] = []


encode: Callable[[Frame | Ack | Item], bytes] = msgspec.msgpack.Encoder().encode
decode_frame: Callable[[bytes], Frame] = msgspec.msgpack.Decoder(Frame).decode
decode_ack: Callable[[bytes], Ack] = msgspec.msgpack.Decoder(Ack).decode
decode_record: Callable[[bytes], Envelope] = msgspec.msgpack.Decoder(Envelope).decode


Salt = Callable[[str], bytes]  # The signature of `Credentials.salt`.
SALTED = b"s"  # Appended to a salted digest, to tell it from the unsalted digests in older records.
# Matches the digest of a tool call's arguments inside an idempotency key (`model_tools.digest`).
_CALL_DIGEST = re.compile(r"(?<![0-9a-f])[0-9a-f]{24}(?![0-9a-f])")


# Matches the plain value in a business key, as in `once:NAME/VALUE aip.shared:once=ID=WORK` (`state/shared_keys.py`).
BUSINESS_VALUE = re.compile(
    r"(once:[^/ ]+/)(?!~[0-9a-f]{16} aip\.shared:)(.*)(?= aip\.shared:once=)", re.DOTALL
)
CLAIM_LABEL = (
    "aip:once:"  # The beginning of a label's name. Its value is a holder's address and its business key.
)


def work_ids(labels: Iterable[tuple[str, str]], run: str) -> tuple[str, ...]:
    """Return the id of the durable message or run that an envelope belongs to, followed by the ids in its `CAUSES` label.

    For a client's direct call, the result is empty.
    """
    by_name = dict(labels)
    ids = by_name.get("message", ""), run if "attempt" in by_name else "", *by_name.get(CAUSES, "").split()
    return tuple(dict.fromkeys(filter(None, ids)))[:CAUSES_MAX]


def causes_label(causes: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Return the `CAUSES` label for these ids as a tuple of labels, which is empty if there are no causes."""
    return ((CAUSES, joined),) if (joined := " ".join(causes)) else ()


def masked(key: str, salt: Salt) -> str:
    """Return an idempotency key in which the digest of a tool call's arguments, and a business key's value, are salted hashes."""
    plain = key
    if " aip.shared:once=" in key:
        key = BUSINESS_VALUE.sub(lambda found: f"{found[1]}~{salt(found[0]).hex()[:16]}", key)
    return _CALL_DIGEST.sub(lambda _: f"~{salt(plain).hex()[:16]}", key)


def record(envelope: Envelope, person: str = "", salt: Salt | None = None) -> bytes:
    """Encode an admitted message as an audit log record, which becomes a leaf of the Merkle tree of its flush.

    The payload and answers are replaced by their SHA-256, and the credential by the person. The hashes are salted per message,
    so that a reader of the log cannot test guesses. The label `approved` is dropped, since its digests are unsalted. So
    are the labels of claims, which have the values of business keys.
    """
    prefix, key, labels = salt(envelope.id) if salt else b"", envelope.idempotency_key, envelope.labels
    return encode(
        msgspec.structs.replace(
            envelope,
            payload=hashlib.sha256(prefix + envelope.payload).digest() + (prefix and SALTED),
            answers=envelope.answers and hashlib.sha256(prefix + envelope.answers).digest(),
            credential=person,
            idempotency_key=masked(key, salt) if key and salt else key,
            labels=labels
            and tuple(
                label for label in labels if label[0] != "approved" and not label[0].startswith(CLAIM_LABEL)
            ),
        )
    )


def redirected(envelope: Envelope, moved: Upgraded | None) -> Envelope:
    """Return the message for the address in `moved`. A twin's message gets the label `FOR_TWIN`."""
    if moved is None:
        return envelope
    labels = envelope.labels
    if (run := moved.details.get(FOR_TWIN)) and (FOR_TWIN, run) not in labels:
        labels = ((FOR_TWIN, run), *(label for label in labels if label[0] != FOR_TWIN))
    return msgspec.structs.replace(envelope, recipient=moved.details["address"], labels=labels)


def postponed(envelope: Envelope, by_s: float) -> Envelope:
    """Return the message with a later deadline, as far as that may move."""
    deadline = min(envelope.deadline + by_s, envelope.deadline_max)
    return msgspec.structs.replace(envelope, deadline=deadline) if deadline > envelope.deadline else envelope
