"""Lets work happen once for a value of the business, such as an order's id, whoever asks for it (semantics E15).

    @aip.capability(effect=True, once_per="order_id")
    await ctx.effect("pay", pay, order, key=ctx.once(order.id))

An idempotency key belongs to one piece of work. A *business key* belongs to a project, and lasts until a person releases it.
A request takes the key's `Claim` before its rules and approvals, and is then the key's *holder*. `STEPS` says what every other
request does meanwhile and afterwards.

                 take                 the first act              its result
        FREE ───────────► claimed ───────────────────► acted ───────────────► DONE
         ▲                  │                            │
         └──────────────────┘                            └──► HALF_DONE, or IN_DOUBT for an effect
          the holder ends without acting                      the holder ends without a result

A result goes to its own person, and to operators, triggers and schedules. An *outsider*, which is an end user or a buyer, learns
only that another person's request has had the key, and no refusal shows an outsider an id, a time or a command.

An effect's record lies in the claim, and so `effect_table.py` decides about it as about any other. Durable work has the claim
count its acts, and those of the agents that it calls. So does an effect for the acts that its action makes through AIP.

A holder whose approval is denied never runs again, so a waiting request has to guess whether the holder's work has ended. No
payment depends on that guess: a claim passes on only while nothing has happened under it, and each act first checks its holder.

`key_names.py` keeps an edited key from acting again for the values of its earlier form.

Claims lie in the archive's map (`effect_archive.py`), so a look-up reads one page. A claim holds no personal data. The holder's
person, its agent and the result are its *details*, which expire and are erased as other results are:

    CLAIMS key                                        the claim
    DETAILS month key                                 its details
    OWNERS month person project conversation key      nothing; an erasure finds the details by it

This module does no I/O.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from enum import Enum, auto
from itertools import islice
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from ...base.ids import CALL_ROOT, plain_type, project_of
from ...base.principals import folded, is_same
from ...errors import AlreadyDone, Sleeping
from .. import marks
from ..guard.conversations import HASH_CHARS, conversation_of
from ..ports import ANY_REQUEST, Claim, ClaimChange, Details, KeyUse, LeaveClaim, NoteAct, TakeClaim
from ..transcripts.transcript import Superseded
from . import effect_table
from .checkpoint_records import ClaimRecord, EffectRecord, NamesRecord, Trace
from .effect_archive import GENERATION_DAYS, KEPT_DAYS, READ_AT_ONCE, EffectArchive, Span
from .effect_table import Outcome, Step
from .key_names import OF_AGENT, KeyNames, Names, why_held
from .key_traces import KeyTraces, left_by, sought_by
from .shared_keys import business_parts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from ...results.approvals import BusinessKeyView

SLEEP_S_MAX = 300.0  # A request sleeps for a tenth of the claim's age, and at most so long.
ACTS_MAX = 16  # With so many acts, a claim stops counting, and counts as having acted for good.
# The reason, the cause and the cure of a refusal by a rival (`durable/key_spellings.py`).
BY_RIVAL = (
    "other_spelling",
    "has acted under a key that has the same time in UTC",
    "write the time in UTC, as in at.astimezone(UTC); if that was another act, add what tells them apart to the key",
)
# No generation of the archive has a name that begins with such a byte.
_CLAIMS, _DETAILS, _OWNERS = b"\xf0", b"\xf1", b"\xf2"
_ORIGINS = b"\xf3"  # An earlier release has left entries here, which are only removed.
_ID_BYTES = 16
_encode = msgspec.msgpack.Encoder().encode


class State(Enum):
    """How a request finds a claim."""

    FREE = "free"  # It has no holder, or its holder has ended without acting.
    OWN = "own"  # An earlier attempt at the same work has taken it.
    AT_WORK = "at work"  # An attempt of the holder is running.
    WAITING = "waiting"  # The holder's work waits for a person, a time or a retry.
    IN_DOUBT = "in doubt"  # The holder has ended, and its effect has no outcome.
    HALF_DONE = "half done"  # The holder's work has acted, and has ended without a result.
    DONE = "done"
    GONE = "gone"  # It is done, and its result has expired or was erased.


class Asks(Enum):
    """The facts about a request that can change its step."""

    STRANGER = auto()  # It is an outsider's, and the holder has worked for another person.
    HOLDS_CHAT = auto()  # Its wait would keep a conversation from answering later messages.
    EQUAL = auto()
    ANYTHING = auto()


# As in the table of effects, the first entry that fits the request gives its step. None means that the request waits.
STEPS: dict[State, dict[Asks, Step | None]] = {
    State.FREE: {Asks.ANYTHING: Step.ACT},
    State.OWN: {Asks.ANYTHING: Step.ACT},
    State.AT_WORK: {Asks.HOLDS_CHAT: Step.REFUSE, Asks.ANYTHING: None},
    State.WAITING: {Asks.HOLDS_CHAT: Step.REFUSE, Asks.ANYTHING: None},
    # The effect's record holds an equal request.
    State.IN_DOUBT: {Asks.STRANGER: Step.REFUSE, Asks.EQUAL: Step.ACT, Asks.ANYTHING: Step.REFUSE},
    State.HALF_DONE: {Asks.ANYTHING: Step.REFUSE},
    State.DONE: {Asks.STRANGER: Step.REFUSE, Asks.EQUAL: Step.REPLAY, Asks.ANYTHING: Step.REFUSE},
    State.GONE: {Asks.ANYTHING: Step.REFUSE},
}


def state_of(
    claim: Claim, works: Sequence[str] = (), *, is_running: bool = False, is_open: bool = False
) -> State:
    """`works` are the ids of the work that asks. The flags say whether the holder's attempt runs, and its work goes on."""
    if claim.status == "done":
        return State.DONE if claim.record else State.GONE
    if claim.cell and is_running:
        return State.AT_WORK
    if claim.work in works and not claim.is_rival:
        return State.OWN
    if claim.work and is_open:
        return State.WAITING
    if claim.status and (claim.is_effect or not claim.acts):
        return State.IN_DOUBT
    return State.HALF_DONE if claim.acts else State.FREE


