"""Makes the database fail in part, and checks what the workers say and do meanwhile.

Four faults stop all work. The server, its disk and the pooler are real, and no error is staged.

    full-tablespace   AIP's tables lie on a tmpfs, which another file fills
    stalled-commits   the server waits for a synchronous standby that is absent
    outage:SECONDS    the server crashes, and stays away for at least this long
    full-pool         the workers move behind a PgBouncer, whose connections are then taken by open transactions

Each begins while payments wait for the bank's confirmation. Every worker must name the cause within `NAMED_WITHIN_S`, and from
then on commands name it too, and requests fail with it. Afterwards work goes on by itself. If the holder is still the same, no
effect that had returned is in doubt.

Two faults may stop nothing.

    publication       all tables are published for logical replication, also during a takeover
    snapshot          a transaction keeps its snapshot, as `pg_dump` does; afterwards no table stays dearer to use

During each fault, no machine has more connections to the server than the manual says.
"""

from __future__ import annotations

import errno
import json
import os
import re
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any

import psycopg
from acceptance.main import run_check

from ..load import expect_none
from .faults import NAMES, WORKERS, Shop, Worker
from .network import INSIDE, Machine
from .people import CUSTOMERS, Unanswered
from .postgres import NO_POOLER, find_pgbouncer, pooling, small_disk

PARTIAL = ("full-tablespace", "stalled-commits", "outage:120", "publication", "snapshot", "full-pool")
NO_DISK = "needs a tmpfs of its own, and only root on Linux can mount one in a namespace"

NAMED_WITHIN_S = 30.0
REFUSED_AFTER_S = (
    15.0  # An earlier request may reach a holder that still runs, and then has an unknown outcome.
)
# While the server answers but commits nothing, a request fails well before the shop's own limit of 30 s.
REFUSED_WITHIN_S = 20.0
# While the server gives no answer, a request waits as in a takeover, for 60 s at most.
GIVEN_UP_WITHIN_S = 70.0
COMMAND_WITHIN_S = 100.0  # `aip doctor` imports Ray and tries a sandbox, which is slow on a busy computer.
CONNECTIONS_OF_HOLDER, CONNECTIONS_OF_OTHERS = 3, 2  # These are from docs/reference/limits.md.
CONNECTIONS_OF_COMMAND = 1 + CONNECTIONS_OF_OTHERS  # A command on a new machine starts a follower.
COUNT_EVERY_S = 0.5
# The server lists a closed connection until its process has ended, so only an excess in this many samples in a row counts.
SAMPLES_IN_A_ROW = 5
PAYMENTS_GATHER_S = 2.5  # The shop waits 5 s for the bank.
DISK_MIB, POOL_SIZE = 256, 5
PUBLISHED_S = 35.0  # The holder tidies its tables every 30 s.
SNAPSHOT_S = 90.0
PAUSE_S_MAX = 10.0  # A longer time without an answer is a stop.
MEASURED_S = 10.0
VACUUMED_WITHIN_S = 150.0  # Autovacuum looks at a database once a minute.

# The manual allows a machine one more for a commit that waits for a standby.
_CONNECTIONS = """
SELECT application_name, count(*) - (count(*) FILTER (WHERE wait_event = 'SyncRep') > 0)::int
FROM pg_stat_activity WHERE usename = 'tenant' GROUP BY 1"""
_BUFFERS = """
SELECT io.relname, heap_blks_read + heap_blks_hit + coalesce(idx_blks_read + idx_blks_hit, 0),
  seq_scan + coalesce(idx_scan, 0) + n_tup_ins
FROM pg_statio_user_tables AS io JOIN pg_stat_user_tables USING (relid) WHERE io.schemaname = 'aip'"""
_PUBLISHED = """
SELECT count(*) FROM pg_logical_slot_get_binary_changes(
  'subscriber', NULL, NULL, 'proto_version', '1', 'publication_names', 'everything')"""
