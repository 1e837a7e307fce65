"""The operator of the service `shop`, who does each operation once a round, in a seeded order.

A round ends in the same state each time: the service is cancelled, and retention has removed its runs, conversations and code.
A restart would hide a leak in memory, so the later rounds leave out the operations that restart the platform. An embedded
platform gets other code only by a restart, and does not roll back a failing update.
"""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from acceptance.user import Failed, User

from aip.actors.launch.ray_head import free_port
from aip.client import connect
from aip.client.interface import Place
from aip.governance.audit.segments import entries
from aip.storage.backup_status import read_progress
from aip.storage.settings import Home

from ..load import DONE_WITHIN_S, expect_none, ledger_faults
from ..manager import Manager
from ..meter import named_processes
from ..payables import webhook_secret
from ..project import RETENTION
from .clients import COLLECTED_S, RETENTION_S, Clients, Phase, wrong_replies
from .levels import ON_DISK, REQUESTS, ROUNDS_MIN, Levels, growing, read_levels

PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "shop"},
    "transcripts": "1m",
    "untrusted": "allow",
    "on_failing_update": "rollback",
    "agents": {"till": {"use": "shop:Till"}},
    "triggers": {
        "invoices": {
            "webhook": "standard",
            "secret": "secret:INVOICES",
            "agent": "till",
            "capability": "invoice",
        }
    },
}
RAY_GRACE_S = 20  # A submission to Ray imports its code in a new process, and must end within `code_grace_s`.
LEAP_DAY = "0 3 29 2 *"  # With this schedule, only a new folder makes a backup due.
HURRIED_SHARE = 1 / 3  # This share of the operations is followed by the next without a wait for the clients.


