"""Reads the platform's public lists, checks the invariant on them, and works through the inbox as an operator would."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from aip.client import Platform
from aip.errors import AIPError, NotFound, UsageError

from ..decisions import ATTEMPTS_MAX, OF_DEATH, look_up
from ..outside import Ledger
from .accounts import (
    ABANDONED,
    DEAD_LETTERS,
    DROPPED,
    FAILED_RUN,
    FINAL,
    Books,
    Fault,
    Listed,
    Row,
    books_of,
    faults_of,
    piece_in,
)
from .application import Application
from .generate import Piece

T = TypeVar("T")

CLIENTS = 8
CALL_TIMEOUT_S = 600.0
LOOK_EVERY_S = 0.25
# A fault that lasts so long is a violation. Only a wrong platform makes the check wait, so the time is generous.
GRACE_S = 60.0
# A piece with only these faults can still end, so the check goes on waiting for it.
NEVER_LISTED = ("unlisted run", "dropped time")
RETRIES_MAX = 8
QUIET_S = 25.0  # Dropped times are dismissed only if the next time is further away.


def ask(request: Callable[..., T], *arguments: Any, **keywords: Any) -> T:
    """Make a request that is safe to repeat, until the platform's processes answer."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return request(*arguments, **keywords)
        except AIPError as error:
            if not error.code.startswith(OF_DEATH):
                raise
        time.sleep(1)
    return request(*arguments, **keywords)


def all_messages(platform: Platform) -> list[Row]:
    rows: list[Row] = [*ask(platform.messages)]
    while rows and (before := rows[-1].get("next")) and (page := ask(platform.messages, before=before)):
        rows += page
    return rows