_IS_AWAY = r"Connection refused|server closed the connection|terminating connection"
# A server that makes a statement wait gives no error, so AIP can only say that it waits.
_WAITS = r"standby|lock timeout|no answer|not answer|timeout expired|query_wait_timeout|max_client_conn"


def fault_names(given: Iterable[str]) -> list[str]:
    """Return the faults that `--fault` has named. Raises `ValueError`."""
    names = [name for text in given for name in (PARTIAL if text == "partial" else [text])]
    for name in names:
        if name not in (*NAMES, *PARTIAL) and not re.fullmatch(r"outage:[0-9]+", name):
            known = ", ".join((*NAMES, *PARTIAL)).replace(":120", ":SECONDS")
            raise ValueError(f"{name!r} is no fault of --machines: write {known} or partial")
    return names


def lasting_excess(samples: Sequence[Mapping[str, int]]) -> dict[str, int]:
    """Return the highest excess that each name has kept for `SAMPLES_IN_A_ROW` samples."""
    highest, window = Counter[str](), deque[Counter[str]](maxlen=SAMPLES_IN_A_ROW)
    for sample in samples:
        window.append(Counter(sample))
        if len(window) == SAMPLES_IN_A_ROW:
            highest |= Counter({name: min(earlier[name] for earlier in window) for name in sample})
    return dict(highest)


def dearer_tables(before: Mapping[str, float], after: Mapping[str, float]) -> Iterator[str]:
    """Yield the tables whose use takes clearly more buffers. A table that has grown may need an index, or a deeper one."""
    for table, buffers in after.items():
        if buffers > 2 * before.get(table, 0.0) + 8:
            yield f"a use of {table} takes {buffers:.0f} buffers, and took {before.get(table, 0.0):.0f}"


def stated_problem(command: str, code: int, output: str) -> str:
    """Return what `aip status` or `aip doctor` says is wrong with the database. A command that cannot connect only fails."""
    if found := re.search(r"^[{\[]", output, re.MULTILINE):
        report, _ = json.JSONDecoder().raw_decode(output, found.start())
        if isinstance(report, list):
            return " ".join(
                row["text"] for row in report if (row["check"], row["status"]) == ("database", "fail")
            )
        if "database" in report:
            return str(report["database"].get("problem") or "")
    return output if code and command == "status" else ""


