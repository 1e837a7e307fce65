"""Plays scenarios on systems, several at a time."""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from bench_rows.peers import PeerFailed

from .catalog import PROGRAMS
from .systems import Cure, Host, Program, System
from .trial import Scenario, Trial
from .verdict import SAFE, Verdict
from .world import Payment, contractors, outside_world

JOBS = 6  # A trial mostly waits.
WARNINGS_MAX, WARNING_CHARACTERS_MAX = 3, 240
_WARNING = re.compile(r"\b(WARN|WARNING|ERROR)\b")


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of one trial, which is one line of `--json`."""

    system: str
    scenario: int
    title: str
    cure: str | None  # None stands for the system's defaults.
    verdict: Verdict
    note: str = ""  # It names the application's own code, or says why the trial did not run.
    is_saved_by_deduplication: bool = False
    expected: Sequence[Payment] = ()
    paid: Sequence[Payment] = ()
    seen: Sequence[str] = ()
    warnings: Sequence[str] = ()  # The first ones of the application's log, which no verdict counts.
    took_s: float = 0.0
    versions: Mapping[str, str] = field(default_factory=dict)


def results(
    systems: Sequence[System],
    scenarios: Sequence[Scenario],
    scratch: Path,
    jobs: int = JOBS,
    *,
    cures: bool = True,
) -> Iterator[Result]:
    """Yield each scenario's result with the defaults, and with its cure if it has one, as the trials end.

    All systems run at once, so that their long scenarios wait together. Those count as jobs only while they start.
    """
    slots, played = threading.Semaphore(jobs), []
    with ExitStack() as stack:
        hosts: dict[System, Host] = {}
        for system in systems:
            (scratch / system.name).mkdir(parents=True, exist_ok=True)
            try:
                hosts[system] = stack.enter_context(system.host(scratch / system.name))
            except PeerFailed as failed:
                for scenario, _, cure in _trials(system, scenarios, cures):
                    yield replace(_not_run(system, scenario, cure), note=str(failed))
        for system, host in hosts.items():
            pools = {
                False: ThreadPoolExecutor(system.jobs_max or jobs),
                True: ThreadPoolExecutor(system.jobs_max or 2 * len(scenarios)),
            }
            for pool in pools.values():
                stack.callback(pool.shutdown, cancel_futures=True)
            for scenario, program, cure in _trials(system, scenarios, cures):
                arguments = (system, host, scratch / system.name, scenario, program, cure, slots)
                played.append(pools[scenario.is_long].submit(play, *arguments))
        yield from (future.result() for future in as_completed(played))


def _trials(
    system: System, scenarios: Sequence[Scenario], cures: bool
) -> Iterator[tuple[Scenario, Program, Cure | None]]:
    programs = {program.name: program for program in PROGRAMS if program.family == system.family}
    for scenario in sorted(scenarios, key=lambda scenario: not scenario.is_long):
        program = programs[scenario.program]
        yield scenario, program, None
        if cures and (
            cure := {**program.cures, **program.cures_on.get(system.name, {})}.get(scenario.number)
        ):
            yield scenario, program, cure


def _not_run(system: System, scenario: Scenario, cure: Cure | None) -> Result:
    return Result(system.name, scenario.number, scenario.title, cure.text if cure else None, Verdict.BROKEN)


def play(
    system: System,
    host: Host,
    parent: Path,
    scenario: Scenario,
    program: Program,
    cure: Cure | None,
    slots: threading.Semaphore,
) -> Result:
    """Play one trial in a new folder under `parent`, once a slot is free."""
    result = replace(_not_run(system, scenario, cure), versions=host.versions)
    (folder := parent / f"t{scenario.number}{'_cured' if cure else ''}_{os.urandom(3).hex()}").mkdir()
    with ExitStack() as slot, ExitStack() as stack:
        slot.enter_context(slots)
        began_s = time.monotonic()
        world, urls = stack.enter_context(outside_world()), {}
        if scenario.has_agent:
            urls = {"MODEL_URL": f"{world.url}/v1", "MCP_URL": stack.enter_context(contractors(world))}
        trial = Trial(world, folder, host, program, cure or Cure(""), urls)
        stack.callback(trial.kill)
        try:
            trial.launch()
            if scenario.is_long:
                slot.close()
            judgement = scenario.play(trial)
        except Exception as error:  # noqa: BLE001 - The table shows it, and the other trials go on.
            return replace(result, note=f"{type(error).__name__}: {error}", seen=trial.seen)
    own_code = program.own_code.get(scenario.number, "")
    if cure:
        own_code = cure.text if cure.is_own_code else ""
    log = (folder / "log").read_text(errors="replace").splitlines()
    return replace(
        result,
        verdict=Verdict.OWN_CODE if own_code and judgement.verdict in SAFE else judgement.verdict,
        note=own_code,
        is_saved_by_deduplication=judgement.is_saved_by_deduplication,
        expected=judgement.expected,
        paid=judgement.paid,
        seen=trial.seen,
        warnings=[line[:WARNING_CHARACTERS_MAX] for line in log if _WARNING.search(line)][:WARNINGS_MAX],
        took_s=round(time.monotonic() - began_s, 1),
    )