class Desk:
    """`books` and `listed` hold the latest look, by piece."""

    def __init__(self, platform: Platform, application: Application, ledger: Ledger, phase: int) -> None:
        self._platform, self._application, self._ledger, self._phase = platform, application, ledger, phase
        self._errors: dict[str, str] = {}
        self.books: dict[str, Books] = books_of(())
        self.listed: dict[str, Listed] = {}

    def report(self, id: str, cause: str, text: str) -> None:
        """Note a violation, unless the piece already has one of this cause."""
        if not any(line[:3] == ["wrong", id, cause] for line in self._ledger.lines()):
            self._ledger.write("wrong", id, cause, f"after event {self._phase}: {text[:500]}")

    def causes(self, id: str) -> set[str]:
        return {cause for cause, _ in self.books[id].notes["wrong"]}

    def is_given_up(self, id: str) -> bool:
        """Return whether a piece is cancelled, or has gone so wrong that the check no longer waits for its end."""
        return bool(self.causes(id) - set(NEVER_LISTED) or self.books[id].notes["ending"])

    def look(self) -> None:
        platform, listed = self._platform, defaultdict[str, Listed](Listed)
        inbox: list[Row] = [*ask(platform.approvals, all=True, failed=True)]
        for row in all_messages(platform):
            if not (id := piece_in(row["recipient"])):
                continue
            if row["state"] in DEAD_LETTERS:
                row = {**row, "error": self._error_of(row["message"])}
                groups = [group["failure"] for group in inbox if group["kind"] == "failed"]
                is_retried = row["message"] in self.books[id].handled("retry message")
                if any(_includes(group, row, is_retried) for group in groups):
                    listed[id].inbox.append({"kind": "failed", "message": row["message"], "run": ""})
            listed[id].messages.append(row)
        for run in ask(platform.runs):
            listed[piece_in(run["plan"])].runs.append(run)
        for view in ask(platform.schedules):
            listed[piece_in(view["name"])].schedule = view
        for row in inbox:
            if row["kind"] not in ("failed", "stalled", "failing_update"):
                id = piece_in(*(row[key] for key in ("capability", "plan", "worker", "agent", "name")))
                listed[id].inbox.append(row)
        self.listed, self.books = listed, books_of(self._ledger.lines())

    def _error_of(self, message: str) -> str:
        if message not in self._errors:
            error = ask(self._platform.message, message)["error"] or {}
            self._errors[message] = f"{error.get('code')}: {error.get('message')}"
        return self._errors[message]

    def faults(self, piece: Piece, since_s: float) -> Iterator[Fault]:
        """Yield the faults of the latest look that are not yet reported."""
        known, is_given_up = self.causes(piece.id), self.is_given_up(piece.id)
        for cause, text in faults_of(
            piece, self.books[piece.id], self.listed[piece.id], since_s, time.time()
        ):
            if cause not in known and (cause in FINAL or not is_given_up):
                yield cause, text

    def check(self, *, awaits_calls: bool = False) -> None:
        """Look until each piece has been accounted for once, and report the others.

        A call that was cut off counts as running for some seconds. Unless the check `awaits_calls`, it leaves such a call to a
        later check, so that events also strike before the call is listed.
        """
        since_s = time.time()
        until_s = time.monotonic() + GRACE_S
        pieces = list(self._application.pieces.values())
        while pieces:
            self.look()
            is_late, suspects = time.monotonic() > until_s, []
            for piece in pieces:
                for cause, text in self.faults(piece, since_s):
                    if cause == "abandoned call" and not awaits_calls:
                        continue
                    if is_late or cause in FINAL:
                        self.report(piece.id, cause, text)
                    elif piece not in suspects:
                        suspects.append(piece)
            if pieces := suspects:
                time.sleep(LOOK_EVERY_S)

    def attend(self) -> None:
        """Act once on each row of the latest look."""
        for id, piece in self._application.pieces.items():
            if self.is_given_up(id):
                continue
            for row in self.listed[id].inbox:
                try:
                    self._handle(piece, row)
                except (NotFound, UsageError) as error:
                    # The work may have gone on since the look. A row that stays makes its piece stuck.
                    self._ledger.write("declined request", id, error.message)
                except AIPError as error:
                    self.report(id, "refused request", f"{row['kind']}: {error.code}: {error.message}")

    def _handle(self, piece: Piece, row: Row) -> None:
        platform, ledger, books = self._platform, self._ledger, self.books[piece.id]
        if row["kind"] == "doubt":
            ref, has_happened, receipt = look_up(ledger, row["capability"], None)
            ask(platform.resolve_effect, row["id"], has_happened, receipt)
            if ref.endswith(".refund") and not has_happened:
                ledger.write("owed", piece.id, ref)
            ledger.write("operator", piece.id, "resolve", row["id"])
        elif row["kind"] == "failed" and row["message"] not in books.handled("retry message"):
            ledger.write_once("mended", piece.id)
            ask(platform.retry_message, row["message"])
            ledger.write("operator", piece.id, "retry message", row["message"])
        elif row["kind"] == FAILED_RUN and row["run"] not in books.handled("dismiss run"):
            self._handle_run(piece, row)
        elif row["kind"] == ABANDONED:
            ask(platform.continue_work, row["id"])
            ledger.write("operator", piece.id, "continue call", row["id"])
        elif row["kind"] == DROPPED:
            self._handle_times(piece, row)

    def _handle_run(self, piece: Piece, row: Row) -> None:
        """Dismiss a run that compensates, and retry any other. A refund in doubt must have gone on after its verdict."""
        run = row["run"]
        platform, ledger = self._platform, self._ledger
        if piece.compensates:
            if row.get("not_undone"):
                if self.listed[piece.id].rows("doubt"):
                    return
                for (ref,) in self.books[piece.id].notes["owed"]:
                    if not ledger.has_booked(ref):
                        self.report(piece.id, "not undone", f"{ref} has not gone on after its verdict")
            ask(platform.dismiss_work, run)
            ledger.write("operator", piece.id, "dismiss run", run)
        elif self.books[piece.id].notes["operator"].count(["retry run", run]) < RETRIES_MAX:
            ledger.write_once("mended", piece.id)
            if piece.seed % 2:
                ask(platform.continue_work, run)
            else:
                for name, task in ask(platform.run, run)["tasks"].items():
                    if task["state"] == "failed":
                        ask(platform.retry, run, name)
            ledger.write("operator", piece.id, "retry run", run)

    def _handle_times(self, piece: Piece, row: Row) -> None:
        """Run the dropped times of an odd seed, and give up those of an even seed or of a piece that has ended."""
        platform, listed = self._platform, self.listed[piece.id]
        is_closed = bool(self.books[piece.id].notes["closed"])
        if piece.seed % 2 and not is_closed:
            ask(platform.continue_work, row["id"])
            self._ledger.write("operator", piece.id, "continue times", row["id"])
            return
        # A time that joined the row between the look and the dismissal would be given up unseen.
        due = [timer["due_at"] for timer in listed.timers]
        due += [view["at_s"] for view in listed.schedule["next"]] if listed.schedule else []
        if is_closed or min(due, default=0.0) > time.time() + QUIET_S:
            for latest in ask(platform.stranded_work):
                if latest["id"] == row["id"]:
                    ask(platform.dismiss_work, row["id"])
                    self._ledger.write("dismissed", piece.id, latest["count"], latest["times"])
                    self._ledger.write("operator", piece.id, "dismiss times", row["id"])


def _includes(group: Row, message: Row, is_retried: bool) -> bool:
    """Return whether a group of the inbox has a dead letter. A group names only its latest messages."""
    is_cut = group["count"] > len(group["messages"]) and not is_retried
    return message["message"] in group["messages"] or (is_cut and message["error"].startswith(group["cause"]))
