"""The audit log: durable events, verification, questions and proofs, at a size.

Floors of the same run: bare writes and fsyncs of the same bytes; SHA-256 over the same lines, twice an entry (its hash and its
leaf) and once more for the tree, in one call each. Rates are of one process on one core, but for `verify`, which is told for one
and for as many as there are cores; the disk is whatever the temporary folder lies on.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from aip.base.ids import new_id
from aip.governance.audit import Batch, Note, log_path, verify
from aip.governance.audit.compressed import compress
from aip.governance.audit.index import AuditIndex, Query, index_path
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.merkle_tree import inclusion_proof, open_tree
from aip.governance.audit.segments import lines, sealed_segments, tree_path
from aip.governance.audit.signed_note import Signer

from .row import Row, measured, quantile

KEY = Signer("bench.example/audit", bytes(32))
SIZE = 100_000
SIZE_LARGE = 1_000_000
GROUP = 100  # Notes of one durable batch: what a cell sends in one flush under load.
WRITTEN = 40_000  # Durable events that are timed.
ROUNDS = 3
ASKED = 300
KILLS, KILLS_LARGE = 100, 1_000
EVENTS_GOAL = 20_000
VERIFY_GOAL = 500_000
QUERY_P99_GOAL_MS = 10.0
PROOF_GOAL_MS = 5.0
OPERATIONS = 20_000
OPERATION_GOAL_BYTES = 200
KINDS = ("message.refused", "effect.begun", "effect.done", "flush", "process.started")
POLICY = f"sha256:{hashlib.sha256(b'a policy').hexdigest()}"
T0 = 1_800_000_000.0


def rows(size: int = SIZE, kills: int = KILLS) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
        place = Path(folder)
        return [
            _durable_row(place),
            *_rows_of_a_log(place / "log", size),
            *compressed_rows(place / "operations"),
            _crash_row(place / "crash", kills),
        ]


def compressed_rows(folder: Path, operations: int = OPERATIONS) -> list[Row]:
    """Operations in the active segment, and the same once it is sealed and compressed: log, index and tree."""
    rng, writer, runs = random.Random(3), LogWriter(folder, KEY), []
    for number in range(0, operations, 10):
        runs.append(new_id("r", T0 + number, rng))
        writer.append(Batch(f"cell-7819cfa34018-0#{number}", _notes_of_a_run(runs[-1], T0 + number, rng)))
    writer.close()

    def size_bytes() -> float:
        with AuditIndex(folder) as index:
            index.catch_up()
        return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()) / operations

    active = size_bytes()
    index_path(log_path(folder)).unlink()  # Its free pages would serve the next segment.
    with closing(LogWriter(folder, KEY, segment_bytes_max=1)) as writer:
        writer.enter(T0 + operations, "process.started", "audit", {})
    for segment in sealed_segments(log_path(folder)):
        compress(segment.path)
    sealed = size_bytes()
    with AuditIndex(folder) as index:
        questions = [Query(run=rng.choice(runs)) for _ in range(ASKED)]
        times = [_seconds(partial(index.search, question)) * 1e3 for question in questions]
    name = "disk for an operation in a compressed segment, with index and tree"
    return [
        Row("audit", name, sealed, "B", "in the active segment", active, goal=OPERATION_GOAL_BYTES),
        Row(
            "audit",
            "query by run in a compressed segment, p99",
            quantile(times, 0.99),
            "ms",
            goal=QUERY_P99_GOAL_MS,
        ),
    ]


def _notes_of_a_run(run: str, at: float, rng: random.Random) -> list[Note]:
    """Ten operations, as a platform enters them: eight calls, two of them with an effect, and the run's start and end."""
    agent, told = f"shop.6c3e5e8a@7819cfa34018/{run}.shop.0", []
    told.append(("agent.started", agent, {"incarnation": 1, "run": run}))
    for call in range(8):
        id = f"run-{run}.1048576.06170fea0e.{call}"
        row = [id, "", "", f"run/{run}", agent, "refund", at + rng.random(), at + 1 + rng.random(), ""]
        told.append(("flush", f"run-{run}#1048576", {"admitted": 1, "root": rng.randbytes(32).hex()}))
        if call % 2:
            told.append(("messages", run, {"run": run, "rows": [row]}))
        if call % 4 == 0:
            effect: dict[str, object] = {
                "effect": "refund",
                "key": f"refund:{run}/help/0:{rng.randbytes(12).hex()}-1",
                "run": run,
            }
            told.append(("effect.begun", agent, {**effect, "decision": id, "policy": POLICY}))
            told.append(("effect.done", agent, effect))
    told.append(("run.ended", run, {"state": "succeeded"}))
    return [Note(number, at + number / 10 + rng.random() / 10, *one) for number, one in enumerate(told)]


