"""Makes the requests of the cases, deploys and cancels their service, and checks their invariant on the public lists."""

from __future__ import annotations

import random
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from aip.client import Platform
from aip.errors import AIPError, NotFound, UsageError

from ..outside import Ledger
from .accounts import DEAD_LETTERS, OPEN_MESSAGES, RUN_ENDS, Row
from .application import Application
from .case_accounts import CUT_OFF, IN_LINE, Carrier, History, faults_of_lists, read_into, ref_of
from .cases import Case, Revision
from .desk import CALL_TIMEOUT_S, CLIENTS, LOOK_EVERY_S, all_messages, ask
from .generate import SERVICE

Command = Callable[..., tuple[int, str]]
"""Runs `aip` with the given words, and returns its exit code and its output."""

# A fault counts once no fault has ended for so long. Only a wrong platform makes the check wait.
PATIENCE_S = {"embedded": 20.0, "database": 30.0, "ray": 90.0}
END_S_MAX = 180.0
# A timer is set for so long after the next event's downtime, so that it is due in the next phase.
TIMER_S = {"embedded": 4, "database": 6, "ray": 20}
BAD_ROWS = 6
_CASE = re.compile(r"s\d+c\d+")
_OCCURRENCE = re.compile(r"(s\d+c\d+)-(\w+)")
_SUCCESSOR = re.compile(r"`aip (effects [^`]* --successor [^`]*)`")


def histories_of(application: Application, ledger: Ledger) -> dict[str, History]:
    histories = {id: History(case) for id, case in application.cases.items()}
    read_into(histories, ledger.lines())
    return histories


def note_release(
    ledger: Ledger, kind: str, revisions: Mapping[str, Revision], checked_s: float = 0.0
) -> None:
    for id, revision in revisions.items():
        ledger.write(kind, id, revision, checked_s)


