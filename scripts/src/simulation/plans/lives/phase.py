"""One phase of a life, in a process of its own: it opens the platform, makes the phase's requests, and ends by the next event.

The invariant is checked after the event that began the phase, and again after the requests. The last phase finishes all work.
This process is the only client, so a kill also takes the callers that wait.
"""

from __future__ import annotations

import importlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import aip
from aip.actors.launch import launcher
from aip.actors.records.processes import process_costs
from aip.client import Platform
from aip.errors import AIPError
from aip.storage.settings import Home

from ..decisions import OF_DEATH
from ..outside import PLANTED, Ledger
from .accounts import DROPPED, carriers
from .application import Application
from .case_desk import CaseDesk, Command, histories_of, note_release
from .desk import CALL_TIMEOUT_S, CLIENTS, LOOK_EVERY_S, Desk, all_messages, ask
from .generate import CANCELLING, REPEATING, SERVICE, Event, Piece

WORK_S = 1.5  # The work of a phase gets at most so long before the next event, which may well interrupt it.
STUCK_S = (
    150.0  # Without a piece that ends for so long, the rest is stuck. The broker's longest pause is 60 s.
)
DRAIN_S = 20.0
UPDATE_S = 5.0  # Work that stands at its cut goes on so long after an update on Ray has begun.
CANCEL_S = 1.0  # The same, after a cancellation has begun.
UPKEEP_S = 3.0  # After a month, the platform gets so long to remove what it takes for expired.
SHORT_PERIOD_S = 4  # Timers with this period must be seen to pay after the last event.


def live(application: Application, phase: int, command: Command) -> None:
    ledger, home = Ledger(application.folder / "ledger"), application.folder / "home"
    revisions = application.revisions_in(phase)
    if application.host != "ray":  # An embedded start takes over, whatever its code.
        note_release(ledger, "releasing", revisions)
        note_release(ledger, "released", revisions)
    elif phase:
        revisions = {id: history.deployed for id, history in histories_of(application, ledger).items()}
    application.write(application.life.version_in(phase), revisions)
    ledger.write("phase", phase, time.time())
    importlib.invalidate_caches()
    ledger.write_once("opened", phase - 1)
    opened: Any
    if application.host == "ray":
        opened = aip.connect(home, start=True)
    else:
        opened = aip.embed(application.plan, home=home)
    with opened as platform:
        _Phase(platform, application, ledger, phase, command).run()


