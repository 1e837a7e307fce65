"""The release gate's agents: a thin layer over the analyzers of `gate/`, which do not use AIP.

Capabilities take and return plain JSON values. Large values are files beside the report (`gate/shelf.py`), and messages have
their paths: `inventory`, `part` and `behaviours` are such paths. The synchronous ones run in threads, off the cell's loop: they
read files and parse. `Integrity`, `Behaviour` and `Provenance` answer the same capability, `review.vote`, each on evidence of
its own. The agent `records` of the plan gives the platform's records of runs, whose files may be on another machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

from gate import (
    collector,
    correlate,
    dependency,
    hooks,
    licence,
    native,
    origin,
    ownership,
    record,
    review,
    scan,
    shelf,
    verdict,
)
from gate.audit import reached
from gate.environment import locate
from gate.finding import Finding
from gate.inventory import Inventory, Slice, take
from gate.report import content, history

import aip

Json = dict[str, Any]
ENDED = frozenset({"succeeded", "failed", "cancelled", "killed"})
T = TypeVar("T")
NAME_CHARS = 200  # Of the end of a path, under which its verdicts are remembered.


class Surveyor(aip.Agent):
    """Finds the environment, its distributions and its files, and cuts them into slices."""

    @aip.capability("gate.inventory")
    async def inventory(self, parts: str, ctx: aip.Context, environment: str | None = None) -> Json:
        """`parts` is the folder of the shelves, from which those of ended runs are removed.

        `environment` None: this agent's own.
        """
        shelves = Path(parts)
        taken = asyncio.to_thread(_taken, environment or "", shelves / (ctx.run or "alone"))
        inventory: Json = (await asyncio.gather(taken, _tidy(shelves, ctx)))[0]
        return inventory

    @aip.capability("gate.baseline")
    def baseline(self, path: str | None = None, known: list[Json] | None = None) -> Json | None:
        """The earlier report to compare with: the one at `path`, or the last one that is remembered of this environment.

        It is read before anything is written, since it may be the file that is replaced.
        """
        if path:
            return content.load_baseline(Path(path))
        for last in known or ():
            report = Path(last["text"].rpartition(": ")[2])
            with contextlib.suppress(
                OSError, content.BaselineInvalid
            ):  # It was moved, or another run replaced it.
                return content.load_baseline(report, of_run=last["run"])
        return None


class Scanner(aip.Agent):
    """Scans one slice of at most 200 files. Stateless: any number of replicas may work side by side.

    Every finished scan adds a line to the file `marker`, which shows from outside what ran, and how often.
    """

    @aip.capability("gate.hash")
    def hash(self, part: str, marker: str | None = None) -> list[Json]:
        given = _slice(part)
        found = _plain(record.verify(given.environment, given.entries))
        return _marked(found, marker, f"hashes/{given.number}")

    @aip.capability("gate.behaviour")
    def behaviour(self, part: str, marker: str | None = None) -> str:
        given = _slice(part)
        with collector.resting():
            found = shelf.put(Path(part).parent, scan.behaviour(given).to_json())
        return _marked(found, marker, f"behaviours/{given.number}")

    @aip.capability("gate.native")
    def native(self, part: str, marker: str | None = None) -> list[Json]:
        given = _slice(part)
        return _marked(_plain(native.scan(given)), marker, f"native_code/{given.number}")


class Analyst(aip.Agent):
    """Analyses that need all slices."""

    @aip.capability("gate.reach")
    def reach(self, inventory: str, behaviours: list[str]) -> list[Json]:
        with collector.resting():
            return _plain(reached(_inventory(inventory), _behaviours(behaviours)))

    @aip.capability("gate.dependencies")
    def dependencies(self, inventory: str, behaviours: list[str]) -> Json:
        uses = (use for part in _behaviours(behaviours) for use in part.imports)
        return dependency.analyse(_inventory(inventory), uses).to_json()

    @aip.capability("gate.licences")
    def licences(self, inventory: str, dependencies: Json) -> Json:
        edges = dependency.Dependencies.from_json(dependencies).edges
        return licence.analyse(_inventory(inventory), edges).to_json()

    @aip.capability("gate.hooks")
    def hooks(self, inventory: str) -> list[Json]:
        return _plain(hooks.scan(_inventory(inventory)))

    @aip.capability("gate.ownership")
    def ownership(self, inventory: str) -> list[Json]:
        given = _inventory(inventory)
        return _plain([*ownership.collisions(given), *ownership.bytecode(given)])

    @aip.capability("gate.orphans")
    def orphans(self, inventory: str) -> list[Json]:
        return _plain(ownership.orphans(_inventory(inventory)))

    @aip.capability("gate.origins")
    def origins(self, inventory: str) -> list[Json]:
        return _plain(origin.scan(_inventory(inventory)))

    @aip.capability("gate.correlate")
    def correlate(
        self,
        inventory: str,
        behaviours: list[str],
        dependencies: Json,
        licences: Json,
        native_code: list[list[Json]],
        hashes: list[list[Json]],
        others: list[list[Json]],
    ) -> Json:
        """`native_code` and `hashes` come by slice; `others` are the lists of the analyses that only give findings."""
        given = _inventory(inventory)
        needs = dependency.Dependencies.from_json(dependencies)
        every = [
            *given.findings,
            *native.merged(_findings(native_code)),
            *(item for part in _behaviours(behaviours) for item in part.findings),
            *needs.findings,
            *licence.Licences.from_json(licences).findings,
            *_findings([*hashes, *others]),
        ]
        ordered, cases = correlate.correlate(given, every, needs.edges)
        return {"findings": _plain(ordered), "cases": [case.to_json() for case in cases]}

    @aip.capability("gate.verdict")
    def verdict(self, correlated: Json, votes: list[Json | None]) -> Json:
        findings = [Finding.from_json(item) for item in correlated["findings"]]
        cases = [correlate.Case.from_json(item) for item in correlated["cases"]]
        return verdict.decide(findings, cases, votes).to_json()


class Integrity(aip.Agent):
    """Votes on the files' content, compared with RECORD."""

    @aip.capability("review.vote")
    def vote(self, case: Json) -> Json:
        return review.integrity(correlate.Case.from_json(case)).to_json()