def is_equal(claim: Claim, asked: Claim) -> bool:
    """A claim that a restore has made from the audit log has no arguments, and belongs to the first effect that asks."""
    has_arguments = not claim.arguments or not set(claim.arguments).isdisjoint(asked.arguments)
    has_arguments &= not (claim.is_rival or marks.differ(claim.marks, asked.marks))
    return has_arguments and (asked.is_effect or claim.status == "done")


def decide(state: State, claim: Claim, asked: Claim, holds_chat: bool = False) -> Step | None:
    holds = {
        Asks.STRANGER: claim.is_of_other,
        Asks.HOLDS_CHAT: holds_chat,
        Asks.EQUAL: is_equal(claim, asked),
        Asks.ANYTHING: True,
    }
    return next(step for asks, step in STEPS[state].items() if holds[asks])


def refusal(take: TakeClaim, claim: Claim, state: State) -> AlreadyDone:
    """Return the error of a request whose step is `REFUSE`."""
    hint = f"to have it happen again, release the key: aip effects release {take.name} VALUE"
    if state in (State.WAITING, State.AT_WORK):
        doing = "is still at work" if state is State.AT_WORK else "waits for an approval or another event"
        why, what = "waiting", f"has asked first, and {doing}. It goes on by itself"
        hint = "ask again when that request has ended"
    elif claim.is_of_other:  # It must not show whether the arguments are the holder's.
        why, what = "other_person", "has done it" if claim.status == "done" else "has begun it"
    elif claim.is_rival:
        why, what, hint = BY_RIVAL
    elif state is State.HALF_DONE or (state is State.IN_DOUBT and not take.claim.is_effect):
        why, what = "half_done", "has acted, and has ended without a result"
        again = f"repeat its call under the idempotency key that `aip effects holder {take.name} VALUE` shows"
        hint = f"retry that work if it has failed and its service has not ended, or {again}; {hint}"
    elif state is State.GONE and is_equal(claim, take.claim):
        why, what = "result_gone", "has done it, and its result is no longer kept"
    else:
        why, what = (
            "other_arguments",
            "has asked first, with other arguments, or at another agent's key or class",
        )
        hint = f"if these are two acts, add what tells them apart to the key; {hint}"
        if state is State.IN_DOUBT:
            what += ", and its outcome is not known"
            hint = "resolve its doubt, which `aip approve` lists once its request has been repeated"
    message = f"{take.name} happens once for {take.value}: {_holder(take, claim)} {what}"
    if take.is_outsider:
        return AlreadyDone(message, why=why)
    return AlreadyDone(message, hint=hint, why=why, holder=claim.root)


