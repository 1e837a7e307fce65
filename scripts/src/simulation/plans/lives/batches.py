"""Takes each batch of seeds through its life, with one process for each phase, and counts what has gone wrong."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from soak.machines.postgres import NO_SERVER, find_initdb, serving

from ..hosts import ROOT, SETTINGS, WorkerFailed
from ..outside import Ledger
from .application import REAL_WAIT_S_MAX, Application
from .cases import CASE_KINDS, EDITS, Case
from .generate import EVENT_KINDS, PIECE_KINDS, Piece

HOSTS = ("embedded", "database", "ray")
BATCH_SEEDS = {"embedded": 50, "database": 10, "ray": 10}
PHASE_S_MAX = 1_800
MONTH_S = 31 * 86_400
KINDS = (*EVENT_KINDS, *EDITS, *PIECE_KINDS, *CASE_KINDS)
# The other causes show work that a person cannot find, or money that is wrong. These two are at least in some list or counter.
MILD_CAUSES = ("dropped time", "unlisted run")


@dataclass(frozen=True, slots=True)
class Outcome:
    """A batch, with the lines of its ledger."""

    application: Application
    lines: list[list[Any]]
    seconds: float

    @property
    def work(self) -> dict[str, Piece | Case]:
        return {**self.application.pieces, **self.application.cases}

    @property
    def wrong(self) -> list[tuple[int, str, str, str]]:
        """The seed, the piece, the cause and the text of each fault."""
        work = self.work
        return [(work[id].seed, id, rest[0], rest[1]) for kind, id, *rest in self.lines if kind == "wrong"]

    def summary(self, against: str | None) -> Iterator[str]:
        application = self.application
        yield f"life {application.life_seed} on {application.host}: " + ", ".join(
            f"{number}. {event}" for number, event in enumerate(application.life.events, 1)
        )
        for seed, id, cause, text in self.wrong:
            yield f"  seed {seed}, {self.work[id].kind} {id}: {cause}: {text}"
        command = f"scripts/simulate plans --lives --host {application.host} --life {application.life_seed}"
        command += f" --against {against}" if against else ""
        command += "".join(f" --only {shlex.quote(kind)}" for kind in application.only)
        yield f"  the batch again: {command} --first {application.first} --seeds {application.seeds}"
        yield f"  its first wrong seed alone: {command} --verbose {min(self.wrong)[0]}"


def simulate(
    host: str,
    seeds: range,
    checkout: Path = ROOT,
    keep: Path | None = None,
    batches_at_once: int = 1,
    life: int | None = None,
    only: Sequence[str] = (),
) -> Iterator[Outcome]:
    """Run the seeds on a host, and yield the outcome of each batch.

    `life` is the seed of the life of all batches, in place of each one's first seed. `only` has some of the `KINDS`.
    """
    size = BATCH_SEEDS[host]
    batches = [
        Application(host, Path(), first, min(size, seeds.stop - first), first if life is None else life, only)
        for first in seeds[::size]
    ]
    with ThreadPoolExecutor(batches_at_once) as pool:
        yield from pool.map(lambda batch: _run_batch(batch, checkout, keep), batches)


def row_of(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the row that `--json` prints."""

    def counted(names: Iterator[str]) -> dict[str, int]:
        return dict(sorted(Counter(names).items()))

    lines = [line for outcome in outcomes for line in outcome.lines]
    wrong = {(seed, cause) for outcome in outcomes for seed, _, cause, _ in outcome.wrong}
    applications = [outcome.application for outcome in outcomes]
    return {
        "seeds": sum(batch.seeds for batch in applications),
        "events": len(lines),
        "violations": len({seed for seed, _ in wrong}),
        "first_seed": min((seed for seed, _ in wrong), default=None),
        "host": applications[0].host,
        "seconds": round(sum(outcome.seconds for outcome in outcomes)),
        "lives": len({batch.life for batch in applications}),
        "life_events": counted(event.kind for batch in applications for event in batch.life.events),
        "pieces": counted(piece.kind for batch in applications for piece in batch.pieces.values()),
        "cases": counted(case.kind for batch in applications for case in batch.cases.values()),
        "edits": counted(
            case.edit_of(version)
            for batch in applications
            for version in {event.version for event in batch.life.events} - {1}
            for case in batch.cases.values()
        ),
        "cancelled": len({(line[1], n) for line in lines if line[0] == "withdrawn" for n in line[2]}),
        "payments": sum(line[0] == "act" for line in lines),
        "faults": counted(
            line[2] if line[0] == "fault" else "cut" for line in lines if line[0] in ("fault", "cut")
        ),
        "operator": counted(line[2] for line in lines if line[0] == "operator"),
        "wrong_seeds_by_cause": counted(cause for _, cause in wrong),
        "wrong_seeds_without_mild_causes": len({seed for seed, cause in wrong if cause not in MILD_CAUSES}),
    }


