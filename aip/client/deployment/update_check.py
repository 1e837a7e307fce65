"""Checks a release against what is stored, for `aip plan check`, `aip submit --update` and `aip upgrade` (semantics R14).

    stored                          the release is refused if                                 found by
    business keys                   it lacks a key from `once_per` that is not retired        `orphans.py`
    sums of rules                   it drops a sum that is still counting, and begins another `orphans.py`
    states                          it lacks their agent, or they do not fit its `State`      `orphans.py`, the playback
    accepted messages and timers    their capability or their arguments no longer fit         `orphans.py`
    unfinished runs                 it lacks the capability of a compensation or of `finally` their plans
    the steps of waiting work       their replay does not reach the point where they wait     the playback

The *playback* runs each version of the code in a process of its own (`cli/run/replay/waiting.py`). A failed replay is repeated
with the running code. If it fails there too, the cause may be the playback, which has no network and gets no answers from other
agents. The check then cannot tell, as when its time runs out, and refuses too. A person may *force* a refused release.

With `--finish-old`, the messages among this work stay on the running release instead (`old_work.py`), and later checks skip them.

If this AIP cannot run the service's code, the update is its only cure, so a failed replay is only a warning. Work that was held
at the upgrade of AIP is not replayed, since a person decides on it. An embedded start only logs the findings.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec
from aip.actors.records.running import find
from aip.actors.records.unfinished import unfinished_runs

from ...base.ids import OWN_CODE, is_standing, plain_type, project_of, type_of
from ...compute.inspection import environment
from ...errors import UsageError
from ...migrations.plans import stored_plan
from ...migrations.stored_code import has_v1_code
from ...migrations.versions import API_VERSION
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...runtime import codec
from ...runtime.guard.restore_record import last_upgrade
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import Home
from .old_work import OldWork
from .orphans import Finding, Orphans

PROGRAM = "aip.cli.run.replay.waiting"
# The time limit for replaying with one version.
PLAYBACK_S_MAX = 120.0
SEARCH_S_MAX = 30.0
LOOK_EVERY_S = 0.05
NOT_PLAYED = "the playback has ended early, or its time has run out"
FORCE = "to deploy it anyway, add --force to `aip submit` or `aip upgrade`"


class Request(msgspec.Struct, frozen=True):
    home: str
    running: RunSpec
    version: RunSpec
    works: list[str]
    folder: str  # The folder of the new code.
    states: dict[str, list[str]] = {}  # The agents whose states are to be loaded, by their name in the plan.
    # The agents whose verdicts are to have the shape of their `State` as their message.
    shapes: list[str] = []


class Verdict(msgspec.Struct, frozen=True):
    """The result of replaying one piece of work, or of loading the states of the agent with the name `work`.

    If an error ended the replay, `code` and `message` describe that error. If only `message` is set, it explains why the work
    could not be checked. If both are empty, the replay succeeded.
    """

    work: str
    code: str = ""
    message: str = ""


class Checked(NamedTuple):
    replayed: int
    warnings: list[str]


def check_release(
    home: Home,
    new: RunSpec,
    running: Sequence[RunSpec],
    subject: str,
    *,
    force: bool = False,
    stop: threading.Event | None = None,
    old_work: OldWork | None = None,
) -> Checked:
    """Check the release `new`, which gives its code to the work of `running`, until `stop` is set.

    Raises `StepsDiverged`, whose message begins with `subject`. With `force`, the findings are warnings instead.
    """
    replaced = next((run for run in running if run.serves or not run.run), None)
    if old_work is None and replaced and replaced.old_releases:
        old_work = OldWork(home, replaced, new, finish_old=False)
    orphans, playback = (
        Orphans(home, new, replaced),
        _Playback(home, new, stop or threading.Event(), old_work),
    )
    for types in {tuple(run.types.items()) for run in running}:
        playback.replay([run for run in running if run.types == dict(types)])
    playback.load(orphans.states)
    findings = [*playback.findings(), *orphans.findings(), *_lost_endings(new, running)]
    if findings and not force:
        raise StepsDiverged(
            f"{subject} " + "\nIt ".join(map(str, findings)),
            hint="\n".join([*(finding.cure for finding in findings), FORCE]),
            works=[verdict.work for verdict in playback.stopped[:1_000]],
            replayed=len(playback.works),
        )
    warnings = [*playback.warnings, *(f"the forced release {finding}" for finding in findings)]
    return Checked(len(playback.works), [*warnings, *(kind_warnings(replaced, new) if replaced else ())])


def checked_update(home: Home, new: RunSpec, force: bool, finish_old: bool) -> tuple[RunSpec, list[str]]:
    """Check the update of a service. Return it with the work that it leaves on the running release, and the warnings."""
    if finish_old and (record := find(home)) and record.is_embedded:
        raise UsageError(
            "old work cannot finish on its release here: this platform runs inside an application, which has only its own code",
            hint='keep the old code with `ctx.patched("NAME")`, or run the platform on Ray with `aip up`',
        )
    running = runs_of(home, new)
    old_work = OldWork(home, running[0], new, finish_old and not has_v1_code(running[0])) if running else None
    subject = "the update is refused, since it"
    warnings = check_release(home, new, running, subject, force=force, old_work=old_work).warnings

    def shapes_of(spec: RunSpec) -> dict[str, str]:
        names = [name for name in spec.serves if spec.types[name] in _own_types(spec)]
        request = Request(str(home.root), spec, spec, [], new.code_from, shapes=names)
        return {name: found.message for name, found in _played(request, threading.Event()).items()}

    update, notes = old_work.update(shapes_of) if old_work else (new, [])
    return update, [*warnings, *notes]


def _own_types(spec: RunSpec) -> set[str]:
    """Return the types whose classes a playback may import. Sandboxed code is not trusted outside its sandbox."""
    pools = (use.spec for use in spec.pools if not use.spec.is_sandboxed)
    return {kind for pool in pools for kind, entry in pool.types.items() if not entry.startswith(OWN_CODE)}


def _lost_endings(new: RunSpec, running: Sequence[RunSpec]) -> list[Finding]:
    """Return a finding if an unfinished run may end with a call of a capability that the release has removed."""
    lost, after = set[str](), new.manifests()
    for run in {run.plan_source: run for run in running if run.run and not run.serves}.values():
        plan, before = stored_plan(run.plan_source, run.plan_file), run.manifests()
        for call in filter(
            None, (*(task.compensate for task in plan.tasks.values()), *plan.closing.values())
        ):
            was, stays = (
                call.capability in manifests.get(call.agent or "", {}).get("capabilities", ())
                for manifests in (before, after)
            )
            if was and not stays:
                lost.add(f"{call.agent}.{call.capability} is gone ({run.run})")
    harm = "would break a compensation or a `finally` task of unfinished runs"
    return [Finding(harm, sorted(lost), "keep the capability until those runs have ended")] if lost else []


class _Playback:
    """Tries the stored work and states with the code of `new`, and collects the verdicts."""

    def __init__(self, home: Home, new: RunSpec, stop: threading.Event, old_work: OldWork | None) -> None:
        self._home, self._new, self._stop, self._old_work = home, new, stop, old_work
        self.works: dict[str, str] = {}  # The `AGENT.CAPABILITY` of each waiting transcript, by its id.
        self.stopped: list[Verdict] = []
        self.warnings: list[str] = []
        self._misfits: list[str] = []
        self._unknown: list[str] = []

    def replay(self, runs: Sequence[RunSpec]) -> None:
        """Replay the waiting work of runs that have the same code."""
        old, (works, is_complete) = runs[0], _waiting(self._home, runs)
        is_all_new = self._old_work is None or not (self._old_work.earlier or self._old_work.is_asked)
        logs = (
            {} if is_all_new else dict(zip(works, map(transcript_reader(self._home).log, works), strict=True))
        )
        begun = {id: log.work for id, log in logs.items() if log}
        if self._old_work:
            works = {
                id: name for id, name in works.items() if not (id in begun and self._old_work.has(begun[id]))
            }
        self.works |= works
        new = self._played(old, self._new, list(works))
        failed = [verdict.work for verdict in new.values() if verdict.code]
        before = self._played(old, old, [] if has_v1_code(old) else failed)
        verdicts = (new.get(id) or Verdict(id, message=NOT_PLAYED) for id in works)
        unknown = []
        for verdict in (verdict for verdict in verdicts if verdict.message or verdict.code):
            id = verdict.work
            if (why := self._old_work.take(begun[id]) if self._old_work and id in begun else "") is None:
                continue
            more = f"; it cannot finish on the old release, since {why}" if why else ""
            explained = msgspec.structs.replace(verdict, message=verdict.message + more)
            if id in before and not before[id].code:
                self.stopped.append(explained)
            else:
                unknown.append(self._line(explained))
        unknown += [] if is_complete else [f"only the latest transcripts were searched in {SEARCH_S_MAX:g} s"]
        if has_v1_code(old):
            self.warnings += (
                [str(Finding("work that waits could not be played back", unknown, ""))] if unknown else []
            )
        else:
            self._unknown += unknown

    def load(self, states: Mapping[str, list[str]]) -> None:
        """Load the states of the agents that get new code."""
        types, own = self._new.types, _own_types(self._new)
        moving = {
            name: older
            for name, agents in states.items()
            if types.get(name) in own
            and (older := [agent for agent in agents if type_of(agent) != types[name]])
        }
        verdicts = self._played(self._new, self._new, [], moving)
        self._misfits = [verdict.message for verdict in verdicts.values() if verdict.code]
        self._unknown += [f"the states of {name}: {NOT_PLAYED}" for name in moving if name not in verdicts]

    def findings(self) -> list[Finding]:
        stopped = Finding(
            f"would stop work that waits ({len(self.stopped)} of {len(self.works)})",
            [self._line(verdict) for verdict in self.stopped],
            'keep the old code for that work in the `else` of `if await ctx.patched("NAME")`; '
            "or, for a service on Ray, add --finish-old to `aip submit --update`; "
            "or let this work end first, or cancel it: `aip transcript list --state waiting`",
        )
        misfits = Finding(
            "cannot read stored states", self._misfits, "convert an older state in `on_upgrade`"
        )
        unknown = Finding(
            f"may stop work that could not be played back ({len(self._unknown)})",
            self._unknown,
            "a playback has no network and no other agents, so let this work end first, or try it with `aip rehearse`",
        )
        return [finding for finding in (stopped, misfits, unknown) if finding.items]

    def _line(self, verdict: Verdict) -> str:
        id = "" if verdict.work in verdict.message else f" ({verdict.work})"
        return f"{self.works[verdict.work]}: {verdict.message}{id}"

    def _played(
        self, running: RunSpec, version: RunSpec, works: list[str], states: dict[str, list[str]] | None = None
    ) -> dict[str, Verdict]:
        request = Request(str(self._home.root), running, version, works, self._new.code_from, states or {})
        return _played(request, self._stop) if works or states else {}


def kind_warnings(old: RunSpec, new: RunSpec) -> list[str]:
    """Return a warning for each capability that can no longer read the records of its work (semantics W36).

    The store cannot tell this, since it concerns the work that a crash cuts off while the release arrives.
    """
    before, after = (
        {
            f"{agent}.{name}": (declared.get("effect"), bool(declared.get("durable")))
            for agent, manifest in spec.manifests().items()
            for name, declared in manifest["capabilities"].items()
        }
        for spec in (old, new)
    )
    return [
        f"{name} has changed its `effect=` or `durable=`, so work that a crash has just cut off may act again; "
        "give a capability a new name when you change these"
        for name, (effect, durable) in after.items()
        if name in before and (before[name][0] != effect or durable < before[name][1])
    ]


def class_spec(pool: PoolSpec, kind: str, manifest: dict[str, Any], folder: Path | str = "") -> RunSpec:
    """Describe a version of a class whose agents belong to no run, as a plan that gives them a `key`."""
    name = plain_type(kind)
    agents = {name: {"use": pool.types[kind], "key": "any"}}
    plan = {"apiVersion": API_VERSION, "kind": "Plan", "metadata": {"name": "upgrade"}, "agents": agents}
    plan["tasks"] = {"any": {"agent": name, "capability": "any"}}
    alone = msgspec.structs.replace(pool, types={kind: pool.types[kind]})
    return RunSpec(
        *("", json.dumps(plan).encode(), "plan.yaml", codec.encode({}), {name: kind}),
        *([PoolUse(alone, {kind: manifest})], "", 0.0),
        project=project_of(kind),
        code_from=str(folder),
        bundle=Path(pool.code_root).name,
    )


def runs_of(home: Home, new: RunSpec, *, with_tasks: bool = False) -> list[RunSpec]:
    """Return the running service that a release is for. In an application, its runs `with_tasks` get the new code too."""
    runs = (run for run in unfinished_runs(home) if (run.project, run.plan) == (new.project, new.plan))
    return [run for run in runs if run.serves or (with_tasks and not run.rehearsal)]


def _waiting(home: Home, runs: Sequence[RunSpec]) -> tuple[dict[str, str], bool]:
    """Return a map from transcript id to `AGENT.CAPABILITY` for the runs' waiting work, and whether the search finished in
    time.
    """
    reader, until_s, works = transcript_reader(home), time.monotonic() + SEARCH_S_MAX, dict[str, str]()
    held = last_upgrade(home).held

    def is_played(id: str, run: RunSpec) -> bool:
        if (run.run and not held) or (log := reader.log(id)) is None:
            return bool(run.run)
        is_of_class = is_standing(agent := log.work.agent) and project_of(agent) == run.project
        return log.work.labels.get("message") not in held and bool(run.run or is_of_class)

    for run in runs:
        before: str | None = ""
        while before is not None:
            if time.monotonic() > until_s:
                return works, False
            agent = "" if run.run else next(iter(run.types))
            page = reader.transcripts(
                run=run.run, agent=agent, state="waiting", limit=LISTED_MAX, before=before
            )
            rows = (row for row in page["transcripts"] if is_played(row["id"], run))
            works |= {row["id"]: f"{row['agent']}.{row['capability']}" for row in rows}
            before = page["next"]
    return works, True


def _played(request: Request, stop: threading.Event) -> dict[str, Verdict]:
    command, until_s = [sys.executable, "-P", "-m", PROGRAM], time.monotonic() + PLAYBACK_S_MAX
    with (
        tempfile.TemporaryFile() as given,
        tempfile.TemporaryFile() as output,
        tempfile.TemporaryDirectory() as scratch,
    ):
        given.write(msgspec.msgpack.encode(request))
        given.seek(0)
        with subprocess.Popen(  # noqa: S603 - the command is fixed
            command,
            stdin=given,
            stdout=output,
            stderr=subprocess.DEVNULL,
            env=environment() | {"TMPDIR": scratch},
        ) as replay:
            while replay.poll() is None and time.monotonic() < until_s and not stop.wait(LOOK_EVERY_S):
                pass
            replay.kill()
        output.seek(0)
        verdicts = [msgspec.json.decode(line, type=Verdict) for line in output.read().split(b"\n")[:-1]]
    return {verdict.work: verdict for verdict in verdicts}
