"""The invariant: each piece of work is running, waiting for a stated reason, done, or listed for a person.

This module compares one `Look` at the platform's public lists with the outside ledger, and calls nothing. The lists are not read
at one instant, so only a fault that stays is a violation, unless its cause is in `FINAL`.

    cause             meaning
    paid twice        the ledger has a payment twice
    wrong payment     the reference lacks a payment, or an agent with another state has made it
    paid after cancellation   work has paid after the end of its cancelled service
    dead letter       a message has failed, and no planted bug explains that
    lost work         an occurrence is unfinished or a timer is gone, and no list has it
    abandoned call    the same, for a call that has acted
    not undone        the same, for a run that has failed without its compensation, also after the verdict on a doubt
    unlisted wait     a message waits or has failed, and neither a time nor a row of the inbox says so
    unlisted run      a run has failed, and the inbox lacks it
    failed run        a run has failed, and no planted fault explains that
    dropped time      a planned time has neither run nor been counted as dropped
    miscounted time   more times have run or been dropped than were planned
    stuck             work is unfinished or a time is overdue, although the operator has done everything
    refused request   a client's or an operator's request has failed

Beside payments, the ledger's file has these notes of clients and operators:

    asking ID N       a client requests the occurrence N, and `asked ID N` follows once the platform has accepted it
    called ID N       a client has begun a call, and `told ID N OUTCOME` follows if the client lives to see its end
    times ID FIRST    the planned times of a repeating piece begin at FIRST, or after it for a cron expression
    closed ID LO HI   the piece was ended between the times LO and HI
    operator ID ACT ROW   the operator has done ACT to a message, a run or a row of the inbox
    ending ID         the service is being cancelled, and `ended ID` follows at its end; only payments are checked from then on
    owed ID REF       the operator has found that a refund in doubt has not happened
    dismissed ID COUNT TIMES   the operator has given up so many dropped times
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..outside import PLANTED
from .generate import REPEATING, Piece

Row = Mapping[str, Any]
Fault = tuple[str, str]

FINAL = ("paid twice", "wrong payment", "paid after cancellation", "dead letter", "failed run")
OPEN_MESSAGES = ("accepted", "working", "asking", "held", "scheduled")
DEAD_LETTERS = ("failed", "refused", "expired")
RUN_ENDS = ("succeeded", "failed", "cancelled", "killed")
FAILED_RUN, ABANDONED, DROPPED = "failed_run", "abandoned", "dropped"  # These are kinds of the inbox's rows.
WAITING_TIMES_MAX = (
    20  # So many times of a timer may wait for an earlier firing: ten that queue, and ten that catch up.
)
_PIECE = re.compile(r"s\d+p\d+")


def piece_in(*texts: object) -> str:
    """Return the id of the piece that an address or a name contains, or ""."""
    found = _PIECE.search(" ".join(map(str, texts)))
    return found[0] if found else ""


@dataclass(slots=True)
class Listed:
    """The rows of one piece in the public lists. The row of a dead letter or a failed run has its `error`."""

    messages: list[Row] = field(default_factory=list)
    runs: list[Row] = field(default_factory=list)
    inbox: list[Row] = field(default_factory=list)
    schedule: Row | None = None

    def rows(self, kind: str) -> list[Row]:
        return [row for row in self.inbox if row["kind"] == kind]

    @property
    def timers(self) -> list[Row]:
        """The rows of the repeating timer itself, while it is set."""
        return [
            row
            for row in self.messages
            if row["timer"] and row["capability"] == "tick" and row["state"] == "scheduled"
        ]


@dataclass(slots=True)
class Books:
    """The lines of the ledger about one piece. `paid` has the parts of each occurrence, with their payers."""

    paid: dict[str, list[tuple[str, str]]] = field(default_factory=lambda: defaultdict(list))
    notes: dict[str, list[list[Any]]] = field(default_factory=lambda: defaultdict(list))

    def handled(self, *acts: str) -> set[str]:
        return {row for act, row in self.notes["operator"] if act in acts}

    def unfinished(self, piece: Piece) -> list[str]:
        """Return the occurrences that were accepted or have paid, and still owe a payment."""
        begun = {*self.paid, *(str(n) for (n,) in self.notes["asked"])}
        return sorted(n for n in begun if not set(piece.parts) <= {part for part, _ in self.paid.get(n, ())})

    def unanswered(self) -> dict[str, str]:
        """Return the calls that the client would have to repeat, each with the error that it got, or with "" after its death."""
        outcomes = {str(n): "" for (n,) in self.notes["called"]}
        outcomes |= {str(n): outcome for n, outcome in self.notes["told"]}
        return {n: outcome for n, outcome in outcomes.items() if outcome not in ("done", "message")}


def books_of(lines: Iterable[Sequence[Any]]) -> dict[str, Books]:
    books = defaultdict[str, Books](Books)
    for kind, about, *rest in lines:
        if kind == "act":
            id, n, part = about.split(".")
            books[id].paid[n].append((part, rest[0]))
            if books[id].notes["ended"]:
                books[id].notes["late"].append([about])
        else:
            books[piece_in(about)].notes[kind].append(rest)
    return books


def planned(piece: Piece, first_s: float, until_s: float) -> range:
    """Return the planned times of a repeating piece up to `until_s`, computed without AIP."""
    if piece.every_s:
        return range(round(first_s), int(until_s) + 1, piece.every_s)
    step_s, offset_s = {"*": (60, 0), "*/2": (120, 0), "1-59/2": (120, 60)}[piece.cron.split()[0]]
    return range(int((first_s - offset_s) // step_s + 1) * step_s + offset_s, int(until_s) + 1, step_s)


def carriers(books: Books, listed: Listed) -> list[Row]:
    """Return the rows that may still finish an occurrence, by themselves or after a person's act."""
    handled = books.handled("retry message", "dismiss run")
    messages = [
        row
        for row in listed.messages
        if row["state"] in (*OPEN_MESSAGES, *DEAD_LETTERS) and row not in listed.timers
    ]
    runs = [row for row in listed.runs if row["state"] == "failed" or row["state"] not in RUN_ENDS]
    doubts = [row for row in listed.rows("doubt") if not (row["message"] or runs)]
    return [
        *(row for row in messages if row["message"] not in handled),
        *(row for row in runs if row["run"] not in handled),
        *(listed.rows(ABANDONED) or doubts),
    ]


