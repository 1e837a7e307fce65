"""Starts the shop's workers, and gives them the faults of a seed.

A seed has each of these once, in an order of its own. It repeats the faults and their pauses, but not the timing of the work.
`NAMES` has their names for `--fault`, in this order.

    the holder       is killed, frozen or cut off until another worker has taken over; a standby has another fault meanwhile
    a standby        has the third fault, for a moment
    the holder       is frozen or cut off for less than its lease
    the database     stops or crashes, and starts again; one time in five only after the lease has expired
    a new release    replaces the workers one by one; every other time, the holder stops first, and the rest go together
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import psycopg
from acceptance.user import OUTPUT_SHOWN_CHARS, Failed

from aip.actors.launch.ray_head import free_port
from aip.consensus.postgres.lease import LEASE_S

from ..payables import webhook_secret
from .network import BACK, FRONT, INSIDE, Machine
from .outside import Balancer, Bank
from .people import Address, People, Unanswered
from .postgres import Postgres

T = TypeVar("T")

WORKERS = 3
HEALED_WITHIN_S = 180.0
KINDS = ("cut", "kill", "freeze")
NAMES = ("lost-holder", "disturbed-standby", "disturbed-holder", "restart", "release")
DEATH, RESTART = "a holder's death", "the database's return"
# After SIGTERM, the server and then the agents finish their work. Only then does the holder release its lease.
SIGTERM, RELEASE = "a holder's SIGTERM", "the release of its lease"
# The soak's own record of the lease, which the server writes in the transaction of each takeover.
_HISTORY = """
CREATE TABLE terms (began_s float8, holder text);
CREATE FUNCTION note_term() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
  $$ BEGIN INSERT INTO public.terms VALUES (extract(epoch FROM clock_timestamp()), NEW.holder); RETURN NULL; END $$;
CREATE TRIGGER note_term AFTER UPDATE OF term ON aip.lease FOR EACH ROW EXECUTE FUNCTION note_term();
CREATE TABLE releases (released_s float8);
CREATE FUNCTION note_release() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
  $$ BEGIN INSERT INTO public.releases VALUES (extract(epoch FROM clock_timestamp())); RETURN NULL; END $$;