def _crash_row(folder: Path, kills: int) -> Row:
    """In a process of its own, since it forks."""
    command = [sys.executable, "-m", "bench_rows.audit_crash", str(folder), str(kills)]
    done = subprocess.run(
        command, stdout=subprocess.PIPE, check=False, cwd=Path(__file__).resolve().parents[1]
    )
    told = json.loads(done.stdout)
    name = f"entries lost of {told['acknowledged']:,} acknowledged in {told['killed']:,} kill -9 of the log's writer"
    return Row("audit", name, told["lost"] if told["verified"] else None, "entries", goal=0)


def _durable_row(place: Path) -> Row:
    """The work of the log's process: write, leaves, fsync for each batch, a checkpoint for each thousand."""
    rates = []
    for round_ in range(ROUNDS):
        batches = [_batch(first, GROUP) for first in range(0, WRITTEN, GROUP)]
        writer = LogWriter(place / f"durable-{round_}", KEY)
        begun = time.perf_counter()
        for number, batch in enumerate(batches):
            writer.append(batch)
            writer.sync()
            if number % (1_000 // GROUP) == 0 and (statement := writer.statement()) is not None:
                writer.publish(*statement)
        rates.append(WRITTEN / (time.perf_counter() - begun))
        writer.close()
    floor = WRITTEN / _bare_s(place, log_path(place / "durable-0"))
    return measured(
        "audit",
        f"durable events, batches of {GROUP}",
        rates,
        "events/s",
        reference="bare writes and fsyncs of the same bytes",
        reference_value=floor,
        goal=EVENTS_GOAL,
        more_is_better=True,
    )


def _rows_of_a_log(folder: Path, size: int) -> list[Row]:
    writer = LogWriter(folder, KEY)
    for first in range(0, size, 2_000):
        writer.append(_batch(first, min(2_000, size - first)))
    writer.sync()
    if (statement := writer.statement()) is not None:
        writer.publish(*statement)
    total = writer.size
    writer.close()
    cores = len(os.sched_getaffinity(0))
    verified = [row for processes in sorted({1, cores}) for row in _verify_rows(folder, total, processes)]
    return [*verified, _proof_row(folder, total), *_query_rows(folder, total)]


def _verify_rows(folder: Path, total: int, processes: int) -> list[Row]:
    """Wall time and processor time. The latter is more reliable on a shared machine.

    The goal is the command's, which takes all cores there are.
    """

    def checked() -> None:
        assert verify(log_path(folder), processes=processes).ok

    rates, costs = [], []
    for _ in range(ROUNDS):
        begun = _processor_s()
        rates.append(total / _seconds(checked))
        costs.append(total / (_processor_s() - begun))
    begun = _processor_s()
    floor = total / _seconds(lambda: _hash_all(log_path(folder)))
    floor_cost = total / (_processor_s() - begun)
    name, reference = (
        f"verify {total:,} entries, {processes} at once",
        "SHA-256 of the same, three an entry, one core",
    )
    goal = VERIFY_GOAL if processes == len(os.sched_getaffinity(0)) else None
    return [
        measured(
            "audit",
            name,
            rates,
            "events/s",
            reference=reference,
            reference_value=floor,
            goal=goal,
            more_is_better=True,
        ),
        measured(
            "audit",
            f"{name}, by processor time",
            costs,
            "events/s of processors",
            reference=reference,
            reference_value=floor_cost,
            more_is_better=True,
        ),
    ]


def _processor_s() -> float:
    """Processor time of this process and of its ended children."""
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(one.ru_utime + one.ru_stime for one in used)


def _proof_row(folder: Path, total: int) -> Row:
    rng = random.Random(1)
    tree = open_tree(tree_path(log_path(folder)), total)
    times = []
    for _ in range(ASKED):
        index = rng.randrange(total)
        times.append(_seconds(lambda index=index: inclusion_proof(tree, index)) * 1e3)  # type: ignore[misc]
    return Row("audit", f"inclusion proof of {total:,}, p99", quantile(times, 0.99), "ms", goal=PROOF_GOAL_MS)


def _query_rows(folder: Path, total: int) -> list[Row]:
    rng = random.Random(2)
    with AuditIndex(folder) as index:
        indexing_s = _seconds(index.catch_up)
        rows = [
            Row("audit", f"index {total:,} entries", total / indexing_s, "entries/s", more_is_better=True)
        ]
        for name, ask in _QUESTIONS.items():
            times = []
            for _ in range(ASKED):
                question = ask(rng, T0 + rng.random() * total * 0.8, total)
                times.append(_seconds(lambda question=question: index.search(question)) * 1e3)  # type: ignore[misc]
            value = quantile(times, 0.99)
            rows.append(Row("audit", f"query by {name}, p99", value, "ms", goal=QUERY_P99_GOAL_MS))
    return rows


Ask = Callable[[random.Random, float, int], Query]
_QUESTIONS: dict[str, Ask] = {
    "time": lambda rng, at, total: Query(since=at, until=at + total * 0.1),
    "kind": lambda rng, at, total: Query(kind=rng.choice(KINDS), until=at),
    "kind's family": lambda rng, at, total: Query(kind="effect", since=at),
    "subject": lambda rng, at, total: Query(subject=f"agent-{rng.randrange(10_000)}/1"),
    "run": lambda rng, at, total: Query(run=f"r-{rng.randrange(1_000)}", since=at),
    "tenant and refused": lambda rng, at, total: Query(
        tenant=f"t-{rng.randrange(20)}", refused=True, until=at
    ),
    "producer": lambda rng, at, total: Query(producer=f"cell-{rng.randrange(8)}#1", until=at),
    "refused": lambda rng, at, total: Query(refused=True, since=at),
}


def _batch(first: int, count: int) -> Batch:
    notes = [
        Note(
            n,
            T0 + n,
            KINDS[n % 5],
            f"agent-{n * 7919 % 10_000}/1",
            {
                "run": f"r-{n * 31 % 1_000}",
                "tenant": f"t-{n * 17 % 20}",
                "capability": "say",
                "code": "refused.policy",
            },
        )
        for n in range(first, first + count)
    ]
    return Batch(f"cell-{first // 2_000 % 8}#1", notes, durable=True)


def _bare_s(place: Path, log: Path) -> float:
    found = log.read_bytes().splitlines(keepends=True)
    chunks = [b"".join(found[at : at + GROUP]) for at in range(0, len(found), GROUP)]
    file = os.open(place / "bare", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    begun = time.perf_counter()
    for chunk in chunks:
        os.write(file, chunk)
        os.fdatasync(file)
    took_s = time.perf_counter() - begun
    os.close(file)
    return took_s


def _hash_all(path: Path) -> None:
    sha256, node = hashlib.sha256, bytes(65)
    for line in lines(path):
        sha256(line).digest()
        sha256(line).digest()
        sha256(node).digest()


def _seconds(act: Callable[[], object]) -> float:
    begun = time.perf_counter()
    act()
    return time.perf_counter() - begun


if __name__ == "__main__":
    import json

    for row in rows(int(sys.argv[1]) if len(sys.argv) > 1 else SIZE):
        print(json.dumps(row.plain()), flush=True)
