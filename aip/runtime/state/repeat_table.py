"""Chooses the key of every act, and judges every repeat that no key can answer. This is the place for a new rule about repeats.

`effect_table.py` answers an act that comes again under its key. So the first question is which key an act gets:

    the code gives          the key is                                              and holds for
    ctx.once(x), once_per   a business key (`business_keys.py`)                     the project
    a text of its own       that text                                               the agent (`shared_keys.py`)
    ctx.key(x)              the key of the work, and x                              all attempts at the work
    nothing                 the key of the work, and a digest of the arguments      all attempts at the work

A derived key is in use while its act runs, and after a success. An equal effect then stops the work, and an equal call gets the
suffix `AGAIN`, under which its callee may only read. An error frees the key, so that a retry finds the first try's record.

The same act may also come under a new key, as when a model calls a tool twice. `Repeat` names the ways in which that happens.
Most are noticed by a *mark*: a note in the effect ledger that the first to ask for it holds for good. Whoever finds another
holder is a repeat, and `VERDICTS` says what becomes of it:

    act       Go on as if it were the first.
    read      Send the call, but let its callee perform no effect.
    hold      Wait until a person has approved the repeat.
    doubt     Wait until a person has said whether the first has happened (`doubt.py`).
    apart     Go on as other work, under a key of its own.
    stop      End the work with the error in `STOPS`.

No verdict hands out a result or skips an act, since only a key proves that two acts are one.

A new rule needs a member of `Repeat`, its row in `VERDICTS`, and the key of its mark. `turns/repeats.py` and
`turns/bookings.py` ask the ledger and carry the verdict out. Ledgers have stored every key that is derived here, so no
derivation may change. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, auto
from fnmatch import fnmatchcase
from typing import Any, NamedTuple
from urllib.parse import quote, unquote
from uuid import UUID

import msgspec

from ...base.ids import ACROSS_RUNS, ONCE, key_as_written, levels_below, name_in_plan, plain_type, unversioned
from ...errors import AIPError, UsageError
from ..guard.conversations import conversation_owner
from ..ports import ANY_REQUEST, EffectGrant, EffectRequest
from ..terms import Terms
from ..transcripts.transcript import AGAIN, StepBegun, StepsDiverged
from . import effect_table
from .shared_keys import IN_PROJECT, SHARED, shared_address


class Repeat(Enum):
    """The ways in which an act may repeat another, although its key has no record."""

    OUT_OF_ORDER = auto()  # A further attempt asks for a new act, and still owes one of an earlier attempt.
    OCCASION = auto()  # A model, a team, a regenerated answer or a resumed node has made an equal act.
    SECOND_SENDER = auto()  # Another sender's message has had this idempotency key at this agent.
    SECOND_UPDATE = auto()  # An update follows an effect that other work has followed with its own.
    OTHER_ARGUMENTS = auto()  # A client's key has come with other arguments before.
    CUT_OFF_TOOL = auto()  # A framework's tool has begun in durable work, and has no result.
    UNRECORDED_TOOL = auto()  # An earlier attempt has run a framework's tools, and has recorded no steps.
    REDECLARED = auto()  # The work has begun to act under another `durable=`, `effect=` or `once_per=`.


class Fact(Enum):
    """The facts about a repeat that can change its verdict. A repeat may have several."""

    CALL = auto()  # It is a call, which may be a read that refills a cache after a restart.
    DECLARED = auto()  # The author or the plan says that it may be repeated, or it only reads.
    KEYED = auto()  # A business key or a record answers it.
    APPROVED = auto()  # A person has approved this repeat.
    LOCAL = auto()  # Both come from accounts of the platform's own machine.
    HAPPENED = auto()  # The first has certainly acted.
    UNCLEAR = auto()  # The update may book another act than the one that other work has booked.
    ANYTHING = auto()


class Verdict(Enum):
    ACT = auto()
    READ = auto()
    HOLD = auto()
    DOUBT = auto()
    APART = auto()
    STOP = auto()


# The first entry of a repeat whose fact holds gives its verdict.
VERDICTS = {
    Repeat.OUT_OF_ORDER: {
        Fact.CALL: Verdict.READ,
        Fact.ANYTHING: Verdict.STOP,
    },
    Repeat.OCCASION: {
        Fact.DECLARED: Verdict.ACT,
        Fact.KEYED: Verdict.ACT,
        Fact.APPROVED: Verdict.ACT,
        Fact.ANYTHING: Verdict.HOLD,
    },
    Repeat.SECOND_SENDER: {
        Fact.LOCAL: Verdict.ACT,
        Fact.ANYTHING: Verdict.APART,
    },
    Repeat.SECOND_UPDATE: {
        Fact.KEYED: Verdict.ACT,
        Fact.APPROVED: Verdict.ACT,
        Fact.UNCLEAR: Verdict.HOLD,
        Fact.ANYTHING: Verdict.STOP,
    },
    Repeat.OTHER_ARGUMENTS: {
        Fact.ANYTHING: Verdict.STOP,
    },
    Repeat.CUT_OFF_TOOL: {
        Fact.DECLARED: Verdict.ACT,
        Fact.HAPPENED: Verdict.STOP,
        Fact.ANYTHING: Verdict.DOUBT,
    },
    Repeat.UNRECORDED_TOOL: {
        Fact.DECLARED: Verdict.ACT,
        Fact.ANYTHING: Verdict.STOP,
    },
    Repeat.REDECLARED: {
        Fact.HAPPENED: Verdict.STOP,
        Fact.ANYTHING: Verdict.DOUBT,
    },
}

REPEATABLE_TOOLS = "repeat_framework_tools"  # The plan's key for the tools that may be repeated.
GIVE_A_KEY = "give it key=ctx.key(…): one key for all tries, and another for each effect that is to happen"
BEGIN_ANEW = (
    "`aip messages retry --fresh` or `aip retry --fresh` starts the work anew, and repeats what it has done"
)
# The error of each stop, with its cause and its cure. None names a key, since that may hold personal data. An act that is out of
# order gets its text from the records that it has parted from.
STOPS: dict[Repeat, tuple[type[AIPError], str, str]] = {
    Repeat.SECOND_UPDATE: (
        UsageError,
        (
            "the update {update!r} follows the effect {name!r}, which other work has made under the same key, "
            "so the effect has happened once and may be counted twice"
        ),
        (
            "declare the whole capability {capability!r} with durable=True and once_per=, "
            "or make an update that counts each request first"
        ),
    ),
    Repeat.OTHER_ARGUMENTS: (
        StepsDiverged,
        "{name} was called under this idempotency key with other arguments",
        "use a new key for each distinct call, and the same arguments when you repeat one",
    ),
    Repeat.CUT_OFF_TOOL: (
        StepsDiverged,
        "the code has carried out {name} by itself in an earlier attempt, and would do that again",
        "carry out each call in a `ctx.effect` or `ctx.step` with the tool's name; {advice}",
    ),
    Repeat.UNRECORDED_TOOL: (
        StepsDiverged,
        "an earlier attempt has run tools, and {capability} is not durable, so {name} might act twice",
        (
            "give the capability `durable=True`, or add the tools that may be repeated to "
            f"`{REPEATABLE_TOOLS}` in the plan; {BEGIN_ANEW}"
        ),
    ),
    Repeat.REDECLARED: (
        StepsDiverged,
        "this work has acted when {change}",
        f"deploy the old declaration again, retry, and give the new code another name; or {BEGIN_ANEW}",
    ),
}


def judge(repeat: Repeat, facts: Mapping[Fact, object] | None = None) -> Verdict:
    """Return the verdict on a repeat. A fact holds if its value in `facts` is true."""
    holds = {**(facts or {}), Fact.ANYTHING: True}
    return next(verdict for fact, verdict in VERDICTS[repeat].items() if holds.get(fact))


def stop(repeat: Repeat, facts: Mapping[Fact, object] | None = None, **names: str) -> AIPError | None:
    """Return the error that ends the work if that is the verdict. `names` fill in its text."""
    if judge(repeat, facts) is not Verdict.STOP:
        return None
    kind, message, hint = STOPS[repeat]
    return kind(message.format(**names), hint=hint.format(**names))


def unlisted(tools: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """Return the `tools` that match none of the `patterns` of repeatable tools, ignoring case and punctuation."""

    def plain(name: str) -> str:
        return re.sub(r"[^\w*]|_", "", name).lower()

    return [tool for tool in tools if not any(fnmatchcase(plain(tool), plain(like)) for like in patterns)]


# Marks ------------------------------------------------------------------------------------------------------------------


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """The ledger's note of the first request for a mark. It is stored as a map, which tells it from an effect's record."""

    holder: str = ""  # The digest of a piece of work, an attempt, a call or a sender.
    act: str = ""  # The digest of the act that has taken the mark, and that alone may give it up.
    account: str = ""  # The account of the platform's machine that has asked, if one has.
    request: EffectRequest = ANY_REQUEST  # The call to which a client's key is bound.


def mark_in(grant: EffectGrant) -> Mark | None:
    """Return the mark in an answer of the ledger, or None if it was erased with a person's data.

    Earlier releases have stored a mark as a finished effect, and before that as one more than the first bytes of its holder.
    """
    if not grant.result:
        return None
    if (record := effect_table.read(grant)).state is effect_table.State.DONE:
        return Mark(record.request.person or "", request=record.request)
    stored: Mark | int | None = msgspec.msgpack.decode(grant.result, type=Mark | int | None)
    return Mark(f"{stored - 1:014x}") if isinstance(stored, int) else stored


def sender_digest(sender: str) -> str:
    return hashlib.sha256(sender.encode()).hexdigest()[:14]


class Occasion(NamedTuple):
    """A chance to act: `shared` names it together with all its repeats, and `own` tells it from them.

    The first act of an occasion takes a mark, and gives that up if it certainly fails. A call that only reads costs no mark.

        within                   these repeat each other                    `own` stands for    the mark lies at
        a graph's node           the acts of all runs of the node           the work            the agent that acts
        a model's turn           equal calls of a tool                      the call            the agent that acts
        a team's turn            equal calls by the lead and any member     the call            the project
        a person's request       equal calls and acts in all its answers    the answer          the project
    """

    shared: str
    own: str
    is_of_project: bool = False

    @property
    def digest(self) -> str:
        """The name under which a person approves the repeat."""
        return hashlib.sha256(f"{self.shared}={self.own}".encode()).hexdigest()

    def counter(self, name: str) -> str:
        """Return the key that counts how often the act `name` has given its mark up. Each count has a mark of its own."""
        return f"aip.occasion:{name}:{self.shared}"


def _name(*parts: Any) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:24]


def in_node(work_key: str, tasks: Sequence[str], name: str, arguments: bytes) -> list[Occasion]:
    """Return the occasions of an act in the node of these `tasks`. A graph within that node may get new task ids in each run."""
    return [
        Occasion(shared, _name(work_key)) for shared in (_name(tasks, name), _name(tasks[0], name, arguments))
    ]


def in_turn(
    work_key: str, team: str, call_key: str, callee: str, name: str, arguments: bytes
) -> list[Occasion]:
    """Return the occasions of a call that a model has asked for. `team` names the turn of the outermost model."""
    return [
        Occasion(_name(work_key, name, arguments), _name(call_key)),
        Occasion(_name(team, callee, name, arguments), _name(call_key), True),
    ]


def in_answer(answer: str, agent: str, name: str, arguments: bytes) -> list[Occasion]:
    """Return the occasion of a call or an act in a chat. `answer` has the ids of the request and of this answer to it."""
    request, _, turn = answer.partition(" ")
    return [Occasion(_name(request, agent, name, arguments), _name(turn), True)] if answer else []


def whom(address: str) -> str:
    """Return an agent's name in occasions. It omits the key of a conversation or a team's member, which a repeat gets anew."""
    key = "" if conversation_owner(address) else key_as_written(address)
    return f"{name_in_plan(address) or plain_type(address)}/{key}"


def callee_in_turn(caller: str, callee: str, capability: str) -> str:
    """Return the name of a tool's agent. It is empty for a team's own tools, since each member has a copy of them."""
    is_own = callee == caller or (levels_below(callee) is not None and capability != "ask")
    return "" if is_own else whom(callee)


class Followed(NamedTuple):
    """An effect or a call whose key other work can have too, as when rent is charged once by two messages.

    An effect happens once for its key, but an update once for its work. So the next update takes a mark, in whichever agent.
    """

    name: str
    capability: str = ""  # The outermost capability that has led to it, which `once_per` would cure.
    works: tuple[str, ...] = ()  # The ids of the work that has made it, the present one first.
    mark: str = ""  # The key of that mark; "" if other work is known to have made the effect.
    older_mark: str = ""  # The key of that mark in the agent's own ledger, as earlier releases have it.
    is_unclear: bool = (
        False  # Whether the work has made other acts too, or an earlier task has made this one.
    )


def is_shared(work_key: str, key: str | None) -> bool:
    """Return whether other work can have an act's key, since that is not derived from the key of this work."""
    return bool(key) and not f"{key}:".startswith(f"{work_key}:")