def _run_batch(application: Application, checkout: Path, keep: Path | None) -> Outcome:
    began_s, host = time.monotonic(), application.host
    place = (
        nullcontext(keep / f"{host}-{application.first}") if keep else TemporaryDirectory("", "aip-lives-")
    )
    with place as name, ExitStack() as stack:
        application = replace(application, folder=Path(name).resolve())
        home = application.folder / "home"
        for folder in (application.folder / "ledger", home):
            folder.mkdir(0o700, parents=True)
        environment = os.environ | {"PYTHONPATH": str(checkout), "AIP_HOME": str(home)}
        for variable in ("PYTHONDONTWRITEBYTECODE", "AIP_DATABASE_URL"):
            environment.pop(variable, None)

        def run(*arguments: str) -> tuple[int, str]:
            # The platform's processes would keep a pipe open.
            with (log := application.folder / "log").open("ab") as file:
                status = subprocess.call(
                    [sys.executable, "-P", *arguments],
                    env=environment,
                    cwd=application.folder,
                    stdout=file,
                    stderr=file,
                    timeout=PHASE_S_MAX,
                )
            return status, log.read_text(errors="replace")[-6_000:]

        if host == "database":
            if not (initdb := find_initdb()):
                raise WorkerFailed(f"the host `database` {NO_SERVER}")
            url = f"postgresql://postgres@127.0.0.1:{stack.enter_context(serving(initdb)).port}/postgres"
            environment |= {"AIP_DATABASE_URL": url, "AIP_DATABASE_KEY": os.urandom(32).hex()}
        else:
            (home / "aip.yaml").write_text(SETTINGS)
        if host == "ray":
            stack.callback(run, "-m", "aip", "down")
        life = application.life
        ahead_s = (life.second - round(time.time())) % 60 if application.moves_clock else 0
        asked = {name: getattr(application, name) for name in application.__dataclass_fields__}
        ends = [None] * (2 if life.ages and application.moves_clock else 1)
        for phase, event in enumerate((*life.events, *ends)):
            words = json.dumps(asked | {"phase": phase, "ahead_s": ahead_s}, default=str)
            status, log = run(str(Path(__file__).with_name("worker.py")), str(checkout), words)
            if status != (-signal.SIGKILL if event and event.stop != "clean" else 0):
                raise WorkerFailed(
                    f"phase {phase} of life {application.life_seed} with {application.seeds} seeds from "
                    f"{application.first} has ended with the status {status} on {host}:\n{log}"
                )
            if application.moves_clock:
                ahead_s += event.down_s if event else MONTH_S
            elif event and event.kind == "downtime":
                time.sleep(min(event.down_s, REAL_WAIT_S_MAX))
            if event and host == "database" and event.stop != "clean":
                shutil.rmtree(home)  # The machine is lost with its disk.
                home.mkdir(0o700)
        return Outcome(application, Ledger(application.folder / "ledger").lines(), time.monotonic() - began_s)
