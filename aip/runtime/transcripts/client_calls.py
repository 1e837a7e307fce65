"""Keeps account of the calls of clients that act, so that none is left half done in silence (semantics Q28).

A message has the broker to repeat it, and a task has its run. A call has only its client, which may die or give up. So the
agent's cell records the call before its first act or call (`turns/client_call.py`), and the record is deleted when the call ends.

    the call                                   its record
    acts, itself or in an agent that it calls  gets `has_acted`
    returns, or raises an error of its own     is deleted: the client has the outcome
    is cut off, or its cell dies               gets a `cause` and `lists_at_s`, until which the client may repeat the call
    has to wait                                the same, but the broker deletes it once it has taken the call over
    is repeated under its key                  is replaced, and keeps `has_acted`
    is repeated with other arguments           stays, but gets a `refusal`: the second call may have done the rest
    is repeated in a later run of its service  stays, under a new id: the second call cannot know what the first has done
    is not repeated by `lists_at_s`            is listed as abandoned (`stranded.py`) if the call has acted, and else deleted
    the same, after a crash                    becomes a durable message instead, if it is durable work

A tell that needs an approval gets a record too, which is listed at once.

The records lie in the journal of steps, which is synced before any effect begins, and which erasure and compaction cover.
A listed call may wait for ever. So its large arguments move to that journal's pages at a snapshot, and memory keeps a stub.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Container, Iterator
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from ...base.ids import base_type, key_as_written
from ...base.time_scale import scaled
from ...errors import AgentLost, AIPError
from .. import codec
from ..guard.conversations import conversation_owner
from ..journal.paged_map import PagedMap
from ..new_message import NewMessage
from ..stranded import Stranded

# How long a client has to repeat a call that was cut off, or to hand one over that waits.
GRACE_S = scaled(5.0)
QUESTION_GRACE_S = 3_600.0  # The same for a call that has asked its client a question.
OVERDUE_S = 60.0  # A call that has not reported its end so long after its deadline counts as cut off.
PAYLOAD_BYTES_MAX = (
    2**20
)  # The arguments of a larger call are not recorded, so only its client can repeat it.
SAYS_CHARS_MAX = 2_000
_CALLED_AGAIN = "its client has called again under its key with other arguments, which may have done the rest"


class ClientCall(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """The latest attempt at a client's call. `message` is the durable message that would continue it."""

    id: str
    attempt: str  # The id of the attempt's envelope.
    message: NewMessage
    agent: str  # The address under which the agent runs.
    person: str
    run: str
    holder: str  # The cell and its generation, as `NAME#NUMBER`.
    since_s: float
    until_s: float
    answers: bytes = b""
    transcript: str = ""  # The id of the recorded steps, which are kept as long as this record.
    refusal: str = ""  # Why no message can continue the call, if none can.
    has_acted: bool = False
    cause: str = ""
    lists_at_s: float = 0.0
    is_listed: bool = False
    continues: bool = False  # Whether the call goes on after a crash without a person.
    says: str | None = None  # Only a stub has this: the arguments as a list shows them.

    @property
    def is_large(self) -> bool:
        return len(self.message.payload) + len(self.answers) > SAYS_CHARS_MAX

    @property
    def keyed(self) -> tuple[object, ...]:
        return _keyed(self.message, self.message.recipient)

    def stranded(self) -> Stranded:
        message, key = self.message, self.message.recipient.partition("/")[2]
        name = base_type(message.recipient)
        try:
            says = msgspec.json.encode(codec.decode(message.payload)).decode() if message.payload else ""
        except AIPError, TypeError, ValueError, RecursionError:
            says = ""
        if len(says) > SAYS_CHARS_MAX:
            says = f"{says[:SAYS_CHARS_MAX]}… ({len(says):,} characters)"
        return Stranded(
            self.id,
            "abandoned",
            message.tenant,
            f"{name}.{message.capability}",
            self.cause,
            self.since_s,
            person=self.person if message.credential else "",
            run=self.run,
            agent=f"{name}/{key_as_written(self.agent) or key}",
            capability=message.capability,
            says=self.says or says,
            key=message.work,
            owners=tuple(filter(None, map(conversation_owner, (self.agent, message.sender)))),
            is_tell=not message.sender.startswith("client/"),
        )


class CallActed(msgspec.Struct, frozen=True, array_like=True, tag="k"):
    attempt: str


class CallEnded(msgspec.Struct, frozen=True, array_like=True, tag="x"):
    """The end of an attempt. With a `cause`, the attempt was cut off, and its client has until `lists_at_s` to repeat it."""

    attempt: str
    cause: str = ""
    lists_at_s: float = 0.0


class CallListed(msgspec.Struct, frozen=True, array_like=True, tag="l"):
    attempt: str