def followed_marks(agent: str, name: str, key: str, sharing: str, is_call: bool) -> tuple[str, str]:
    """Return `mark` and `older_mark` of a `Followed` at `agent`. `sharing` says which instances share the key."""
    keeper = (
        plain_type(agent) if key.startswith(ONCE) else unversioned(shared_address(agent, sharing or SHARED))
    )
    older = "" if is_call or key.startswith(ONCE) else f"aip.followed:{id_of(name, key, '')}{sharing}"
    return f"aip.followed:{id_of(name, key, keeper)}{IN_PROJECT}", older


def first_run_mark(act: str, depth: int) -> str:
    """Return the key of the mark of the run that has made an act first, or of that run's ancestor at `depth`."""
    return f"aip.first-run:{id_of(act)}{f'^{depth}' * bool(depth)}{IN_PROJECT}"


def task_mark(run: str, number: int) -> str:
    """Return the key of a mark that lists a task of `run` as its `act`, and the run that has made that task's effect first."""
    return f"aip.task:{run}#{number}{IN_PROJECT}"


def run_mark(run: str) -> str:
    """Return the key of the mark that the first run takes which books the effects of `run` in a later task."""
    return run and f"aip.followed:{run}{IN_PROJECT}"


# Kinds of capabilities --------------------------------------------------------------------------------------------------

