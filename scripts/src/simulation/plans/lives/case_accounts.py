"""The invariant of the cases: a release or an ending loses nothing, and pays nothing unasked. This module calls nothing.

The ledger alone shows the first group of faults, so they are final. The others compare it with lists that are not read at one
instant, and count only if they stay.

    cause                     meaning
    paid twice                the ledger has a payment twice
    wrong payment             no client has asked for a payment
    paid after cancellation   work has paid after its cancellation had ended
    wrong amount              no release between the request and the payment has that amount
    over the limit            the rule that is deployed forbids a payment, counting those of all earlier releases
    unchecked release         an update was accepted, although waiting work does not fit it

    books differ              the agent's state and the ledger have different payments
    not withdrawn             a cancelled message or timer still waits
    lost work                 an occurrence is unpaid, and no list has it
    unlisted wait             work that is due has stopped, and the inbox lacks it
    stuck                     work stays at work or in line
    not resumed               work is still held under a release that it fits, or after the command that its row names
    needless hold             work is listed, although no edit, rule or planted fault concerns it
    refused release           an update is refused that changes only amounts, comments and limits
    refused request           a client's request or an operator's command has failed

The ledger's file has these notes about a case, beside its payments:

    releasing ID REVISION            a deployment begins, and its code may run from now on
    released ID REVISION CHECKED_S   only this code runs. CHECKED_S is the time at which an update was accepted, or 0
    requested ID N DUE_S FAILS       a client asks for the occurrence N. DUE_S is null if it waits for an event
    due ID N                         the client sends that event
    withdrawn ID [N…]                a cancellation of these occurrences has ended
    succeeded ID                     the operator has declared the successor of the renamed effect
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .accounts import Fault
from .cases import Case, Revision

IN_LINE = ("accepted", "scheduled")
AT_WORK = ("accepted", "working", "running")
CUT_OFF = "cut off"


class Carrier(NamedTuple):
    """A message or a run that has not succeeded. `listed_as` is the kind of its row in the inbox, if it has one.

    The kind is `CUT_OFF` for an effect whose outcome a kill has left unknown.
    """

    id: str
    state: str
    listed_as: str = ""
    is_open: bool = True


@dataclass(slots=True)
class Occurrence:
    """One payment that a client has asked for. `revisions` are those that may have run since, beginning with its own."""

    revisions: list[Revision]
    due_s: float
    fails: bool
    usd: int | None = None
    is_cancelled: bool = False


@dataclass(slots=True)
class History:
    """The ledger's lines about one case, read in their order. `final` has the faults that they show."""

    case: Case
    occurrences: dict[str, Occurrence] = field(default_factory=dict)
    running: list[Revision] = field(default_factory=list)
    released: list[Revision] = field(default_factory=list)
    has_successor: bool = False
    final: list[Fault] = field(default_factory=list)
    reported: set[str] = field(default_factory=set)

    @property
    def deployed(self) -> Revision:
        return self.released[-1]

    @property
    def paid(self) -> dict[str, int]:
        return {n: occurrence.usd for n, occurrence in self.occurrences.items() if occurrence.usd is not None}

    def read(self, kind: str, about: str, *rest: Any) -> None:
        match kind:
            case "releasing":
                self.running.append(Revision(*rest[0]))
                for occurrence in self.occurrences.values():
                    occurrence.revisions.append(self.running[-1])
            case "released":
                self._release(Revision(*rest[0]), rest[1])
            case "requested":
                n, due_s, fails = rest
                due_s = math.inf if due_s is None else due_s
                self.occurrences.setdefault(n, Occurrence([self.deployed], due_s, fails))
            case "due":
                self.occurrences[rest[0]].due_s = 0.0
            case "withdrawn":
                for n in rest[0]:
                    self.occurrences[n].is_cancelled = True
            case "succeeded":
                self.has_successor = True
            case "act":
                self._pay(about.split(".")[1], rest[-1])
            case "wrong":
                self.reported.add(rest[0])

    def _release(self, revision: Revision, checked_s: float) -> None:
        self.released.append(revision)
        self.running = [revision]
        for n, occurrence in self.occurrences.items():
            waits = (
                occurrence.usd is None and not occurrence.is_cancelled and occurrence.due_s > checked_s > 0
            )
            if waits and occurrence.revisions[0].parameter != revision.parameter:
                self.final.append(("unchecked release", f"{n} waits with a parameter that the update lacks"))

    def _pay(self, n: str, usd: int) -> None:
        if (occurrence := self.occurrences.get(n)) is None:
            self.final.append(("wrong payment", f"no client has asked for {n}"))
            return
        if occurrence.usd is not None:
            self.final.append(("paid twice", f"{n} is paid again under {self.deployed}"))
            return
        occurrence.usd = usd
        if occurrence.is_cancelled:
            self.final.append(("paid after cancellation", f"{n} was cancelled, and has paid {usd}"))
        if usd not in (amounts := {revision.usd for revision in occurrence.revisions}):
            self.final.append(("wrong amount", f"{n} has paid {usd}, and {sorted(amounts)} were deployed"))
        limit = max(revision.limit for revision in self.running)
        if self.case.has_rule and not is_of_backlog(n) and self.counted > limit:
            self.final.append(("over the limit", f"{n} is payment {self.counted} under {self.deployed}"))

    @property
    def counted(self) -> int:
        """The number of payments that the case's rule counts."""
        return sum(not is_of_backlog(n) for n in self.paid)

    def explains(self, occurrence: Occurrence) -> bool:
        """Return whether an edit, a rule or a planted fault is a reason for which an occurrence needs a person."""
        is_denied = self.case.has_rule and self.counted >= min(
            revision.limit for revision in occurrence.revisions
        )
        return (
            occurrence.fails
            or is_denied
            or occurrence.revisions[0].parameter != self.deployed.parameter
            or (len({revision.effect for revision in self.released}) > 1 and not self.has_successor)
            or len({(revision.rule, revision.prefix) for revision in self.released}) > 1
        )


