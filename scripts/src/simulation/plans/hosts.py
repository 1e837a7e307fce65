"""Runs seeds in batches, each with one folder of code and one platform, and reports what has gone wrong on which host."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from .generate import Job, Program, generate, service_of
from .outside import Ledger
from .verdict import Observed, disagreement, faults_of, observed
from .writer import files_of

ROOT = Path(__file__).resolve().parents[4]
HOSTS = ("testing", "embedded", "ray")
CHOICES = ("bulk", *HOSTS, "all")
BATCH_SEEDS = {"testing": 250, "embedded": 100, "ray": 100}
# `bulk` runs the calls of each seed on `aip.testing.platform`, and the rest of one in so many on the embedded host.
EMBEDDED_EVERY = 10
BATCH_S_MAX = 3_600
# A busy machine must not cause faults of its own.
SETTINGS = (
    "limits: {call_timeout_s: 600, frozen_s: 600, loop_fatal_s: 600, loop_warn_s: 60, idle_run_s: 600}\n"
)


class Share(NamedTuple):
    """The seeds that a host runs, and which `part` of their jobs (`generate`)."""

    host: str
    seeds: Sequence[int]
    part: str


class WorkerFailed(Exception):
    """A batch has not run to its end."""


@dataclass(frozen=True, slots=True)
class Wrong:
    """A job that has gone wrong on a host, with the row and the text of each fault."""

    seed: int
    host: str
    service: str
    job: Job
    faults: list[tuple[str, str]]
    lines: list[list[Any]]

    def summary(self) -> Iterator[str]:
        for row, text in self.faults:
            yield f"seed {self.seed}, job {self.job.id} ({self.job.kind}) on {self.host}: {row}: {text}"

    def listing(self) -> Iterator[str]:
        """Yield the files of this job alone, its requests, and its lines of the ledger."""
        yield from listing(generate(self.seed).only([self.job]), self.service)
        yield from ("--- the ledger", *(" ".join(map(str, line)) for line in self.lines))


@dataclass(slots=True)
class _Counts:
    """These counts describe the seeds and jobs that one host has run."""

    seeds: int = 0
    seconds: int = 0
    jobs: Counter[str] = field(default_factory=Counter)
    jobs_not_run: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    wrong_seeds: int = 0
    wrong_jobs: Counter[str] = field(default_factory=Counter)


def listing(program: Program, service: str) -> Iterator[str]:
    for name, text in files_of([program], service, "ledger").items():
        yield f"--- {name}\n{text}"
    for job in program.jobs:
        yield f"--- job {job.id} ({job.kind}): {', '.join(job.entries)} of {getattr(job.work, 'name', 'charge')}"


def shares_of(choice: str, seeds: Sequence[int]) -> list[Share]:
    """Return what each host runs for a value of `--host`."""
    if choice == "bulk":
        return [Share("testing", seeds, "calls"), Share("embedded", seeds[::EMBEDDED_EVERY], "rest")]
    chosen = HOSTS if choice == "all" else [choice]
    return [Share(host, seeds, "calls" if host == "testing" else "all") for host in chosen]


def simulate(
    shares: Sequence[Share], checkout: Path = ROOT, keep: Path | None = None, batches_at_once: int = 1
) -> tuple[dict[str, Any], list[Wrong]]:
    """Run each share on its host. Return the row that `--json` prints, and the jobs that have gone wrong.

    `keep` is a folder in which the code, the ledger and the data directory of each batch stay.
    """
    batches: list[tuple[str, list[Program], str]] = []
    for host, seeds, part in shares:
        chosen, size = (
            [program for seed in seeds if (program := generate(seed, part)).jobs],
            BATCH_SEEDS[host],
        )
        batches += [(host, chosen[first : first + size], part) for first in range(0, len(chosen), size)]
    wrong, events = list[Wrong](), 0
    counts = {share.host: _Counts(len(share.seeds)) for share in shares}
    earlier = defaultdict[str, list[tuple[str, Observed]]](list)
    with ThreadPoolExecutor(batches_at_once) as pool:
        results = pool.map(lambda batch: _run_batch(batch[0], batch[1], batch[2], checkout, keep), batches)
        for (host, programs, _), (lines, seconds) in zip(batches, results, strict=True):
            count, seen, service = counts[host], observed(lines), service_of(programs[0].seed)
            events += len(lines)
            count.seconds += round(seconds)
            count.faults.update(
                line[2] if line[0] == "fault" else line[0] for line in lines if _is_fault(line)
            )
            for seed, job in [(program.seed, job) for program in programs for job in program.jobs]:
                count.jobs[job.kind] += 1
                earlier[job.id].append((host, seen[job.id]))
                if faults := [*faults_of(job, seen[job.id]), *disagreement(job, earlier[job.id])]:
                    wrong.append(Wrong(seed, host, service, job, faults, seen[job.id].lines))
                    count.wrong_jobs[f"{job.kind} {faults[0][0]}"] += 1
    for host, seeds, _ in shares:
        counts[host].jobs_not_run = (
            sum(len(generate(seed).jobs) for seed in seeds) - counts[host].jobs.total()
        )
        counts[host].wrong_seeds = len({job.seed for job in wrong if job.host == host})
    failed = {job.seed for job in wrong}
    return {
        "seeds": len({seed for share in shares for seed in share.seeds}),
        "events": events,
        "violations": len(failed),
        "first_seed": min(failed, default=None),
        "jobs_by_number_of_hosts": dict(sorted(Counter(map(len, earlier.values())).items())),
        "hosts": {host: _row(count) for host, count in counts.items()},
    }, wrong


def _is_fault(line: list[Any]) -> bool:
    return line[0] in ("fault", "death", "doubt", "retry")


def _row(count: _Counts) -> dict[str, Any]:
    values = {name: getattr(count, name) for name in count.__slots__}
    return {
        name: dict(sorted(value.items())) if isinstance(value, Counter) else value
        for name, value in values.items()
    }


def _run_batch(
    host: str, programs: Sequence[Program], part: str, checkout: Path, keep: Path | None
) -> tuple[list[list[Any]], float]:
    """Return the lines of the batch's ledger, and the seconds that it has taken."""
    began_s = time.monotonic()
    place = (
        nullcontext(keep / f"{host}-{programs[0].seed}") if keep else TemporaryDirectory(prefix="aip-plans-")
    )
    with place as name:
        folder = Path(name).resolve()
        for inner in ("code", "ledger", "home"):
            (folder / inner).mkdir(0o700, parents=True)
        for file, text in files_of(programs, service_of(programs[0].seed), folder / "ledger").items():
            (folder / "code" / file).write_text(text)
        shutil.copy(Path(__file__).with_name("outside.py"), folder / "code")
        (folder / "home/aip.yaml").write_text(SETTINGS)
        ledger, seeds = Ledger(folder / "ledger"), [str(program.seed) for program in programs]
        worker = [
            sys.executable,
            "-P",
            str(Path(__file__).with_name("worker.py")),
            str(checkout),
            host,
            str(folder),
        ]
        environment = os.environ | {"PYTHONPATH": str(checkout), "AIP_HOME": str(folder / "home")}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Each death would compile all modules again.

        def run(command: list[str]) -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                command,
                env=environment,
                cwd=folder,
                capture_output=True,
                text=True,
                timeout=BATCH_S_MAX,
                check=False,
            )

        try:
            starts = 1
            while (done := run([*worker, part, *seeds])).returncode:
                deaths = sum(line[0] == "death" for line in ledger.lines())
                if host != "embedded" or done.returncode != -signal.SIGKILL or deaths < starts:
                    raise WorkerFailed(
                        f"the seeds {seeds[0]} to {seeds[-1]} have ended with the status {done.returncode} on {host}:\n"
                        + done.stderr[-6_000:]
                    )
                starts += 1
        finally:
            if host == "ray":
                run([sys.executable, "-P", "-m", "aip", "down"])
        return ledger.lines(), time.monotonic() - began_s