# Each kind has its own records of what it has done: a durable one its steps, an effect its entry in the ledger, and any other
# its log of acts. Code of another kind would not find those records. So work leaves marks under its kind (semantics W36).
EFFECT, DURABLE, PLAIN = "with effect=True", "with durable=True", "without durable=True or effect=True"
ONCE_PER = "with effect=True and once_per="  # Such an effect is recorded under its business key.
# The kinds whose work each kind cannot continue. Durable work adopts a log of acts.
FOREIGN = {EFFECT: (DURABLE, PLAIN), DURABLE: (EFFECT,), PLAIN: (EFFECT, DURABLE)}


def kind_of(terms: Terms) -> str:
    if terms.once_per and (terms.effect or not terms.durable):
        return ONCE_PER + "+".join(terms.once_per) + (terms.once_as and f" as {terms.once_as}")
    return EFFECT if terms.effect else DURABLE if terms.durable else PLAIN


def foreign_kinds(capability: str, own: str, marked: Collection[str]) -> list[str]:
    """Return the kinds that a capability has had, and cannot continue. `marked` has `CAPABILITY KIND` for each of an agent."""
    had = [name.removeprefix(f"{capability} ") for name in marked if name.startswith(f"{capability} ")]
    keyed = [kind for kind in had if kind.startswith(ONCE_PER) and kind != own]
    return [kind for kind in FOREIGN.get(own, FOREIGN[EFFECT]) if kind in had] + keyed