def faults_of(piece: Piece, books: Books, listed: Listed, since_s: float, now_s: float) -> Iterator[Fault]:
    """Yield the faults of a piece at the time `now_s`. Each time that was planned up to `since_s` must have been handled."""
    yield from _of_payments(piece, books)
    if books.notes["ending"]:
        # The next submission starts triggers and schedules anew, and a scheduled run has a life of its own.
        if books.notes["late"] and piece.kind not in ("trigger", "schedule", "workflow"):
            yield "paid after cancellation", f"{books.notes['late']} came after the service had ended"
        return
    yield from _of_rows(piece, books, listed)
    unanswered = books.unanswered()
    # A client that got an error knows that its work is unfinished.
    owing = [n for n in books.unfinished(piece) if not unanswered.get(n)]
    if len(owing) > len(carriers(books, listed)):
        paid = {n: [part for part, _ in books.paid.get(n, ())] for n in owing}
        cause = "abandoned call" if unanswered else "lost work"
        cause = "not undone" if piece.compensates and books.handled("dismiss run") else cause
        yield cause, f"the unfinished occurrences have paid {paid}, and the lists have {_states(listed)}"
    if piece.kind in REPEATING and books.notes["times"]:
        yield from _of_times(piece, books, listed, since_s, now_s)


def _states(listed: Listed) -> dict[str, int]:
    states = [row["state"] for row in (*listed.messages, *listed.runs)]
    return dict(Counter([*states, *(f"{row['kind']} in the inbox" for row in listed.inbox)]))