def sleeping(take: TakeClaim, claim: Claim, state: State, now: float) -> Sleeping:
    """Return the error of a request that waits beyond its turn."""
    until_s = now + min(max(1.0, (now - claim.since_s) / 10), SLEEP_S_MAX)
    message = f"{take.name} waits for {_holder(take, claim)}, which has asked first and is {state.value}"
    if take.is_outsider:
        return Sleeping(message, until_s=until_s)
    return Sleeping(f"{message}; it looks again at {_moment(until_s)}", until_s=until_s, holder=claim.root)


def _holder(take: TakeClaim, claim: Claim) -> str:
    if take.is_outsider:
        return "an earlier request"
    return f"{named(claim)} of {_moment(claim.since_s)}" if claim.work else "work that a restore has lost"


def _moment(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).isoformat(timespec="seconds")


def named(claim: Claim) -> str:
    """Return the holder's work as a person can look it up."""
    if claim.root.startswith(CALL_ROOT):
        return "a client's call"
    return f"the task {claim.root.rpartition('/')[0]}" if "/" in claim.root else f"the message {claim.root}"


def view(name: str, claim: Claim, details: Details, state: State, doubt: str) -> BusinessKeyView:
    """Describe a claim for a person, without its result."""
    words = {State.FREE: "claimed", State.GONE: "done"}
    return {
        "name": name,
        "state": words.get(state, state.value),
        "work": named(claim) if claim.work else "",
        "since_s": claim.since_s or None,
        "person": details.person,
        "agent": details.agent,
        "idempotency_key": details.idempotency_key,
        "has_result": state is State.DONE,
        "doubt": doubt,
        "releases": claim.releases,
    }


def digest(*parts: str, size: int = _ID_BYTES) -> bytes:
    return hashlib.sha256("\0".join(parts).encode(errors="surrogatepass")).digest()[:size]