# Keys -------------------------------------------------------------------------------------------------------------------

KEYLESS = "aip.keyless."
PARTS_CHARS_MAX = 128  # Longer parts of a key are replaced by their digest.
_KEYLESS = re.compile(rf":{re.escape(KEYLESS)}[0-9a-f]{{16}}\Z")
_PLACED = re.compile(rf"(?s)(.*):{re.escape(KEYLESS)}[0-9a-f]{{16}}#([1-9][0-9]{{0,8}})\Z")


def id_of(*about: Any) -> str:
    return hashlib.sha256(repr(about).encode(errors="backslashreplace")).hexdigest()[:24]


class KeylessKeys:
    """The keys that the keyless effects and calls of one piece of work are using."""

    def __init__(self, work_key: str) -> None:
        self._prefix = f"{work_key}:"
        self._taken: Counter[str] = Counter()
        self._covered: set[str] = set()

    def cover(self, key: str) -> None:
        """Count a recorded key as derived, though it lacks the usual form."""
        self._covered.add(key)

    def covers(self, key: str) -> bool:
        """Return whether this work derived `key` for an effect or call without an explicit idempotency key.

        Return False for a key that the work inherited from its caller.
        """
        return key in self._covered or (key.startswith(self._prefix) and _KEYLESS.search(key) is not None)

    def is_taken(self, key: str) -> bool:
        return key in self._taken

    def take(self, key: str) -> str:
        """Mark `key` as in use and return it. If it is already in use, return it with the suffix `AGAIN` and a count."""
        self._taken[key] += 1
        return key if self._taken[key] == 1 else f"{key}{AGAIN}{self._taken[key]}"

    def keep(self, key: str) -> None:
        """Mark the key of a recorded step as taken."""
        key, _, number = key.rpartition(AGAIN) if AGAIN in key[len(self._prefix) :] else (key, "", "1")
        if self.covers(key) and number.isdecimal():
            self._taken[key] = max(self._taken[key], int(number))

    def release(self, key: str) -> None:
        """Free the key of an effect or a call that has failed."""
        self._taken.pop(key, None)