class _Phase:
    def __init__(
        self, platform: Platform, application: Application, ledger: Ledger, number: int, command: Command
    ) -> None:
        self._platform, self._application, self._ledger, self._number = platform, application, ledger, number
        self._desk = Desk(platform, application, ledger, number)
        self._cases = CaseDesk(platform, application, ledger, number, command)
        self._pieces = list(application.pieces.values())
        self._began_s = time.time()

    def run(self) -> None:
        events, desk = self._application.life.events, self._desk
        if self._number > len(events):
            self._age()
            return
        if self._application.host == "ray":
            self._deploy(self._number)
        desk.look()
        for piece in self._pieces:
            if not self._number and piece.kind in REPEATING and (view := desk.listed[piece.id].schedule):
                self._ledger.write("times", piece.id, view["created_at_s"])
        is_attended = bool(self._number) and events[self._number - 1].is_attended
        desk.check(awaits_calls=is_attended)
        self._cases.check()
        if is_attended:
            self._attend()
            self._cases.attend()
        self._for_each(self._request_all, self._pieces)
        until_s = time.monotonic() + WORK_S
        self._wait(lambda piece: self._is_running(piece) and time.monotonic() < until_s, "")
        desk.check()
        if self._number < len(events):
            self._end_by(events[self._number])
        else:
            self._finish()

    def _deploy(self, phase: int) -> None:
        """Submit the code of a phase to Ray, unless the service has it already."""
        life = self._application.life
        is_new = not phase or life.events[phase - 1].kind in ("release", "rollback", "cancellation")
        if is_new and self._ledger.write_once("deployed", phase):
            self._cases.deploy(phase)

    def _for_each(self, act: Callable[[Piece], None], pieces: Iterable[Piece]) -> None:
        with ThreadPoolExecutor(CLIENTS) as clients:
            list(clients.map(lambda piece: self._reporting(piece, act), pieces))

    def _reporting(self, piece: Piece, act: Callable[[Piece], None]) -> None:
        try:
            act(piece)
        except AIPError as error:
            if not self._is_cancelled(piece):
                self._ledger.write("wrong", piece.id, "refused request", f"{error.code}: {error.message}")

    def _is_cancelled(self, piece: Piece) -> bool:
        return self._ledger.has_written("ending", piece.id)

    def _is_running(self, piece: Piece) -> bool:
        listed = self._desk.listed[piece.id]
        return any(row["state"] in ("accepted", "working") for row in listed.messages) or any(
            row["state"] == "running" for row in listed.runs
        )

    def _wait(self, is_open: Callable[[Piece], bool], failure: str, *, attends: bool = False) -> None:
        """Look until no piece is open. Report those that stay open as stuck."""
        desk, pieces, changed_s = self._desk, self._pieces, time.monotonic()
        while True:
            desk.look()
            for piece in pieces:
                for cause, text in desk.faults(piece, 0.0):
                    if cause == "dead letter":
                        desk.report(piece.id, cause, text)
            left = [piece for piece in pieces if not desk.is_given_up(piece.id) and is_open(piece)]
            if len(left) < len(pieces):
                pieces, changed_s = left, time.monotonic()
            if not pieces or time.monotonic() - changed_s > STUCK_S:
                break
            if attends:
                self._attend()
            time.sleep(LOOK_EVERY_S)
        for piece in pieces:
            books, listed = desk.books[piece.id], desk.listed[piece.id]
            states = [row.get("state") or row["kind"] for row in (*carriers(books, listed), *listed.inbox)]
            declined = books.notes["declined request"][-1:]
            desk.report(piece.id, "stuck", f"{failure}: {books.unfinished(piece)} {states} {declined}")

    # Clients

    def _request_all(self, piece: Piece) -> None:
        """Make this phase's requests of a piece, except one that the next event is to cut."""
        phases = self._application.life.phases_of(piece)
        for number, phase in enumerate(phases[: -1 if piece.cut else None]):
            if phase == self._number:
                self._request(piece, number)

    def _request(self, piece: Piece, number: int) -> None:
        platform, id, address = self._platform, piece.id, f"{SERVICE}.account/{piece.id}"
        if piece.kind in ("trigger", "schedule") or self._is_cancelled(piece):
            return
        if piece.kind in ("repeating timer", "topic", "address") and not number:
            self._open(piece)
            return
        if piece.how == "event" and number:
            ask(platform.send_event, f"go:{id}", idempotency_key=id)
            return
        if piece.kind == "call" or (piece.kind, piece.how) == ("sleep", "call"):
            self._ledger.write("called", id, number)
            self._call(piece)
            return
        arguments, key = {"job": self._application.job(piece, number)}, f"{id}.{number}"
        self._ledger.write("asking", id, number)
        if piece.kind == "timer":
            self._open(piece)
        elif piece.kind == "workflow":
            platform.run_schedule(f"{SERVICE}.{id}")
        elif piece.kind == "topic":
            ask(platform.send, f"topic/{id}", arguments, idempotency_key=key)
        elif piece.kind == "address":
            ask(platform.send, f"{address}-partner", arguments, "forward", idempotency_key=key)
        else:
            ask(platform.send, address, arguments, "work", idempotency_key=key)
        self._ledger.write("asked", id, number)

    def _open(self, piece: Piece) -> None:
        """Let the piece's agent store its address: in a timer, a subscription, or the state of a partner."""
        platform, application, address = self._platform, self._application, f"{SERVICE}.account/{piece.id}"
        now_s, timer = int(time.time()), dict[str, Any](application.rules_of(piece))
        if piece.kind == "timer":
            timer[piece.how] = application.wait_s(piece, self._number) + now_s * (piece.how == "at")
        elif piece.kind == "repeating timer":
            timer |= {"at": now_s + 2, "every": piece.every_s} if piece.every_s else {"cron": piece.cron}
        partner = f"{address}-partner" if piece.kind == "address" else ""
        arguments = {"job": application.job(piece), "timer": timer, "partner": partner}
        own: str = ask(
            platform.call,
            address,
            "open",
            arguments,
            timeout_s=CALL_TIMEOUT_S,
            idempotency_key=f"open-{piece.id}",
        )
        if piece.kind == "topic":
            ask(platform.subscribe, f"topic/{piece.id}", address if piece.how == "name" else own, "work")
        elif piece.kind == "repeating timer":
            set_s = min(
                row["accepted_at"]
                for row in all_messages(platform)
                if row["recipient"] == own and row["timer"]
            )
            late_s = max(0.0, set_s - timer.get("at", set_s))
            periods = -(-late_s // piece.every_s) if piece.every_s else 0
            self._ledger.write("times", piece.id, timer.get("at", set_s) + periods * piece.every_s)

    def _call(self, piece: Piece) -> None:
        try:
            self._platform.call(
                f"{SERVICE}.account/{piece.id}",
                "work",
                {"job": self._application.job(piece)},
                timeout_s=CALL_TIMEOUT_S,
                idempotency_key=piece.id,
            )
        except CancelledError:
            return  # The application has closed its client, so this caller learns nothing.
        except AIPError as error:
            outcome = "message" if error.details.get("message_id") else f"{error.code}: {error.message}"
            if not (outcome == "message" or PLANTED in outcome or outcome.startswith(OF_DEATH)):
                raise
        else:
            outcome = "done"
        self._ledger.write("told", piece.id, 0, outcome)
        if outcome in ("done", "message"):
            self._ledger.write("asked", piece.id, 0)

    def _attend(self) -> None:
        """Work through the inbox. Repeat each call whose client got an error, or died before the call had acted."""
        desk = self._desk

        def is_repeated(piece: Piece) -> bool:
            books, listed = desk.books[piece.id], desk.listed[piece.id]
            outcome = books.unanswered().get("0")
            is_unknown = outcome == "" and not (books.paid or carriers(books, listed))
            return (bool(outcome) or is_unknown) and not desk.is_given_up(piece.id)

        def repeat(piece: Piece) -> None:
            self._ledger.write_once("mended", piece.id)
            self._ledger.write("operator", piece.id, "repeat call", piece.id)
            self._call(piece)

        self._for_each(repeat, filter(is_repeated, self._pieces))
        desk.attend()

    # Events

    def _end_by(self, event: Event) -> None:
        """Bring the work that has a cut to that spot, and let the event happen."""
        life, ledger = self._application.life, self._ledger
        cut = [piece for piece in self._pieces if piece.cut and life.phases_of(piece)[-1] == self._number]
        clients = [
            threading.Thread(
                target=self._reporting, args=(piece, lambda cut: self._request(cut, len(cut.moments) - 1))
            )
            for piece in cut
        ]
        for client in clients:
            client.start()
        self._wait(lambda piece: piece in cut and self._is_before_cut(piece), "it has not reached its cut")
        self._cases.request()
        self._cases.check()
        if event.kind in CANCELLING:
            self._cancel(event)
        elif event.kind == "retention":
            self._cases.collect_garbage("1s")
        if event.stop != "clean":
            self._kill(event)
        is_update = self._application.host == "ray" and event.kind in ("release", "rollback")
        goes_on = self._application.host == "ray" and event.kind not in ("restart", "downtime")
        opening = threading.Timer(UPDATE_S * is_update, ledger.write_once, ("opened", self._number))
        opening.start()
        if is_update:
            self._deploy(self._number + 1)
        opening.join()
        if self._application.host == "ray" and not goes_on:
            launcher.stop(Home(self._application.folder / "home"), drain_s=DRAIN_S)
        # An embedded platform closes next, while its callers still wait.
        for client in clients if goes_on else ():
            client.join()

    def _cancel(self, event: Event) -> None:
        """Cancel the service with all pieces that have begun. The backlog could go on only after the service's end."""
        ledger, life = self._ledger, self._application.life
        begun = [
            piece.id
            for piece in self._pieces
            if piece.kind in ("trigger", "schedule") or life.phases_of(piece)[0] <= self._number
        ]
        self._cases.send_backlog()
        for id in begun:
            ledger.write_once("ending", id)
        threading.Timer(CANCEL_S, ledger.write_once, ("opened", self._number)).start()
        self._cases.cancel()
        for id in begun:
            ledger.write_once("ended", id)
        ledger.write_once("unblocked", self._number)
        if event.kind == "resubmission":
            list(self._platform.watch(ask(self._platform.submit, self._application.plan, {})))

    def _is_before_cut(self, piece: Piece) -> bool:
        """A message may wait behind an earlier one that is held, so such a piece counts as arrived."""
        books, listed = self._desk.books[piece.id], self._desk.listed[piece.id]
        is_accepted = piece.kind == "call" or [len(piece.moments) - 1] in books.notes["asked"]
        return not (is_accepted and (books.notes["cut"] or listed.inbox))

    def _kill(self, event: Event) -> None:
        if self._application.host == "ray":
            if event.stop == "kill cells":
                pids = [
                    row["pid"] for row in self._platform.processes() if row["process"].startswith("cell-")
                ]
            else:
                pids = [cost.pid for cost in process_costs(Home(self._application.folder / "home"))]
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

    # The end

    def _finish(self) -> None:
        """Let the operator bring all work to its end. The ledger must then equal the reference."""
        desk = self._desk

        def is_silent(piece: Piece) -> bool:
            books = desk.books[piece.id]
            if piece.every_s != SHORT_PERIOD_S:
                return False
            return not any(int(n) > self._began_s for n in books.paid)

        def is_behind(piece: Piece) -> bool:
            """The end of a piece would withdraw the times that still wait for their start."""
            books, listed = desk.books[piece.id], desk.listed[piece.id]
            is_continued = piece.seed % 2 and listed.rows(DROPPED)
            waiting = listed.schedule["waiting"] if listed.schedule else list(desk.faults(piece, since_s))
            return piece.kind in REPEATING and bool(carriers(books, listed) or is_continued or waiting)

        def is_unfinished(piece: Piece) -> bool:
            books, listed = desk.books[piece.id], desk.listed[piece.id]
            is_unpaid = piece.kind not in REPEATING and not books.paid
            is_listed = carriers(books, listed) or listed.inbox or listed.timers
            return bool(is_unpaid or books.unfinished(piece) or is_listed)

        self._wait(is_silent, "the timer has not paid since the last event", attends=True)
        since_s = time.time()
        desk.check()
        self._wait(is_behind, "it does not catch up", attends=True)
        desk.check()
        self._for_each(lambda piece: self._close(piece, since_s), self._pieces)
        # A call that waited for a doubt may be found abandoned only once that is resolved.
        self._wait(lambda piece: bool(desk.listed[piece.id].rows("doubt")), "its doubt stays", attends=True)
        for _ in range(2):  # One look can miss work that moves from one list to another.
            desk.check(awaits_calls=True)
            self._wait(is_unfinished, "it is unfinished", attends=True)
        desk.check(awaits_calls=True)
        self._cases.request()
        self._cases.await_timers()
        self._cases.check()
        self._cases.attend()
        self._cases.check()

    def _age(self) -> None:
        """Check a month later that retention has removed no work which waits for a decision."""
        self._cases.collect_garbage("30d")
        time.sleep(UPKEEP_S)
        self._cases.check()

    def _close(self, piece: Piece, since_s: float) -> None:
        if piece.kind == "repeating timer":
            address = f"{SERVICE}.account/{piece.id}"
            ask(self._platform.call, address, "close", {"id": piece.id}, timeout_s=CALL_TIMEOUT_S)
        elif piece.kind in REPEATING:
            ask(self._platform.pause_schedule, f"{SERVICE}.{piece.id}")
        self._ledger.write("closed", piece.id, since_s, time.time())