class Behaviour(aip.Agent):
    """Votes on the code's behaviour."""

    @aip.capability("review.vote")
    def vote(self, case: Json) -> Json:
        return review.behaviour(correlate.Case.from_json(case)).to_json()


class Provenance(aip.Agent):
    """Votes on the origin."""

    @aip.capability("review.vote")
    def vote(self, case: Json) -> Json:
        return review.provenance(correlate.Case.from_json(case)).to_json()


class Reporter(aip.Agent):
    """Writes the report, and adds the decision to it. Both write whole files under fixed names, so they can be repeated."""

    @aip.capability("gate.report")
    async def report(
        self,
        inventory: str,
        dependencies: Json,
        licences: Json,
        verdict: Json,
        output: str,
        ctx: aip.Context,
        baseline: Json | None = None,
    ) -> Json:
        run = await _course(ctx)
        return await asyncio.to_thread(
            lambda: _written(_report(inventory, dependencies, licences, verdict, run), output, baseline)
        )

    @aip.capability("gate.conclude")
    async def conclude(
        self,
        inventory: str,
        dependencies: Json,
        licences: Json,
        verdict: Json,
        output: str,
        ctx: aip.Context,
        gate: Json | None = None,
        status: str = "skipped",
        baseline: Json | None = None,
    ) -> Json:
        """`gate` is the gate's output, or None if it did not open or was denied, as `status` shows."""
        run = await _course(ctx)

        def concluded() -> Json:
            report = _report(inventory, dependencies, licences, verdict, run)
            return _written(content.decided(report, gate, status), output, baseline)

        return await asyncio.to_thread(concluded)


def _taken(environment: str, place: Path) -> Json:
    found = take(locate(environment))
    return {
        "environment": str(found.environment.prefix)[-NAME_CHARS:],
        "whole": shelf.put(place, found.to_json()),
        "slices": [shelf.put(place, part.to_json()) for part in found.slices],
    }


async def _tidy(shelves: Path, ctx: aip.Context) -> None:
    """Remove the shelves of ended runs. Those of runs that this platform does not know stay."""
    old = shelf.names(shelves)
    if old and ctx.run:
        states = await ctx.call("records", "run.states", {"runs": old})
        await asyncio.to_thread(shelf.clear, shelves, {run for run in old if states.get(run) in ENDED})


async def _course(ctx: aip.Context) -> Json | None:
    """The course of the current run so far; None outside of a run."""
    if not ctx.run:
        return None
    known = await ctx.call("records", "run.history")
    return history.history(known["view"], known["audit"])


def _report(
    inventory: str, dependencies: Json, licences: Json, given: Json, run: Json | None
) -> content.Report:
    decided = verdict.Verdict.from_json(given)
    return content.Report(
        _inventory(inventory),
        dependency.Dependencies.from_json(dependencies),
        licence.Licences.from_json(licences),
        decided,
        content.state_of(decided),
        run=run,
        created=datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="seconds"),
    )


def _written(report: content.Report, output: str, baseline: Json | None) -> Json:
    if baseline:
        report = content.with_changes(report, content.compare(baseline, report.verdict, report.inventory))
    files = content.write(Path(output).absolute(), report)
    return {"state": report.state, "files": files, "contents": content.carried(files)}


def _marked(value: T, marker: str | None, line: str) -> T:
    if marker:
        with Path(marker).open("ab", buffering=0) as file:  # One write of an appending file: lines never mix.
            file.write(f"{line}\n".encode())
    return value


def _inventory(part: str) -> Inventory:
    return Inventory.from_json(shelf.take(part))


def _slice(part: str) -> Slice:
    return Slice.from_json(shelf.take(part))


def _behaviours(parts: list[str]) -> list[scan.Behaviour]:
    return [scan.Behaviour.from_json(shelf.take(part)) for part in parts]


def _findings(groups: list[list[Json]]) -> list[Finding]:
    return [Finding.from_json(item) for group in groups for item in group]


def _plain(findings: list[Finding]) -> list[Json]:
    return [item.to_json() for item in findings]