def derived_key(work_key: str, scope: str, name: str, arguments: bytes) -> str:
    """Return the key of a keyless effect or call. `arguments` is their digest."""
    digest = hashlib.sha256(name.encode(errors="backslashreplace") + b"\0" + arguments).hexdigest()[:16]
    return ":".join(filter(None, (work_key, scope, KEYLESS + digest)))


def is_derived(work_key: str, key: str) -> bool:
    """Return whether the work with `work_key` has derived `key` for a call without one, or for an equal further call."""
    own = key.removeprefix(f"{work_key}:")
    return own != key and _KEYLESS.search(f":{own.partition(AGAIN)[0]}") is not None


def equal_effect(name: str, place: str) -> StepsDiverged:
    return StepsDiverged(
        f"{place}{': ' if place else ''}effect {name[:200]!r} equals an earlier one of this work, and has no key=",
        hint=GIVE_A_KEY,
    )


def at_line(stop: StepsDiverged, key: str, place: str) -> StepsDiverged:
    """Return the error `stop`, prefixed with the source line `place` if the call repeats an earlier, equal call.

    The idempotency `key` of such a call contains `AGAIN`.
    """
    return StepsDiverged(f"{place}: {stop.message}", hint=stop.hint) if place and AGAIN in key else stop


class StepKeys:
    """Assigns the numbered keys of durable work, avoiding recorded keys that belong to other steps after a code change."""

    def __init__(self) -> None:
        # The calls that got no answer. A retry of such a call reuses the idempotency key. Each call is identified by its
        # enclosing step, the called agent and capability, and the digest of its arguments.
        self.cut_off: dict[tuple[str, str, bytes], StepBegun] = {}
        self._taken: set[tuple[str, str]] = set()
        self._given: dict[tuple[str, str], str] = {}

    def reserve(self, name: str, key: str) -> None:
        self._taken.add((name, key))

    def recorded(self, name: str, proposed: str, key: str) -> None:
        self._given[name, proposed] = key

    def fresh(self, name: str, proposed: str, number: int) -> str:
        """Return the idempotency key for new step `number`: `proposed`, with a suffix if a recorded step already uses it."""
        free = f"{proposed}~{number}" if (name, proposed) in self._taken else proposed
        return self._given.setdefault((name, proposed), free)