def _of_payments(piece: Piece, books: Books) -> Iterator[Fault]:
    asked = {str(n) for kind in ("asked", "called", "asking") for (n,) in books.notes[kind]}
    for n, payments in books.paid.items():
        parts = [part for part, _ in payments]
        if len(set(parts)) < len(parts):
            yield "paid twice", f"the occurrence {n} has paid {parts}"
        elif payments != [(part, piece.id) for part in piece.parts[: len(parts)]]:
            yield "wrong payment", f"the occurrence {n} has paid {payments}"
        elif piece.kind not in REPEATING and n not in asked:
            yield "wrong payment", f"nobody has asked for the occurrence {n}"


def _of_rows(piece: Piece, books: Books, listed: Listed) -> Iterator[Fault]:
    handled = books.handled("retry message", "dismiss run")
    explained = {row[key] for row in listed.inbox for key in ("message", "run") if row["kind"] != "failed"}
    failed = {row["message"] for row in listed.rows("failed")}
    for row in listed.messages:
        id, state = row["message"], row["state"]
        if state in DEAD_LETTERS and not (piece.fault == "bug" and PLANTED in row["error"]):
            yield "dead letter", f"{id} to {row['recipient']} is {state}: {row['error']}"
        elif (
            (state in DEAD_LETTERS and id not in handled | failed)
            or (state in ("asking", "held") and id not in explained)
            or (state == "scheduled" and not row["due_at"] and id not in explained)
        ):
            yield "unlisted wait", f"{id} is {state}, and the inbox lacks it"
    in_inbox = {row["run"] for row in listed.rows(FAILED_RUN)}
    for row in listed.runs:
        if row["state"] in RUN_ENDS and row["state"] != "succeeded":
            if PLANTED not in row["error"]:
                yield "failed run", f"{row['run']} is {row['state']}: {row['error']}"
            elif row["run"] not in handled | in_inbox:
                yield "unlisted run", f"{row['run']} has failed, and the inbox lacks it"


def _of_times(piece: Piece, books: Books, listed: Listed, since_s: float, now_s: float) -> Iterator[Fault]:
    first_s = books.notes["times"][0][0]
    if closed := books.notes["closed"]:
        since_s, now_s = closed[0]
    elif len(listed.timers) != 1 and piece.kind == "repeating timer":
        yield "lost work", f"{len(listed.timers)} timers are set"
        return
    elif listed.schedule is None and piece.kind != "repeating timer":
        yield "lost work", "the schedule is gone"
        return
    times = planned(piece, first_s, now_s)
    if unplanned := [n for n in books.paid if n.isdigit() and int(n) not in times]:
        yield "wrong payment", f"{unplanned} are not among the planned times {times}"
    dropped = [(row["count"], row["times"]) for row in listed.rows(DROPPED)] + books.notes["dismissed"]
    if both := sorted(books.paid.keys() & {str(round(at_s)) for _, listed_s in dropped for at_s in listed_s}):
        yield "miscounted time", f"{both} have run, and are listed as dropped"
    finished = len(books.paid) - len(books.unfinished(piece))
    unfinished = len(carriers(books, listed)) + (len(listed.schedule["waiting"]) if listed.schedule else 0)
    counted = sum(count for count, _ in dropped)
    handled, due = finished + unfinished + counted, len(planned(piece, first_s, since_s))
    text = f"{finished} have run, {unfinished} are unfinished and {counted} are listed as dropped"
    if handled + _unlisted_times_max(piece, listed, unfinished) < due:
        yield "dropped time", f"of {due} planned times, {text}"
    # Work that has made its last payment may still be open, so `handled` can count a time twice.
    elif len(books.paid) + counted > len(times):
        yield "miscounted time", f"of {len(times)} planned times, {text}"


def _unlisted_times_max(piece: Piece, listed: Listed, unfinished: int) -> float:
    """Return how many times may be in no list: because the author has chosen to skip them, or they wait for a timer's firing."""
    skips, misses = piece.overlap == "skip", piece.catch_up in ("none", "one")
    if (view := listed.schedule) is not None:
        return int(view["skipped"] * skips + view["missed"] * misses)
    if skips or misses:
        return math.inf  # Only a schedule counts such times.
    return WAITING_TIMES_MAX if unfinished and (piece.overlap or piece.catch_up) else 0