class PartialFailures:
    """Prepares the server for the faults among `names`, before the shop opens. `stack` gets what must end with the soak."""

    def __init__(self, shop: Shop, names: Sequence[str], stack: ExitStack) -> None:
        self._shop, self._fault = shop, ""
        self.passed: dict[str, bool] = {}
        self.skipped: dict[str, str] = {}  # The reasons, by the faults' names.
        steps: dict[str, Callable[[Worker], None]] = {
            "full-tablespace": partial(
                self._stop_work, self._full_tablespace, "No space left on device", REFUSED_WITHIN_S
            ),
            "stalled-commits": partial(self._stop_work, self._absent_standby, _WAITS, REFUSED_WITHIN_S),
            "publication": self._publish,
            "snapshot": self._keep_snapshot,
            "full-pool": self._exhaust_pool,
        }
        for name in (name for name in names if name.startswith("outage:")):
            away = partial(self._outage, int(name.partition(":")[2]))
            steps[name] = partial(self._stop_work, away, _IS_AWAY, GIVEN_UP_WITHIN_S)
        self.steps = {name: partial(self._give, name, step) for name, step in steps.items()}
        if "full-pool" in names and find_pgbouncer() is None:
            self.skipped["full-pool"] = NO_POOLER
        if "publication" in names:
            self._set("wal_level", "logical")
            shop.server.restart()
        if "full-tablespace" in names and INSIDE not in os.environ:
            self.skipped["full-tablespace"] = NO_DISK
        elif "full-tablespace" in names:
            self._disk = stack.enter_context(small_disk(DISK_MIB))
            stack.callback(shop.server.stop)
            shop.sql(f"CREATE TABLESPACE small LOCATION '{self._disk}'")
            shop.sql("GRANT CREATE ON TABLESPACE small TO PUBLIC")
            self._set("default_tablespace", "small")

    def _set(self, setting: str, value: str) -> None:
        self._shop.sql(f"ALTER SYSTEM SET {setting} = '{value}'")
        self._shop.sql("SELECT pg_reload_conf()")

    def _check(self, claim: str, faults: Iterable[str], note: str = "") -> bool:
        name = f"{self._fault}: {claim}"
        has_passed = run_check(name, lambda found: expect_none(found) or note, faults)  # type: ignore[func-returns-value]
        self.passed[name] = self.passed.get(name, True) and has_passed
        return has_passed

    def _give(self, name: str, step: Callable[[Worker], None], holder: Worker) -> None:
        if name in self.skipped:
            return self._shop.say(f"skipped {name}, which {self.skipped[name]}")
        self._fault = name
        self._shop.note(name, holder)
        with self._counting_connections():
            return step(holder)

    # Connections

    @contextmanager
    def _counting_connections(self) -> Iterator[None]:
        shop, samples, has_ended = self._shop, list[dict[str, int]](), threading.Event()
        most = Counter[str]()

        def count() -> None:
            while not has_ended.wait(COUNT_EVERY_S):
                with suppress(psycopg.OperationalError):
                    counts = dict(shop.sql(_CONNECTIONS))
                    # A pooler's connection keeps the name of its last client, and the pool is its limit.
                    if shop.port == shop.server.port:
                        [(holder,)] = shop.sql("SELECT holder FROM terms ORDER BY began_s DESC LIMIT 1")
                        allowed = {
                            machine.name: CONNECTIONS_OF_HOLDER
                            if machine.holder == holder
                            else CONNECTIONS_OF_OTHERS
                            for machine in shop.machines
                        }
                        samples.append(
                            {
                                name: n - allowed.get(name, CONNECTIONS_OF_COMMAND)
                                for name, n in counts.items()
                            }
                        )
                        most["workers"] = max(most["workers"], sum(counts.get(name, 0) for name in allowed))

        counter = shop.people.begin(count, "the count of connections")
        try:
            yield
        finally:
            has_ended.set()
            counter.join()
        self._check(
            "no machine has more connections than the manual says",
            (f"{name} had {excess} too many" for name, excess in lasting_excess(samples).items()),
            f"at most {most['workers']} of all workers",
        )

    # Faults that stop work

    @contextmanager
    def _full_tablespace(self) -> Iterator[None]:
        shop, ballast = self._shop, self._disk / "ballast"
        # A vacuum would make room for a moment, and so end the fault before it is named.
        self._set("autovacuum", "off")
        self._set("log_line_prefix", "%m [%p] %e ")
        lines = len(shop.server.log)
        try:
            try:
                with ballast.open("wb", buffering=0) as file:
                    while True:
                        file.write(bytes(2**20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
            shop.bank.confirms.set()  # The tables' free room is used up only if work goes on.
            shop.until(
                lambda: any(b" 53100 ERROR" in line for line in shop.server.log[lines:]),
                "the server has refused no write",
            )
            shop.say(f"the server reports SQLSTATE 53100, since a tmpfs of {DISK_MIB} MiB is full")
            yield
        finally:
            ballast.unlink()
            self._set("autovacuum", "on")

    @contextmanager
    def _absent_standby(self) -> Iterator[None]:
        self._set("synchronous_standby_names", "absent")
        try:
            yield
        finally:
            self._set("synchronous_standby_names", "")

    @contextmanager
    def _outage(self, away_s: int) -> Iterator[None]:
        self._shop.server.stop(crashes=True)
        back_s = time.monotonic() + away_s
        try:
            yield
            time.sleep(max(0.0, back_s - time.monotonic()))
        finally:
            self._shop.server.start()

    @contextmanager
    def _open_transactions(self) -> Iterator[None]:
        with ExitStack() as stack:
            for _ in range(POOL_SIZE):
                stack.enter_context(psycopg.connect(self._shop.url("application"))).execute("SELECT 1")
            yield

    def _exhaust_pool(self, _: Worker) -> None:
        shop = self._shop

        def move(port: int) -> Worker:
            shop.stop(*shop.workers)
            shop.port = port
            shop.fill()
            return shop.await_service()

        with pooling(str(find_pgbouncer()), shop.server, POOL_SIZE) as port:
            self._stop_work(self._open_transactions, _WAITS, GIVEN_UP_WITHIN_S, move(port))
            shop.stop(*shop.workers)
        shop.port = shop.server.port

    def _stop_work(
        self,
        fault: Callable[[], AbstractContextManager[None]],
        cause: str,
        refused_within_s: float,
        holder: Worker,
    ) -> None:
        """Give a fault, and check each worker while it lasts. `cause` is a pattern for the words that name it."""
        shop, bank = self._shop, self._shop.bank
        logs = {worker: _Log(worker.machine) for worker in shop.workers}
        with ThreadPoolExecutor(40) as threads, ExitStack() as lasting:
            lasting.callback(bank.confirms.set)
            bank.confirms.clear()
            bank.is_paying.clear()
            shop.until(bank.is_paying.is_set, "nothing is paid")
            time.sleep(PAYMENTS_GATHER_S)
            lasting.enter_context(fault())
            began_s = time.time()
            bank.confirms.set()
            early = self._requests(threads)
            self._check_naming(logs, cause, began_s)
            time.sleep(max(0.0, began_s + REFUSED_AFTER_S - time.time()))
            late, late_until_s = self._requests(threads), time.time() + refused_within_s
            ages = {
                one.machine.name: threads.submit(shop.people.ask, "uncommitted_s", one.address)
                for one in logs
            }
            commands = threads.submit(self._check_commands, threads, cause, holder)
            wait(late.values(), late_until_s - time.time())
            self._check(
                f"further requests fail with the cause within {refused_within_s:.0f} s",
                _wrong_refusals(late, cause),
            )
            wait([*early.values(), *ages.values()], late_until_s - time.time())
            self._check(
                "no request from its beginning hangs",
                [f"{name} has no answer" for name, answer in early.items() if not answer.done()],
            )
            self._check(
                "each worker's metric has the age",
                (
                    f"{name} gives {(age.done() and (age.exception() or age.result())) or 'none'}"
                    for name, age in ages.items()
                    if not _has_result(age)
                ),
            )
            commands.result()
        shop.await_work(f"the end of {self._fault}", time.time())
        shop.await_service()
        for worker in shop.workers:
            shop.until(partial(shop.is_ready, worker), f"{worker.machine.name} still reports a problem")
        self._check_outcomes(logs[holder], holder, began_s)

    def _requests(self, threads: ThreadPoolExecutor) -> dict[str, Future[Any]]:
        """Send a call, a chat turn and a webhook to each worker. None of them leads to a payment."""
        people, answers = self._shop.people, {}
        for machine, address in self._shop.workers:
            key = f"{machine.name}-{time.time_ns()}"
            turn = {"user": CUSTOMERS, "text": "Hello", "conversation": "", "key": key, "attachment": ""}
            answers[f"a call at {machine.name}"] = threads.submit(people.ask, "add", address)
            answers[f"a turn at {machine.name}"] = threads.submit(people.ask, "say", address, **turn)
            answers[f"a webhook at {machine.name}"] = threads.submit(people.hook, key, "Hello", address)
        return answers

    def _check_naming(self, logs: Mapping[Worker, _Log], cause: str, began_s: float) -> None:
        def problem(worker: Worker) -> str:
            with suppress(Unanswered):
                return str(self._shop.people.ask("health", worker.address))
            return "no answer to the health check"

        unnamed: dict[str, Callable[[], str]] = {
            f"`problem` on {worker.machine.name}": partial(problem, worker) for worker in logs
        }
        unnamed |= {f"the log of {worker.machine.name}": log.warnings for worker, log in logs.items()}
        said = dict.fromkeys(unnamed, "")
        while unnamed and time.time() < began_s + NAMED_WITHIN_S:
            said |= {place: read() for place, read in unnamed.items()}
            unnamed = {place: read for place, read in unnamed.items() if not re.search(cause, said[place])}
            time.sleep(0.5)
        self._check(
            f"each worker names the cause within {NAMED_WITHIN_S:.0f} s",
            (f"{place} says {said[place][-300:] or 'nothing'!r}" for place in unnamed),
            f"after {time.time() - began_s:.0f} s: {next(iter(said.values()))}",
        )

    def _check_commands(self, threads: ThreadPoolExecutor, cause: str, holder: Worker) -> None:
        """Run both commands on the holder's machine, on another worker's, and on a new one."""
        shop = self._shop
        new = shop.machine(["-c", "import signal; signal.pause()"])

        def faults_of(machine: Machine, command: str) -> list[str]:
            name = f"`aip {command}` on {machine.name}"
            variables = {"AIP_DATABASE_URL": shop.url(f"{command}-on-{machine.name}")}
            code, output = machine.run(["-m", "aip", command, "-o", "json"], variables, COMMAND_WITHIN_S)
            machine.log.with_name(f"{command}-{self._fault}").write_text(output, "utf-8")
            if code is None:
                return [f"{name} hangs"]
            if re.search(cause, problem := stated_problem(command, code, output)):
                return []
            return [f"{name} exits with {code}, and says {problem[-300:] or 'nothing of it'!r}"]

        other = next(worker for worker in shop.workers if worker != holder)
        began_s, machines = time.monotonic(), [holder.machine, other.machine, new]
        runs = [
            threads.submit(faults_of, one, command) for one in machines for command in ("status", "doctor")
        ]
        faults = [fault for run in runs for fault in run.result()]
        new.destroy()
        self._check("the commands name the cause", faults, f"all took {time.monotonic() - began_s:.0f} s")

    def _check_outcomes(self, log: _Log, holder: Worker, began_s: float) -> None:
        shop, people = self._shop, self._shop.people
        # Later payments are among these, and no fault excuses a doubt about them either.
        returned = [people.orders[name] for name in re.findall(r"the transfer of (\S+) returns", log.text())]

        def have_ended() -> bool:
            people.resolve_doubts()
            return all(order.ended_s for order in returned)

        shop.until(have_ended, "orders from before the fault are open")
        successors = {name for (name,) in shop.sql(f"SELECT holder FROM terms WHERE began_s > {began_s}")}
        if successors := successors - {holder.machine.holder}:
            shop.say(f"{' and '.join(successors)} has taken over, so effects may be in doubt")
        if self._fault.startswith("outage:"):
            self._check("the same holder returns", (f"{name} has taken over" for name in successors))
        if not successors:
            self._check(
                "no effect that had returned is in doubt",
                [f"{order.name} was in doubt" for order in returned if order.was_in_doubt]
                + ["no effect has returned"] * (not returned),
                f"{len(returned)} effects",
            )

    # Faults that may stop nothing

    def _check_work(self, duration_s: float) -> bool:
        """Let the shop work, and check that nothing has stopped it."""
        shop, began_s, lines = self._shop, time.time(), len(self._shop.server.log)
        logs, faults = [_Log(worker.machine) for worker in shop.workers], set[str]()
        paid = len(shop.bank.payments)
        while (ended_s := time.time()) < began_s + duration_s:
            faults |= {
                f"{one.machine.name} reports a problem" for one in shop.workers if not shop.is_ready(one)
            }
            time.sleep(1.0)
        answers_s = sorted(count.answered_s for count in [*shop.people.counts] if count.answered_s > began_s)
        pause_s = max(later - earlier for earlier, later in pairwise([began_s, *answers_s, ended_s]))
        faults |= {f"no call was answered for {pause_s:.0f} s"} if pause_s > PAUSE_S_MAX else set()
        faults |= {"nothing was paid"} if len(shop.bank.payments) == paid else set()
        faults |= {
            f"{name} has taken over"
            for (name,) in shop.sql(f"SELECT holder FROM terms WHERE began_s > {began_s}")
        }
        faults |= {f"a log says {warnings[-300:]!r}" for log in logs if (warnings := log.warnings())}
        # AIP ignores the failure of some statements, such as those that tidy.
        errors = (line.decode().partition(" ERROR: ")[2].strip() for line in shop.server.log[lines:])
        faults |= {f"the server says {error!r}" for error in errors if "replica identity" in error}
        note = f"{len(shop.bank.payments) - paid} payments; the longest pause was {pause_s:.1f} s"
        return self._check("work goes on", sorted(faults), note)

    def _publish(self, holder: Worker) -> None:
        shop = self._shop
        shop.sql("CREATE PUBLICATION everything FOR ALL TABLES")
        shop.sql("SELECT pg_create_logical_replication_slot('subscriber', 'pgoutput')")
        try:
            if self._check_work(PUBLISHED_S):
                began_s = time.time()
                shop.stop(holder)
                shop.await_work("a holder's SIGTERM under a publication", began_s, holder.machine.holder)
                shop.fill(WORKERS)
                [(changes,)] = shop.sql(_PUBLISHED)
                self._check(
                    "a subscriber gets the changes", ["it got none"] * (not changes), f"{changes} messages"
                )
        finally:
            shop.sql("SELECT pg_drop_replication_slot('subscriber')")
            shop.sql("DROP PUBLICATION everything")

    def _buffers_per_use(self) -> dict[str, float]:
        """Return the buffers that a scan or an insert takes in each table. Each renewal and each commit uses `lease`."""
        before = {table: (buffers, uses) for table, buffers, uses in self._shop.sql(_BUFFERS)}
        time.sleep(MEASURED_S)
        return {
            table: (buffers - before[table][0]) / (uses - before[table][1])
            for table, buffers, uses in self._shop.sql(_BUFFERS)
            if uses > before[table][1]
        }

    def _keep_snapshot(self, _: Worker) -> None:
        shop, server, before = self._shop, self._shop.server, self._buffers_per_use()
        with psycopg.connect(host=server.host, port=server.port, user="postgres") as dump:
            dump.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            for table, _buffers, _uses in shop.sql(_BUFFERS):
                dump.execute(f"SELECT FROM aip.{table} LIMIT 1".encode())
            self._check_work(SNAPSHOT_S)
        until_s = time.monotonic() + VACUUMED_WITHIN_S
        while any(dearer_tables(before, after := self._buffers_per_use())) and time.monotonic() < until_s:
            pass
        [(pages,)] = shop.sql("SELECT pg_relation_size('aip.lease') / current_setting('block_size')::int")
        changes = ", ".join(
            f"{table} {before.get(table, 0.0):.1f} to {after[table]:.1f}" for table in sorted(after)
        )
        shop.say(f"buffers for each use: {changes}; the lease has {pages} pages")
        self._check("no table stays dearer to use", dearer_tables(before, after))


class _Log:
    """The part of a machine's log that is written from now on."""

    def __init__(self, machine: Machine) -> None:
        self._path, self._start = machine.log, machine.log.stat().st_size

    def text(self) -> str:
        return self._path.read_bytes()[self._start :].decode(errors="replace")

    def warnings(self) -> str:
        return "\n".join(re.findall(r" aip\.database (?:WARNING|ERROR) (.*)", self.text()))


def _wrong_refusals(answers: Mapping[str, Future[Any]], cause: str) -> Iterator[str]:
    for name, answer in answers.items():
        if not answer.done():
            yield f"{name} has no answer"
        elif (error := answer.exception()) is None:
            yield f"{name} was acknowledged"
        elif "webhook" not in name and not re.search(
            cause, str(error)
        ):  # A stranger need not learn the cause.
            yield f"{name} fails with {str(error)[:300]}"


def _has_result(answer: Future[Any]) -> bool:
    return answer.done() and answer.exception() is None and bool(answer.result())