class BusinessKeys:
    """The claims of one shard. `namesakes` maps `PROJECT/TYPE` of each class with keys to all its names, oldest first."""

    def __init__(
        self, archive: EffectArchive, namesakes: dict[str, list[str]], names: dict[str, Names]
    ) -> None:
        self._archive, self._map, self.namesakes, self.names = archive, archive.map, namesakes, names
        self._traces = KeyTraces(archive)

    def names_of(self, project: str) -> KeyNames:
        return KeyNames(project, self.names.get(project) or Names(), self.namesakes)

    @property
    def lacks_names(self) -> bool:
        """Whether an earlier format has stored the claims, and `migrations/key_names.py` has yet to find their names."""
        return not self.names and self._archive.contents().has_claims

    def id_of(self, project: str, name: str, value: str) -> str:
        """Return the id of a key, which is that under another of its names if it has been claimed there."""
        ids = [digest(project, alias, value).hex() for alias in self.names_of(project).aliases(name)]
        claims = [
            self.get(project, id) for id in ids if len(ids) > 1 and self._map.get(_CLAIMS + _key(project, id))
        ]
        claims.sort(key=lambda claim: (not (claim.status or claim.acts), not claim.work))
        return claims[0].id if claims else digest(project, name, value).hex()

    def _spelling(self, project: str, name: str, values: Sequence[str]) -> str:
        """Return the first of a key's texts under which work has acted, or else one that was claimed, or else the first."""
        claimed = []
        for value in values if len(values) > 1 else ():
            claim = self.get(project, self.id_of(project, name, value))
            if claim.acts or claim.status:
                return value
            claimed += [value] if claim.work or claim.releases else []
        return (claimed or values)[0]

    def _claim(self, project: str, name: str, *values: str) -> Claim:
        return self.get(project, self.id_of(project, name, self._spelling(project, name, values)))

    def _ids(self, project: str, name: str, value: str) -> tuple[list[str], int]:
        """Return a key's ids under all names of its class, and the place of `name` among them."""
        names = self.names_of(project).in_namesakes(name)
        return [digest(project, other, value).hex() for other in names], names.index(name)

    def _found(self, project: str, take: TakeClaim) -> tuple[Claim, TakeClaim]:
        """Return the claim that a request finds, and the request as it is stored.

        An upgrade may also have replaced a class by an unrelated one, while both stay in use. So a result passes only from a
        class to its successor, and only from before it was replaced. Any other request of a namesake is never equal.
        """
        value = self._spelling(project, take.name, (take.value, *take.spellings))
        (ids, own), claim = self._ids(project, take.name, value), self._claim(project, take.name, value)
        if take.rivals and not (claim.status or claim.acts or claim.releases):
            rival = self._claim(project, take.name, *take.rivals)
            if rival.status or rival.acts or (rival.work and not claim.work):
                return replace(rival, is_rival=True), take
        if (
            claim.status == "done"
            and claim.id in ids
            and (place := ids.index(claim.id)) != own
            and (place > own or claim.is_of_former)
        ):
            claim = replace(claim, arguments=("",))
        works = take.works if claim.releases and not take.is_step else ()
        former = (self.get(project, _former_id(claim.id, work)) for work in works)
        asked = replace(take, claim=replace(take.claim, is_of_former=own < len(ids) - 1))
        return next((found for found in former if found.work), claim), asked

    def get(self, project: str, id: str) -> Claim:
        """Return a claim with the record of its effect, unless that has expired."""
        stored = self._map.get(_CLAIMS + _key(project, id))
        claim = msgspec.msgpack.decode(stored, type=Claim) if stored else Claim()
        if claim.status == "done" and not claim.record:
            claim = replace(claim, record=self.details(project, id, claim).record)
        return replace(claim, id=id)

    def details(self, project: str, id: str, claim: Claim) -> Details:
        stored = self._map.get(_DETAILS + _month(claim.month) + _key(project, id))
        return msgspec.msgpack.decode(stored, type=Details) if stored else Details()

    def entry(self, agent: str, key: str) -> tuple[str, bytes | None] | None:
        """Return the status and the record of the effect under a business key, as an agent's ledger has them."""
        claim = self.get(project_of(agent), business_parts(key)[0])
        return (claim.status, claim.record) if claim.status else None

    def held(self, agent: str, key: str) -> Claim:
        """Return the claim for an act under `key`. Raises `Superseded` if it has passed on to other work."""
        id, work = business_parts(key)
        if (claim := self.get(project_of(agent), id)).work != work:
            raise Superseded(
                "this work has not acted, since it no longer holds its business key", hint="try it again"
            )
        return claim

    # Decide ---------------------------------------------------------------------------------------------------------

    def decide(self, agent: str, change: ClaimChange) -> tuple[Claim, ClaimRecord | NamesRecord | None]:
        """Return the claim after a change that `agent` asks for, and the record to journal. Each may arrive twice.

        The claim of a request that is held has only the cause.
        """
        project, details, names = project_of(agent), None, None
        if isinstance(change, KeyUse):
            why, names = self._review(project, change)
            return Claim(held=("", why) if why else None), names
        if isinstance(change, NoteAct):
            claim = _noted(before := self.held(agent, change.key), change)
        elif isinstance(change, LeaveClaim):
            claim = _left(
                before := self._claim(project, change.name, change.value, *change.spellings), change
            )
        else:
            before, take = self._found(project, change)
            holder = self.details(project, before.id, before).person if before.work else ""
            before = replace(before, is_of_other=_is_of_other(before, holder, take))
            # An open act stays its first person's, also while an operator's request waits for its outcome.
            claim, details = _taken(before, take), None if holder and before.status else take.details
            if take.use is not None:
                is_new = claim.attempt == take.claim.attempt and not (claim.status or claim.acts)
                why, names = self._review(project, take.use, take, claim.id if is_new else "")
                if why and is_new:
                    return Claim(held=("", why)), None
        return claim, names if claim == before else ClaimRecord(project, claim, details, names)

    def _review(
        self, project: str, use: KeyUse, take: TakeClaim | None = None, taken: str = ""
    ) -> tuple[str, NamesRecord | None]:
        """Return why a request is held, or else the record of its names and traces. `taken` is the claim that it gets anew."""
        names, asked, of_work = self.names_of(project), use.asked, list[str]()
        if other := names.changed_form(use):
            return why_held(asked, other), None
        values = (take.value, *take.spellings, *take.rivals) if take else ()
        found = [trace for id in sought_by(use, values) for trace in self._traces.find(project, id)]
        by_name = {trace.name: trace for trace in found if trace.name != asked.name}
        for other, is_of_release in names.suspects(use) if take or by_name else ():
            claim = Claim() if other.scope or not take else self._claim(project, other.name, *values)
            trace = by_name.get(other.name)
            if not (has_value := _is_taken(claim)):
                if trace is None or not self._stands(project, trace):
                    continue
                claim = self.get(project, trace.value)
            # One message or task has asked for both keys, in the calls of two capabilities. Without its plan, a
            # name may stem from the audit log, which does not show its capability.
            is_one_work = trace.root == _short(use.root) if trace and other.scope else claim.root == use.root
            is_one_work &= not use.root.startswith(CALL_ROOT) and bool(other.plan)
            # A run, or a client's key, may also have outlasted a release, so these count only if the name is still in use.
            is_one_work |= is_of_release and claim.root.partition("/")[0] == use.root.partition("/")[0]
            if not is_one_work or other.by or other.capability == asked.capability:
                return why_held(asked, other, has_value), None
            of_work.append(other.name)
        # Each effect may have a name of its own, so one without a key is noted only if it has met a key.
        record = names.decide_use(use, of_work) if asked.name or use.lost or by_name else None
        if not (value := taken or (use.value and _short(use.value))):
            return "", record
        if (own := self._trace(project, use, value)) is None:
            return why_held(asked, asked), None
        traces = tuple(
            (id, own if id == use.request else replace(own, value=value)) for id in left_by(use, values[:1])
        )
        return "", replace(record or NamesRecord(project), traces=traces) if traces else record

    def _stands(self, project: str, trace: Trace) -> bool:
        """Return whether a trace's act may have happened. A claim that was left unused, or released, takes its traces back."""
        return bool(trace.root or not trace.value) or _is_taken(self.get(project, trace.value))

    def _trace(self, project: str, use: KeyUse, value: str) -> Trace | None:
        """Return the trace of a new act, or None if an equal request has had another value under another release."""
        names, asked = self.names_of(project), use.asked
        root = _short(use.root) if asked.scope else ""
        own = Trace(
            asked.name, value, _short(use.release + use.plan_release), root, names.retirements(asked.name)
        )
        for known in (
            self._traces.find(project, use.request) if use.request and asked.scope != OF_AGENT else ()
        ):
            is_of_key = known.name in names.aliases(asked.name) and known.retirements == names.retirements(
                known.name
            )
            if is_of_key and known.value != value and self._stands(project, known):
                # The code takes its values from elsewhere. A replay of durable work has passed the first one.
                is_same_work = known.root == root if root else self.get(project, known.value).root == use.root
                is_varying = not known.value or known.release == own.release or (use.is_step and is_same_work)
                return replace(own, value="") if is_varying else None
        return own

    def decide_release(self, project: str, claim: Claim) -> list[ClaimRecord]:
        """Return the records that free a key. The work that has done it keeps its result, since it may start again."""
        former = replace(claim, id=_former_id(claim.id, claim.work))
        kept = (
            [ClaimRecord(project, former, self.details(project, claim.id, claim))]
            if claim.status == "done"
            else []
        )
        return [*kept, ClaimRecord(project, Claim(id=claim.id, releases=claim.releases + 1))]

    # Apply ----------------------------------------------------------------------------------------------------------

    def apply_names(self, record: NamesRecord) -> None:
        KeyNames(record.project, self.names.setdefault(record.project, Names()), self.namesakes).apply(record)
        for id, trace in record.traces:
            self._traces.add(record.project, id, trace)

    def apply(self, record: ClaimRecord) -> None:
        project, claim, month = record.project, record.claim, self._archive.day // GENERATION_DAYS
        key, before = _key(project, claim.id), self.get(project, claim.id)
        earlier = self.details(project, claim.id, before)
        details = record.details or earlier
        if kind := plain_type(details.agent):
            self.namesakes.setdefault(f"{project}/{kind}", [kind])
        if claim.status == "done" and not effect_table.is_empty(claim.record):
            details, claim = replace(details, record=claim.record), replace(claim, record=None)
        if not (claim.work or claim.status):
            details = Details()
        if (details, month) != (earlier, before.month):
            self._keep_details(project, key, before.month, earlier, is_removed=True)
            self._keep_details(project, key, month, details)
        stored = replace(claim, id="", month=month if claim.work or claim.status else 0)
        self._map.put(_CLAIMS + key, None if stored == Claim() else _encode(stored))
        self._archive.keep_counting()

    def _keep_details(
        self, project: str, key: bytes, month: int, details: Details, *, is_removed: bool = False
    ) -> None:
        if details != Details():
            owner = _owner(details.person, project, conversation_of(details.agent)[-HASH_CHARS:])
            self._map.put(_DETAILS + _month(month) + key, None if is_removed else _encode(details))
            self._map.put(_OWNERS + _month(month) + owner + key, None if is_removed else b"")

    def apply_effect(self, record: EffectRecord) -> None:
        """Store a new status of the effect under a business key."""
        project, status, stored = project_of(record.agent), record.status, record.result
        claim = self.get(project, business_parts(record.key)[0])
        if status == "failed":  # The holder keeps the key until it leaves it, or is found to have ended.
            claim = replace(claim, status="", record=None)
        elif status == "done" and not effect_table.is_suspect(stored):
            claim = _done(claim, stored)
        else:  # A try that has raised stays open under the one key, and the next request lists it as in doubt.
            claim = replace(claim, status="begun" if status == "done" else status, record=stored)
        self.apply(ClaimRecord(project, claim))

    def rename(self, successor: str, older: Sequence[str]) -> None:
        """Let a class inherit the keys of those that an upgrade replaces by it, unless it has had keys of its own."""
        project, new = project_of(successor), plain_type(successor)
        kinds = map(plain_type, reversed(older))
        names = [
            *dict.fromkeys(name for kind in kinds for name in self.namesakes.get(f"{project}/{kind}", ()))
        ]
        if names and (new in names or f"{project}/{new}" not in self.namesakes):
            names = [*(name for name in names if name != new), new]
            self.namesakes.update((f"{project}/{name}", names) for name in names)

    def expire(self, kept: Sequence[Span]) -> None:
        """Once a month, remove the details of the months that are older than `KEPT_DAYS`, unless they have days in `kept`."""
        self._traces.expire()
        months, days = divmod(self._archive.day - KEPT_DAYS - 1, GENERATION_DAYS)
        if not days:
            self._map.clear(_ORIGINS)
        for month in () if days else range(months):
            if not any(first // GENERATION_DAYS <= month <= last // GENERATION_DAYS for first, last in kept):
                self._map.clear(_DETAILS + _month(month))
                self._map.clear(_OWNERS + _month(month))

    def erase(self, person: str, project: str, conversation: str = "") -> None:
        """Remove the details of the keys that a person's work has claimed, in one conversation if its hash is given."""
        owner = _owner(person, project, conversation)[: None if conversation else -8]
        for month in range(self._archive.day // GENERATION_DAYS + 1):
            for found, _ in list(self._map.scan(_OWNERS + _month(month) + owner)):
                self._map.put(_DETAILS + _month(month) + found[-_ID_BYTES:], None)
                self._map.put(found, None)

    def erase_results(self, is_meant: Callable[[str], bool]) -> Iterator[int]:
        """Remove the details that have a result of an agent whose address satisfies `is_meant`, whoever has asked for it.

        Yield their number after each batch. The keys may change between two batches.
        """
        start = b""
        while entries := list(islice(self._map.scan(_DETAILS, start), READ_AT_ONCE)):
            start, count = entries[-1][0] + b"\0", 0
            for place, stored in entries:
                details = msgspec.msgpack.decode(stored, type=Details)
                if details.record and is_meant(details.agent):
                    month = int.from_bytes(place[len(_DETAILS) : -_ID_BYTES])
                    project, count = project_of(details.agent), count + 1
                    self._keep_details(project, place[-_ID_BYTES:], month, details, is_removed=True)
            yield count


def _is_taken(claim: Claim) -> bool:
    return bool(claim.work or claim.status or claim.acts)


def _short(text: str) -> str:
    return digest(text, size=8).hex()


def _is_of_other(claim: Claim, holder: str, take: TakeClaim) -> bool:
    """`holder` is the claim's person, or "" if that is no longer known. An empty result then goes to anybody."""
    if not take.is_outsider or claim.work in take.works:
        return False
    if holder:
        return not is_same(holder, take.details.person)
    return claim.status != "done" or not effect_table.is_empty(claim.record)


def _taken(claim: Claim, take: TakeClaim) -> Claim:
    asked, has_ended = take.claim, (claim.attempt, claim.cell) == take.follows
    state = state_of(claim, take.works, is_running=not has_ended, is_open=not has_ended)
    if decide(state, claim, asked) is not Step.ACT:
        return claim
    if (
        claim.is_rival
    ):  # Its holder has ended without acting. The request asks again, and then finds no rival.
        return Claim(id=claim.id, releases=claim.releases)
    kept = {name: getattr(claim, name) for name in ("id", "month", "releases", "status", "record", "acts")}
    if state is State.OWN:  # The arguments are those of the act that has begun.
        kept |= {name: getattr(claim, name) for name in ("work", "since_s", "arguments", "marks")}
        # A client may repeat a call that has gone on as a message. People find the work by that message.
        kept |= {"root": claim.root} if asked.root.startswith(CALL_ROOT) else {}
    return replace(asked, **kept)


def _noted(claim: Claim, act: NoteAct) -> Claim:
    if claim.status == "done" or len(claim.acts) >= ACTS_MAX:
        return claim
    others = tuple(token for token in claim.acts if token != act.token)
    return replace(claim, acts=others if act.has_failed else (*others, act.token))


def _left(claim: Claim, leave: LeaveClaim) -> Claim:
    has_acted = bool(claim.acts or claim.status)
    if claim.attempt != leave.attempt:
        return claim
    if leave.result is not None and has_acted:
        return _done(claim, effect_table.ended(ANY_REQUEST, Outcome.RETURNED, leave.result))
    if leave.waits or has_acted:
        return replace(claim, cell="", until_s=leave.until_s)
    return Claim(id=claim.id, releases=claim.releases)


def _done(claim: Claim, record: bytes | None) -> Claim:
    return replace(claim, status="done", record=record, attempt="", cell="", until_s=0.0, acts=())


def _former_id(id: str, work: str) -> str:
    return digest(id, work).hex()


def _key(project: str, id: str) -> bytes:
    return digest(project, id)


def _month(number: int) -> bytes:
    return number.to_bytes(4)


def _owner(person: str, project: str, conversation: str) -> bytes:
    return digest(folded(person), project) + digest(conversation, size=8)