def is_of_backlog(n: str) -> bool:
    return n.startswith("q")


def ref_of(case: Case, n: str) -> str:
    return f"{case.id}.{n}.x"


def read_into(histories: Mapping[str, History], lines: Iterable[Sequence[Any]]) -> None:
    for kind, about, *rest in lines:
        if history := histories.get(str(about).partition(".")[0]):
            history.read(kind, about, *rest)


def faults_of_lists(
    history: History, carriers: Mapping[str, Sequence[Carrier]], books: Mapping[str, int], now_s: float
) -> Iterator[Fault]:
    """Yield the faults that the lists and the books show at `now_s`. `carriers` and `books` are by occurrence."""
    paid = history.paid
    # Work that has stopped between its payment and its entry has left the books behind.
    behind = {
        n
        for n, occurrence in history.occurrences.items()
        if n not in books and (occurrence.is_cancelled or any(row.listed_as for row in carriers.get(n, ())))
    }
    if books != {n: usd for n, usd in paid.items() if n not in behind}:
        yield "books differ", f"the ledger has {paid}, and the books have {dict(books)}"
    for n, occurrence in history.occurrences.items():
        rows = [row for row in carriers.get(n, ()) if row.is_open or n not in paid]
        if cause := _cause_of(history, occurrence, rows, now_s):
            yield cause, f"{n} of {occurrence.revisions[0]} has {rows} under {history.deployed}"


def _cause_of(history: History, occurrence: Occurrence, rows: Sequence[Carrier], now_s: float) -> str:
    states, listed = {row.state for row in rows}, {row.listed_as for row in rows} - {""}
    if occurrence.is_cancelled:
        return "not withdrawn" if states & set(IN_LINE) else ""
    if not rows:
        return "lost work" if occurrence.usd is None else ""
    if listed:
        if CUT_OFF in listed or history.explains(occurrence):
            return ""
        has_misfit = len({revision.parameter for revision in occurrence.revisions}) > 1
        return "not resumed" if has_misfit or history.has_successor else "needless hold"
    if occurrence.due_s > now_s and states & {"scheduled", "running"}:
        return ""
    return "stuck" if states & set(AT_WORK) else "unlisted wait"