CallRecord = ClientCall | CallActed | CallEnded | CallListed


class CallRecorder(Protocol):
    def record_call(self, record: CallRecord) -> asyncio.Future[Any]:
        """Journal a record, in call order. The future completes once it survives `kill -9`."""


def call_id(message: NewMessage, public: str) -> str:
    """Return the id that all attempts at a call share. `public` is its recipient's address as `AddressBook.public` gives it."""
    return _id_of(*_keyed(message, public), codec.identity(message.payload))


def _keyed(message: NewMessage, public: str) -> tuple[object, ...]:
    """Return what identifies a call besides its arguments."""
    to = base_type(public), public.partition("/")[2]
    return message.tenant, message.sender, message.work, to, message.capability


def _id_of(*about: object) -> str:
    return "c-" + hashlib.sha256(msgspec.msgpack.encode(about)).hexdigest()[:20]


class ClientCalls:
    def __init__(self, calls: dict[str, ClientCall] | None = None) -> None:
        self.by_id = calls or {}
        self._ids = {call.attempt: id for id, call in self.by_id.items()}
        # This has the latest of the calls that differ only in their arguments. The others have a refusal.
        self._latest = {call.keyed: id for id, call in self.by_id.items() if not call.refusal}
        self._on_disk = {call.attempt for call in self.by_id.values() if call.says is not None}
        # This gets the id of each call that may have entered or left the list for people, or has changed in it.
        self.on_change: Callable[[str], None] = lambda id: None

    def page_out(self, pages: PagedMap) -> None:
        """Replace the large listed calls by stubs, and remove from `pages` the arguments of the calls that have ended."""
        for attempt in self._on_disk - self._ids.keys():
            pages.put(attempt.encode(), None)
        self._on_disk &= self._ids.keys()
        for call in [call for call in self.by_id.values() if call.is_listed and call.is_large]:
            pages.put(call.attempt.encode(), msgspec.msgpack.encode((call.message.payload, call.answers)))
            self._on_disk.add(call.attempt)
            self._keep(
                replace(
                    call, message=replace(call.message, payload=b""), answers=b"", says=call.stranded().says
                )
            )

    def whole(self, call: ClientCall, pages: PagedMap) -> ClientCall:
        """Return the call with its arguments, also if it is a stub. Raises `Corrupt` if their page is damaged."""
        if call.says is None:
            return call
        payload, answers = msgspec.msgpack.decode(pages.get(call.attempt.encode()) or b"")
        return replace(call, message=replace(call.message, payload=payload), answers=answers, says=None)

    def of_attempt(self, attempt: str) -> ClientCall | None:
        return self.by_id.get(self._ids.get(attempt, ""))

    def apply(self, record: CallRecord) -> None:
        if isinstance(record, ClientCall):
            self._begin(record)
        elif (call := self.of_attempt(record.attempt)) is None:
            return  # A later attempt has replaced this one.
        elif isinstance(record, CallActed):
            self.by_id[call.id] = replace(call, has_acted=True)
        elif isinstance(record, CallListed):
            self._keep(replace(call, is_listed=True))
        elif record.cause:
            self._keep(replace(call, cause=record.cause, lists_at_s=record.lists_at_s))
        else:
            del self.by_id[call.id], self._ids[call.attempt]
            self.on_change(call.id)
            if self._latest.get(call.keyed) == call.id:
                del self._latest[call.keyed]

    def _begin(self, call: ClientCall) -> None:
        earlier, other = self.by_id.get(call.id), self.by_id.get(self._latest.get(call.keyed, ""))
        if other and other.id != call.id:
            self._keep(replace(other, refusal=other.refusal or _CALLED_AGAIN))
        if earlier and earlier.has_acted and earlier.run != call.run:
            self._keep(replace(earlier, id=_id_of(earlier.id, earlier.run)))
        elif earlier:
            del self._ids[earlier.attempt]
            call = replace(call, since_s=earlier.since_s, has_acted=call.has_acted or earlier.has_acted)
        self._keep(call)
        self._latest[call.keyed] = call.id

    def _keep(self, call: ClientCall) -> None:
        self.by_id[call.id], self._ids[call.attempt] = call, call.id
        self.on_change(call.id)

    def review(self, now: float, lost: Container[str]) -> Iterator[CallRecord]:
        """Yield the records that are due. `lost` has the attempts whose cells have ended."""
        for call in (call for call in self.by_id.values() if not call.is_listed):
            if call.cause:
                if now >= call.lists_at_s:
                    yield CallListed(call.attempt) if call.has_acted else CallEnded(call.attempt)
            elif now > call.until_s + OVERDUE_S or call.attempt in lost:
                yield CallEnded(call.attempt, AgentLost.code, now + GRACE_S)