class Placed(NamedTuple):
    """A keyless effect of work without steps. Its record lies under its number among the effects of its name.

    A retry with other arguments then finds the same record, and stops. A counter keeps the number that these arguments have got
    first, so a retry finds the right record even if the effects run in another order.
    """

    scope: str
    number: int
    counter: str

    @staticmethod
    def of(name: str, key: str | None) -> Placed | None:
        match = _PLACED.fullmatch(key) if key and KEYLESS in key else None
        return match and Placed(match[1], int(match[2]), f"{name}:{match[0].rpartition('#')[0]}")

    def key(self, number: int) -> str:
        return self.scope if number == 1 else f"{self.scope}#{number}"


def keys_before_once(work_key: str, value: str) -> list[str]:
    """Return the keys under which earlier code may have begun the effect that now has the business key `value`."""
    return [
        key for key in (ACROSS_RUNS + value, unquote(value), f"{work_key}:key:{value}") if SHARED not in key
    ]


def in_utc[Parts: Sequence[object]](parts: Parts) -> Parts:
    """Return the parts of a key. Raises `UsageError` for a time with an offset, since one instant would give several keys."""
    for part in parts:
        if isinstance(part, datetime) and part.utcoffset():
            raise UsageError(
                f"a time in a key must be in UTC, but got {part}",
                hint="pass at.astimezone(UTC); to make the offset part of the key, pass at.isoformat()",
            )
    return parts


def business_text(parts: Sequence[object]) -> str:
    """Return the text of a business key. A value has one text, whether it comes from Python, from JSON or from a command."""
    texts = []
    for given in parts or [None]:
        part = given.value if isinstance(given, Enum) else given
        part = int(part) if isinstance(part, float) and part.is_integer() else part
        if isinstance(part, bool) or part == "" or not isinstance(part, str | int | UUID | date):
            raise UsageError(
                f"a business key takes texts, whole numbers, UUIDs, dates and enums, but got {given!r:.80}",
                hint="name the business by an id, as in ctx.once(order.id)",
            )
        texts.append(unicodedata.normalize("NFC", part.isoformat() if isinstance(part, date) else str(part)))
    return key_text(texts)


def key_text(parts: Sequence[object]) -> str:
    """Return the text for `parts` with which a key from `ctx.key` ends."""
    if not parts or not all(isinstance(part, str | int | UUID | date | Decimal | Enum) for part in parts):
        types = ", ".join(type(part).__name__ for part in parts) or "nothing"
        raise UsageError(
            f"ctx.key takes texts, whole numbers, UUIDs, dates and enums, but got {types}",
            hint="name the effect by an id, as in ctx.key(invoice.id)",
        )
    text = "/".join(quote(str(part), safe="", errors="backslashreplace") for part in parts)
    # Hash a text that is too long, or that contains "aip" and so could imitate a reserved key suffix such as `KEYLESS`.
    is_plain = len(text) <= PARTS_CHARS_MAX and "aip" not in text
    return text if is_plain else "#" + hashlib.sha256(text.encode()).hexdigest()[:32]