class CaseDesk:
    """`_carriers` and `_inbox` hold the latest look, and `_books` the latest answer of each case's keeper."""

    def __init__(
        self, platform: Platform, application: Application, ledger: Ledger, phase: int, command: Command
    ) -> None:
        self._platform, self._application, self._ledger = platform, application, ledger
        self._phase, self._command = phase, command
        self._histories = histories_of(application, ledger)
        self._lines_read = len(ledger.lines())
        self._carriers: dict[str, dict[str, list[Carrier]]] = {}
        self._inbox: list[Row] = []
        self._books: dict[str, dict[str, int]] = {}

    def _read(self) -> None:
        lines = self._ledger.lines()
        read_into(self._histories, lines[self._lines_read :])
        self._lines_read = len(lines)

    def _report(self, id: str, cause: str, text: str) -> None:
        if cause not in (reported := self._histories[id].reported):
            reported.add(cause)
            self._ledger.write("wrong", id, cause, f"after event {self._phase}: {text[:500]}")

    def _report_all(self, cause: str, text: str) -> None:
        for id in self._histories:
            self._report(id, cause, text)

    def _for_each(self, act: Callable[[History], None], histories: Iterable[History]) -> None:
        def reporting(history: History) -> None:
            try:
                act(history)
            except AIPError as error:
                self._report(history.case.id, "refused request", f"{error.code}: {error.message}")

        with ThreadPoolExecutor(CLIENTS) as clients:
            list(clients.map(reporting, histories))
        self._read()

    # The check

    def _look(self) -> None:
        carriers = defaultdict[str, dict[str, list[Carrier]]](lambda: defaultdict(list))
        self._inbox = [*ask(self._platform.approvals, all=True, failed=True)]
        for row in all_messages(self._platform):
            found = _OCCURRENCE.search(row["recipient"])
            if found and row["state"] in (*OPEN_MESSAGES, *DEAD_LETTERS) and not row.get("clean_up_of"):
                kind = next(filter(None, (_listed_as(entry, row, found[1]) for entry in self._inbox)), "")
                is_open = row["state"] in OPEN_MESSAGES
                carriers[found[1]][found[2]].append(Carrier(row["message"], row["state"], kind, is_open))
        for run in ask(self._platform.runs):
            if (history := self._histories.get(run["plan"])) and run["state"] not in (
                "succeeded",
                "cancelled",
            ):
                kind = next((_kind_of(entry) for entry in self._inbox if entry["run"] == run["run"]), "")
                carrier = Carrier(run["run"], run["state"], kind, run["state"] not in RUN_ENDS)
                for n in history.occurrences:
                    # A run that waits for its second payment has finished its first.
                    if n.isdigit() and not (history.case.kind == "run" and n == "0" and n in history.paid):
                        carriers[run["plan"]][n].append(carrier)
        self._carriers = carriers
        self._read()

    def _read_books(self, history: History) -> None:
        id = history.case.id
        books = ask(self._platform.call, f"{SERVICE}.keeper/{id}", "books", timeout_s=CALL_TIMEOUT_S)
        self._books[id] = {ref.split(".")[1]: usd for ref, usd in books.items()}

    def check(self) -> None:
        """Look until each case has been accounted for once, and report the others."""
        suspects, changed_s, count = list(self._histories.values()), time.monotonic(), 0
        while suspects:
            now_s = time.time()
            self._look()
            self._for_each(
                self._read_books,
                [suspect for suspect in suspects if self._books.get(suspect.case.id) != suspect.paid],
            )
            faults = [
                (id, cause, text)
                for history in suspects
                for id in [history.case.id]
                for cause, text in faults_of_lists(
                    history, self._carriers[id], self._books.get(id, {}), now_s
                )
                if cause not in history.reported
            ]
            if len(faults) < count:
                changed_s = time.monotonic()
            if time.monotonic() - changed_s > PATIENCE_S[self._application.host]:
                for fault in faults:
                    self._report(*fault)
                break
            count = len(faults)
            if suspects := [self._histories[id] for id in dict.fromkeys(id for id, _, _ in faults)]:
                time.sleep(2 * LOOK_EVERY_S)
        for id, history in self._histories.items():
            for cause, text in history.final:
                self._report(id, cause, text)

    # Clients

    def request(self) -> None:
        """Make this phase's requests of each case."""
        self._for_each(self._request, self._histories.values())

    def _request(self, history: History) -> None:
        case, phase, events = history.case, self._phase, self._application.life.events
        rng, n, is_last = random.Random(f"requests {case.seed} {phase}"), str(phase), phase == len(events)
        self._wake(history)
        if case.kind == "run":
            if "0" not in history.occurrences and not is_last and rng.random() < 0.7:
                self._note(case, "0")
                self._note(case, "1", None, fails=case.is_spoiled)
                self._platform.run_schedule(f"{SERVICE}.{case.id}")
            return
        if phase and rng.random() < 0.25:
            return
        paid = [n for n in history.paid if n.isdigit()]
        again, capability = rng.sample(paid, min(1, len(paid))), f"handle_{case.id}"
        match case.kind:
            case "invoice":
                for number in (n, *again):
                    self._send(history, number, "teller", capability)
            case "standing":
                self._note(case, n)
                plan = self._application.plan.with_name(f"{case.id}.yaml")
                refs = [ref_of(case, number) for number in (*again, n)]
                ask(self._platform.submit, plan, {"refs": refs}, idempotency_key=refs[-1])
            case "reminder":
                down_s = events[phase].down_s * self._application.moves_clock if not is_last else 0
                at_s = int(time.time()) + down_s + (1 if is_last else TIMER_S[self._application.host])
                self._note(case, n, at_s)
                message = {history.deployed.parameter: ref_of(case, n)}
                ask(
                    self._platform.call,
                    f"{SERVICE}.teller/{case.id}-{n}",
                    "set_timer",
                    {"capability": capability, "message": message, "at_s": at_s},
                    timeout_s=CALL_TIMEOUT_S,
                    idempotency_key=ref_of(case, n),
                )
            case "order" if not is_last:
                self._send(history, n, "teller", capability, due_s=None)
            case "allowance":
                for number in (n, f"{n}b"):
                    self._send(history, number, "teller", capability)
            case "rows":
                self._send(history, n, "intake", "take", {"is_bad": False})
                if phase and events[phase - 1].kind == "release":
                    for row in range(BAD_ROWS):
                        self._send(history, f"{n}bad{row}", "intake", "take", {"is_bad": True})

    def _note(self, case: Case, n: str, due_s: float | None = 0.0, *, fails: bool = False) -> None:
        self._ledger.write("requested", case.id, n, due_s, fails)

    def _send(
        self,
        history: History,
        n: str,
        agent: str,
        capability: str,
        more: Mapping[str, bool] | None = None,
        due_s: float | None = 0.0,
    ) -> None:
        case, parameter = history.case, history.deployed.parameter if agent == "teller" else "ref"
        self._note(case, n, due_s, fails=bool(more and more["is_bad"]))
        message, key = {parameter: ref_of(case, n), **(more or {})}, f"{ref_of(case, n)}-{self._phase}"
        ask(self._platform.send, f"{SERVICE}.{agent}/{case.id}-{n}", message, capability, idempotency_key=key)

    def _wake(self, history: History) -> None:
        """Send the events for which earlier work has waited long enough. Cancelled work gets its event too."""
        case, is_last = history.case, self._phase == len(self._application.life.events)
        for n, occurrence in history.occurrences.items():
            if occurrence.due_s != float("inf") or not (is_last or int(n) + case.pause <= self._phase):
                continue
            if case.kind == "order" and case.is_spoiled:
                for row in self._carriers[case.id][n]:
                    if row.is_open:
                        ask(self._platform.cancel_message, row.id)
                        self._ledger.write("withdrawn", case.id, [n])
                        self._ledger.write("operator", case.id, "cancel message", row.id)
            self._ledger.write("due", case.id, n)
            ask(self._platform.send_event, f"go:{ref_of(case, n)}", idempotency_key=ref_of(case, n))

    def await_timers(self) -> None:
        due = [
            occurrence.due_s
            for history in self._histories.values()
            for occurrence in history.occurrences.values()
        ]
        time.sleep(max([0.0, *(due_s - time.time() for due_s in due if due_s != float("inf"))]))

    # The operator

    def attend(self) -> None:
        """Resolve each effect that was cut off, and run the command with which a row declares a renamed effect's successor.

        The operator retries nothing, since held work must go on by itself.
        """
        for row in self._inbox:
            found = _CASE.search(f"{row['capability']} {row['question']}")
            if not found or row["kind"] in ("failed", "stalled"):
                continue
            history = self._histories[found[0]]
            if _kind_of(row) == CUT_OFF:
                usd = history.paid.get(row["capability"].split(".")[1])
                with suppress(NotFound, UsageError):  # A cancellation may have closed the doubt.
                    ask(self._platform.resolve_effect, row["id"], usd is not None, usd)
                    self._ledger.write("operator", found[0], "resolve", row["id"])
            elif (named := _SUCCESSOR.search(row["question"])) and not history.has_successor:
                status, output = self._command(*named[1].split())
                if status:
                    self._report(found[0], "refused request", f"aip {named[1]}: {output}")
                self._ledger.write("succeeded", found[0])
                self._ledger.write("operator", found[0], "declare successor", row["id"])
                self._read()

    def collect_garbage(self, age: str) -> None:
        status, output = self._command("gc", "--older-than", age, "--yes")
        if status:
            self._report_all("refused request", f"aip gc: {output}")

    def deploy(self, phase: int) -> None:
        """Submit a phase's code to Ray. If the check refuses it, take back the edits that it names, and then all that it may."""
        application, histories = self._application, self._histories
        revisions = application.revisions_in(phase)
        while True:
            application.write(application.life.version_in(phase), revisions)
            note_release(self._ledger, "releasing", revisions)
            try:
                run = ask(self._platform.submit, application.plan, {}, update=True)
                break
            except AIPError as error:
                text = f"{error.code}: {error.message} {error.hint}"
                if not phase:
                    raise
                deployed = {id: history.deployed for id, history in histories.items()}
                harmless = {id: deployed[id].towards(wanted) for id, wanted in revisions.items()}
                if harmless == revisions:
                    self._report_all("refused release", text)
                    application.write(application.life.version_in(phase), deployed)
                    note_release(self._ledger, "released", deployed)
                    return
                named = {id: harmless[id] for id in _CASE.findall(text) if harmless[id] != revisions[id]}
                for id in named or [id for id in harmless if harmless[id] != revisions[id]]:
                    self._ledger.write("operator", id, "take back edit", text[:300])
                revisions = revisions | named if named else harmless
        list(self._platform.watch(run))
        note_release(self._ledger, "released", revisions, time.time())
        self._read()

    def send_backlog(self) -> None:
        """Send messages that cannot pay until this phase is noted as `unblocked`."""
        platform, histories = self._platform, self._histories
        backlog = [
            (history.case, f"q{self._phase}n{number}")
            for history in histories.values()
            for number in range(history.case.backlog)
        ]
        for case, n in backlog:
            self._note(case, n)
        for sent in platform.send_all(
            {
                "target": f"{SERVICE}.payer/{case.id}-{n}",
                "message": {"ref": ref_of(case, n), "phase": self._phase},
            }
            for case, n in backlog
        ):
            if isinstance(sent, AIPError):
                raise sent

    def cancel(self) -> None:
        """Cancel the service and the runs of the cases, and return when they have ended."""
        platform, histories = self._platform, self._histories
        runs = {
            run["plan"]: run["run"]
            for run in ask(platform.runs)
            if run["state"] not in RUN_ENDS and run["plan"] in (SERVICE, *histories)
        }
        for plan in sorted(runs, key=lambda plan: plan == SERVICE):
            platform.cancel(runs[plan])
        self._look()
        for id in histories:
            rows = [row for rows in self._carriers[id].values() for row in rows if row.state in IN_LINE]
            if rows:
                self._report(id, "not withdrawn", f"{len(rows)} wait when `cancel` has returned: {rows[0]}")
        until_s = time.monotonic() + END_S_MAX
        while left := [run for run in runs.values() if ask(platform.run, run)["state"] not in RUN_ENDS]:
            if time.monotonic() > until_s:
                self._report_all("stuck", f"the cancellation of {left} does not end")
                break
            time.sleep(LOOK_EVERY_S)
        for id, history in histories.items():
            # A bad row or a run that has failed before is no work of this cancellation, so it stays listed.
            is_of_run = history.case.kind in ("run", "standing")
            cancelled = [
                n
                for n, occurrence in history.occurrences.items()
                if n not in self._books.get(id, ())
                and (id in runs if is_of_run and n.isdigit() else not occurrence.fails)
            ]
            self._ledger.write("withdrawn", id, cancelled)
        self._read()


def _kind_of(entry: Row) -> str:
    return CUT_OFF if entry["kind"] == "doubt" and entry["capability"].startswith("pay-") else entry["kind"]


def _listed_as(entry: Row, message: Row, case: str) -> str:
    """Return the kind of a row of the inbox if it lists a message, or else "".

    A group names only its latest messages, and one row may stand for all work that an edit holds.
    """
    if group := entry.get("failure"):
        is_cut = group["count"] > len(group["messages"])
        is_alike = (group["kind"] == "failed") == (message["state"] in DEAD_LETTERS)
        is_of_agent = group["agent"].rpartition(".")[2] in message["recipient"]
        is_listed = message["message"] in group["messages"] or (is_cut and is_alike and is_of_agent)
    else:
        stands_for_case = (
            _kind_of(entry) != CUT_OFF and message["state"] == "held" and case in entry["question"]
        )
        is_listed = entry["message"] == message["message"] or stands_for_case
    return _kind_of(entry) if is_listed else ""