CREATE TRIGGER note_release AFTER UPDATE ON aip.lease FOR EACH ROW WHEN (NEW.expires IS NULL) EXECUTE FUNCTION note_release();
INSERT INTO terms SELECT 0, holder FROM aip.lease"""


class Worker(NamedTuple):
    machine: Machine
    address: Address


class Shop:
    """The workers, with all that surrounds them. `variables` are added to their environment."""

    def __init__(
        self,
        folder: Path,
        server: Postgres,
        bank: Bank,
        balancer: Balancer,
        people: People,
        model_url: str,
        variables: dict[str, str],
        say: Callable[[str], None],
    ) -> None:
        self.people, self.bank, self.server, self.say = people, bank, server, say
        self._folder, self._balancer, self._model_url = folder, balancer, model_url
        self.port = server.port  # New machines reach the database here.
        self._environment = {
            **{name: value for name, value in os.environ.items() if name in ("PATH", "LANG", "PYTHONPATH")},
            "AIP_DATABASE_KEY": os.urandom(32).hex(),
            "INVOICES": webhook_secret(),
            **variables,
        }
        self.release = 0
        self.workers: list[Worker] = []
        self.machines: list[Machine] = []  # All that were ever started.
        self.faults = Counter[str]()
        self.pauses_s = defaultdict[str, list[float]](
            list
        )  # The times until work has continued, by their causes.
        self._random = random.Random()

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        server = self.server
        with psycopg.connect(
            host=server.host, port=server.port, user="postgres", autocommit=True
        ) as connection:
            cursor = connection.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def url(self, application: str) -> str:
        """Return a URL whose connections the server lists under the name `application`."""
        return f"postgresql://tenant@{self.server.host}:{self.port}/postgres?application_name={application}"

    def until(self, condition: Callable[[], T | None], otherwise: str) -> T:
        until_s = time.monotonic() + HEALED_WITHIN_S
        while not (value := condition()):
            for machine, _ in self.workers:
                if (code := machine.process.poll()) is not None:
                    raise Failed(f"{machine.name} has exited with {code}\n{_last_words(machine)}")
            if time.monotonic() > until_s:
                logs = "".join(f"\n--- {machine.name}\n{_last_words(machine)}" for machine, _ in self.workers)
                raise Failed(f"{otherwise} after {HEALED_WITHIN_S:.0f} s; {self.people.wrong[:3]}{logs}")
            time.sleep(0.1)
        return value

    # Workers

    def open(self) -> None:
        self.sql("CREATE ROLE tenant LOGIN; GRANT CREATE ON DATABASE postgres TO tenant")
        self._write_release()
        self.fill()
        self.sql(_HISTORY)

    def close(self) -> None:
        for machine in self.machines:
            machine.destroy()

    def _write_release(self) -> None:
        self.release += 1
        code = self._folder / f"release-{self.release}"
        shutil.copytree(Path(__file__).with_name("shop"), code, ignore=shutil.ignore_patterns("__*"))
        for name, old, new in (
            ("plan.yaml", "MODEL_URL", self._model_url),
            ("staff.py", "RELEASE = 0", f"RELEASE = {self.release}"),
        ):
            (code / name).write_text((code / name).read_text("utf-8").replace(old, new), "utf-8")

    def machine(self, arguments: Sequence[str]) -> Machine:
        """Run Python on a new machine with the newest release."""
        number, code = len(self.machines) + 1, self._folder / f"release-{self.release}"
        place = self._folder / f"machine-{number}"
        environment = {**self._environment, "AIP_DATABASE_URL": self.url(place.name)}
        self.machines.append(Machine(number, place, code, [sys.executable, *arguments], environment))
        return self.machines[-1]

    def _begin_worker(self) -> Worker:
        port, host = free_port(), "0.0.0.0" if INSIDE in os.environ else "127.0.0.1"
        options = f"--host {host} --port {port} --log-level warning"
        machine = self.machine(["-m", "uvicorn", "web:app", *options.split()])
        self.workers.append(Worker(machine, (machine.address(), port)))
        return self.workers[-1]

    def fill(self, count: int = WORKERS) -> None:
        """Start workers until there are `count`, and give each to the balancer when it is ready."""
        began_s = time.monotonic()
        for worker in [self._begin_worker() for _ in range(count - len(self.workers))]:
            self.until(partial(self.is_ready, worker), f"{worker.machine.name} is not ready")
            self.pauses_s["a machine's start"].append(time.monotonic() - began_s)
            self.say(f"{worker.machine.name} is ready")
            self._balancer.lost.discard(worker.address)
            self._balancer.backends.add(worker.address)
            is_wanted = partial(self.workers.__contains__, worker)
            self.people.begin(partial(self.people.probe, worker.address, is_wanted), "the probe")

    def is_ready(self, worker: Worker) -> bool:
        with suppress(Unanswered):
            return bool(self.people.ask("health", worker.address) == "ok")
        return False

    def _remove(self, worker: Worker) -> None:
        self.workers.remove(worker)
        self._balancer.backends.discard(worker.address)

    def kill(self, worker: Worker, *, is_silent: bool = False) -> None:
        """Kill a worker with its disk. If that `is_silent`, as in a power cut, no connection learns of it."""
        self._remove(worker)
        if is_silent:
            worker.machine.cut(BACK)
        worker.machine.destroy()
        self._balancer.lost.add(worker.address)

    def stop(self, *workers: Worker) -> None:
        for worker in workers:
            self._remove(worker)
            worker.machine.signal(signal.SIGTERM)
        for machine, _ in workers:
            self.await_exit(machine)
            machine.destroy()
            self.say(f"{machine.name} has stopped")

    def await_exit(self, machine: Machine) -> None:
        self.until(lambda: machine.process.poll() is not None, f"{machine.name} has not ended")

    def await_service(self) -> Worker:
        """Wait until each worker gets an answer from the newest release, and return the holder."""

        def holder_for(worker: Worker) -> Worker | None:
            if (count := self.people.count(worker.address)) is None or count.release != self.release:
                return None
            return next((worker for worker in self.workers if worker.machine.holder == count.holder), None)

        return [
            self.until(partial(holder_for, worker), f"{worker.machine.name} does not serve")
            for worker in self.workers
        ][-1]

    def await_work(self, cause: str, since_s: float, but_not_by: str = "") -> None:
        def continued_s() -> float | None:
            counts = self.people.counts[-1_000:]
            times = (
                count.answered_s
                for count in counts
                if count.answered_s > since_s and count.holder != but_not_by
            )
            return min(times, default=None)

        self.pauses_s[cause].append(
            self.until(continued_s, f"work has not continued after {cause}") - since_s
        )
        self.say(f"work has continued {self.pauses_s[cause][-1]:.1f} s after {cause}")

    # Faults

    def run_seed(
        self, seed: int, only: Sequence[str], others: Mapping[str, Callable[[Worker], None]]
    ) -> None:
        """Give the faults of a seed, or `only` these in their order. `others` has the faults that are not in `NAMES`."""
        self._random.seed(seed)
        first, second, third = (KINDS[(seed + step) % len(KINDS)] for step in range(len(KINDS)))
        steps: list[Callable[[Worker], None]] = [
            partial(self._lose_holder, first, second),
            partial(self._disturb, third, "a standby"),
            partial(self._disturb, self._random.choice(["cut", "freeze"]), "the holder"),
            partial(self._restart_database, seed % 5 == 4),
            partial(self._roll_out, seed % 2 == 0),
        ]
        named = {**dict(zip(NAMES, steps, strict=True)), **others}
        self._random.shuffle(steps)
        for step in [named[name] for name in only] or steps:
            holder = self.await_service()
            self.people.resolve_doubts()
            time.sleep(self._random.uniform(0.0, 1.0))
            if self._random.random() < 0.5:  # The fault comes between a payment and its confirmation.
                self.bank.is_paying.clear()
                self.bank.is_paying.wait(3.0)
            step(holder)
            self.fill()
        self.await_service()

    def note(self, fault: str, worker: Worker | None = None) -> None:
        self.faults[fault] += 1
        self.say(f"{fault} ({worker.machine.name})" if worker else fault)

    def _strike(self, kind: str, role: str, worker: Worker) -> None:
        machine, variant, has_links = worker.machine, self._random.randrange(4), INSIDE in os.environ
        if kind == "kill":
            self.note(f"{role} is killed", worker)
            self.kill(worker, is_silent=has_links and variant < 2)
        elif kind == "freeze" or not has_links:
            self.note(f"{role} is frozen", worker)
            machine.signal(signal.SIGSTOP)
        else:
            lost = ("the database", "the database's answers", "the database", "everything")[variant]
            self.note(f"{role} is cut off from {lost}", worker)
            machine.cut(BACK, sent=variant != 1)
            if variant == 3:
                machine.cut(FRONT)

    def _standby(self, holder: Worker) -> Worker:
        return self._random.choice([worker for worker in self.workers if worker != holder])

    def _lose_holder(self, kind: str, standby_kind: str, holder: Worker) -> None:
        standby, began_s = self._standby(holder), time.time()
        self._strike(kind, "the holder", holder)
        self._strike(standby_kind, "a standby", standby)
        self.await_work(DEATH, began_s, holder.machine.holder)
        for worker in (worker for worker in (holder, standby) if worker in self.workers):
            # These requests find a worker that has not heard of the takeover.
            for _ in range(3):
                self.people.begin(partial(self.people.count, worker.address), "the probe")
            time.sleep(0.5)
            worker.machine.heal()

    def _disturb(self, kind: str, role: str, holder: Worker) -> None:
        worker = holder if role == "the holder" else self._standby(holder)
        self._strike(kind, f"for a moment, {role}" if kind != "kill" else role, worker)
        if worker in self.workers:
            time.sleep(self._random.uniform(0.5, LEASE_S / 4))
            worker.machine.heal()

    def _restart_database(self, outlasts_lease: bool, _: Worker) -> None:
        crashes = self._random.random() < 0.6
        self.note(
            f"the database {'crashes' if crashes else 'stops'}{' for longer than the lease' * outlasts_lease}"
        )
        self.server.stop(crashes=crashes)
        time.sleep(LEASE_S * outlasts_lease + self._random.uniform(0.0, 1.0))
        self.server.start()
        self.await_work(RESTART, time.time())

    def _roll_out(self, stops_holder_first: bool, holder: Worker) -> None:
        if stops_holder_first:
            self.note("the holder is stopped", holder)
            began_s = time.time()
            self.stop(holder)
            self.await_work(SIGTERM, began_s, holder.machine.holder)
            [(released_s,)] = self.sql("SELECT coalesce(max(released_s), 0) FROM releases")
            if released_s < began_s:
                self.people.wrong.append(f"{holder.machine.name} has stopped without releasing its lease")
            else:
                self.await_work(RELEASE, released_s, holder.machine.holder)
        self.note("a new release arrives")
        self._write_release()
        older = self._random.sample(self.workers, len(self.workers))
        for batch in [older] if stops_holder_first else [[worker] for worker in older]:
            self.fill(WORKERS + len(batch))
            self.stop(*batch)

    def lose_all(self) -> None:
        self.note("all workers are killed")
        for worker in [*self.workers]:
            self.kill(worker)
        self.fill()
        self.await_service()


def _last_words(machine: Machine) -> str:
    return machine.log.read_text(encoding="utf-8")[-OUTPUT_SHOWN_CHARS:]