class Life:
    def __init__(
        self, user: User, seed: int, rate: float, is_embedded: bool, say: Callable[[str], None]
    ) -> None:
        self._user, self._home, self._is_embedded, self._say = user, Home(user.home), is_embedded, say
        self._rng, self._rate, self._port = random.Random(seed), rate, free_port()
        self._plan, self._ledger = user.folder / "plans/service.yaml", user.folder / "ledger"
        self._offsite = user.folder / "offsite"
        self._running = ExitStack()
        self._phases = [Phase(None, 0.0)]
        self._version = self._newest = 1  # The version in the plan's folder, and the highest so far.
        self._faulty: set[int] = set()
        self._restarting_rounds = 0
        self._levels: list[Levels] = []
        self.done = Counter[str]()

    def live(self, rounds: int) -> None:
        """Raises `Failed` if an operation fails, or a client cannot go on."""
        self._prepare()
        self._restarting_rounds = max(1, min(rounds // 2, rounds - ROUNDS_MIN + 1))
        with self._running:
            self.restart()
            words = ("project", "key", "default", "--for", "user:ada", "--role", "admin")
            place = Place(url=self._manager.url, key=self._aip(*words).strip())
            self._clients = Clients(place, self._ledger, self._rate)
            for number in range(rounds):
                self._round(may_restart=number < self._restarting_rounds)
                self._levels.append(self._read_levels())
                with (self._user.folder / "samples.jsonl").open("a", encoding="utf-8") as file:
                    file.write(json.dumps(self._levels[-1]) + "\n")
                self._say(f"round {number + 1} has ended: {len(self._clients.replies)} requests so far")

    def _prepare(self) -> None:
        self._home.make()
        self._plan.parent.mkdir()
        self._offsite.mkdir()
        self._ledger.touch()
        self._plan.write_text(json.dumps(PLAN), encoding="utf-8")
        self._user.environment |= {"INVOICES": webhook_secret(), "SOAK_LEDGER": str(self._ledger)}
        self._write_code(self._version)
        self._write_settings()

    def _round(self, may_restart: bool) -> None:
        operations = [self.cancel, self.submit_again, self.collect, self.back_up]
        if may_restart or not self._is_embedded:
            operations += [self.deploy, self.update, self.roll_back, self.crash]
        operations += [self.restart] * may_restart + [self.update_faultily] * (not self._is_embedded)
        self._rng.shuffle(operations)
        with self._clients.working():
            for operation in operations:
                began_s = time.monotonic()
                operation()
                self.done[operation.__name__] += 1
                self._say(f"{operation.__name__.replace('_', ' ')}: {time.monotonic() - began_s:.1f} s")
                if self._rng.random() >= HURRIED_SHARE:
                    self._await_clients()
            self._await_clients()
            self._end_service()
        self._until(self._is_all_collected, "retention has not removed the service")

    # Operations

    def deploy(self) -> None:
        """Submit new code as a new service."""
        self._end_service()
        self._serve(self._next_version())

    def submit_again(self) -> None:
        self._end_service()
        self._serve(self._version)

    def update(self) -> None:
        self._have_service()
        self._serve(self._next_version())

    def roll_back(self) -> None:
        """Update to an earlier version, whose code may have been collected."""
        self._have_service()
        earlier = sorted({*range(1, self._newest + 1)} - self._faulty - {self._version})
        self._serve(self._rng.choice(earlier[-3:] or [self._version]))

    def update_faultily(self) -> None:
        """Update to a version whose calls fail, and wait until the platform has rolled it back."""
        self._have_service()
        self._await_clients()
        good, before = self._version, self._audited("run.rolled_back")
        self._faulty.add(faulty := self._next_version())
        self._serve(faulty)
        self._phases.append(Phase(good, self._phases[-1].from_s))
        self._until(lambda: self._audited("run.rolled_back") > before, "the update is not rolled back")
        self._phases[-2].until_s = time.monotonic()
        self._write_code(good)

    def cancel(self) -> None:
        self._have_service()
        self._end_service()

    def collect(self) -> None:
        self._aip("gc", "--older-than", f"{COLLECTED_S:g}s", "--yes")

    def back_up(self) -> None:
        folder = self._user.folder / f"backups-{self.done['back_up']}"
        command = ["mv", "{file}", str(self._offsite)]
        self._write_settings(
            backups={"folder": str(folder), "cron": LEAP_DAY, "command": command, "plain": True}
        )

        def has_arrived() -> bool:
            progress = read_progress(self._home)
            if progress and (problem := progress.failure or progress.damage):
                raise Failed(f"the backup has failed: {problem}")
            return bool(progress and progress.is_handed_over and Path(progress.file).parent == folder)

        self._until(has_arrived, "no backup is handed over")

    def restart(self) -> None:
        """Stop the platform and start it. An application deploys its service at each start."""
        serves = self._is_embedded or self._phases[-1].version is not None
        with self._changing(self._version if serves else None):
            self._running.close()
            self._manager = self._running.enter_context(Manager(self._user, self._port, self._is_embedded))
            self._manager.await_start(DONE_WITHIN_S)

    def crash(self) -> None:
        """Kill the service's cells, which on the embedded host means the application."""
        self._have_service()
        self._await_clients()
        if self._is_embedded:
            self._manager.stop_restarting()
            self._manager.process().kill()
            self.restart()
            return
        for pid, name in named_processes(self._home).items():
            if name.startswith("cell-"):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    # Their steps

    def _next_version(self) -> int:
        self._newest += 1
        return self._newest

    def _have_service(self) -> None:
        if self._phases[-1].version is None:
            self._serve(self._version)

    def _serve(self, version: int) -> None:
        needs_restart = self._is_embedded and version != self._version
        self._write_code(version)
        if needs_restart:
            self.restart()
            return
        update = ["--update"] * (self._phases[-1].version is not None)
        with self._changing(version):
            self._aip("submit", self._plan, "--detach", *update)

    def _end_service(self) -> None:
        if self._phases[-1].version is not None:
            with self._changing(None), connect(self._home) as platform:
                run = platform.runs()[0]["run"]
                platform.cancel(run)
                self._until(lambda: platform.run(run)["state"] == "cancelled", f"{run} is not cancelled")
                self._aip("agents", "forget", platform.run(run)["plan"], "--yes")

    @contextmanager
    def _changing(self, version: int | None) -> Iterator[None]:
        before = self._phases[-1]
        self._phases.append(Phase(version, time.monotonic(), is_faulty=version in self._faulty))
        yield
        before.until_s = time.monotonic()

    def _write_code(self, version: int) -> None:
        source = Path(__file__).with_name("shop.py").read_text(encoding="utf-8")
        values = f"VERSION, IS_FAULTY = {version}, {version in self._faulty}\n"
        self._plan.with_name("shop.py").write_text(source + values, encoding="utf-8")
        self._version = version

    def _write_settings(self, **sections: object) -> None:
        sections["retention"] = dict.fromkeys(RETENTION, RETENTION_S / 86_400)
        sections["limits"] = {"idle_pool_s": 1, "code_grace_s": 1 if self._is_embedded else RAY_GRACE_S}
        (draft := self._user.folder / "aip.yaml").write_text(json.dumps(sections), encoding="utf-8")
        draft.replace(self._home.root / "aip.yaml")

    def _aip(self, *words: object) -> str:
        return self._user.aip(*words, code=0, timeout_s=DONE_WITHIN_S).stdout

    def _audited(self, kind: str) -> int:
        return sum(entry["kind"] == kind for entry in entries(self._home.audit))

    def _until(self, condition: Callable[[], bool], otherwise: str) -> None:
        def holds() -> bool:
            expect_none(self._clients.wrong)
            return condition()

        self._user.until(holds, otherwise, DONE_WITHIN_S)

    def _await_clients(self) -> None:
        since_s = time.monotonic()
        self._until(lambda: self._clients.has_each_ended(since_s), "a client gets no answer")

    def _is_all_collected(self) -> bool:
        with connect(self._home) as platform:
            report = platform.get(platform.orchestrator.gc("user:ada", False, 0.001))
            expect_none(report.problems.values())
            return not platform.runs() and not platform.get(platform.orchestrator.declared())

    def _read_levels(self) -> Levels:
        application, counted = None, {}
        if self._is_embedded:
            application, file = self._manager.process(), self._user.folder / "census.json"
            file.unlink(missing_ok=True)
            application.send_signal(signal.SIGUSR1)
            self._until(file.exists, "the application has not counted its objects")
            counted = json.loads(file.read_bytes())
        return {**read_levels(self._home, application), **counted, REQUESTS: len(self._clients.replies)}

    # Checks

    def each_request_is_answered_rightly(self) -> str:
        expect_none([*self._clients.wrong, *wrong_replies(self._clients.replies, self._phases)])
        outcomes = Counter(
            f"{reply.key.partition('-')[0]} {reply.outcome if isinstance(reply.outcome, str) else 'answered'}"
            for reply in self._clients.replies
        )
        return f"{dict(sorted(outcomes.items()))}; repeated after {dict(self._clients.repeats)}"

    def nothing_is_paid_twice_or_lost(self) -> str:
        payments = self._clients.payments()
        expect_none(ledger_faults(payments, self._clients.effects))
        return f"{len(payments)} payments"

    def each_backup_is_made_once(self) -> str:
        count, wanted = len([*self._offsite.iterdir()]), self.done["back_up"]
        self._user.expect(count == wanted, f"{count} backups were handed over, not {wanted}")
        return f"{count} backups"

    def nothing_keeps_growing(self) -> str:
        with_restarts = self._levels[: self._restarting_rounds]
        without = self._levels[self._restarting_rounds - 1 :]
        if len(without) < ROUNDS_MIN:
            return f"not judged, since that takes {ROUNDS_MIN} rounds"
        found = [*growing(without)]
        found += growing(with_restarts, ON_DISK) if len(with_restarts) >= ROUNDS_MIN else ()
        self._user.expect(not found, "\n  ".join(("", *found)))
        return f"{len(without[-1])} levels"


CHECKS = (
    Life.each_request_is_answered_rightly,
    Life.nothing_is_paid_twice_or_lost,
    Life.each_backup_is_made_once,
    Life.nothing_keeps_growing,
)
