"""Follows up each update of a service: resumes the work that earlier code could not replay, and watches for failures (R14).

Messages that have stopped with `steps.diverged` are retried once after each change of the code. A retry that does not fit either
stops again before it acts. Messages that have failed by a fault of earlier code are named in the log, or retried too if the plan
has `retry_after_update`. For `limits.update_watch_s`, the update is also on trial:

    1  The update stores the previous version next to the new one. The previous version's failure counts are the baseline.
    2  The broker and the new cells are polled for failures once a second. `aip/runtime/state/update_verdict.py` judges them.
    3  A verdict against the update is stored, and listed as stranded work until a person decides or updates again.

The new code keeps running, since bad input looks like a bug, and old code pays old amounts. With `on_failing_update: rollback`:

    3  A rollback updates the service to the stored previous version. The same write stores the reason.
    4  The broker retries the messages that failed since the update. It does so again after the faulty version's last turns.

All of this is stored in the run's specification, so a restarted orchestrator can continue. It loses only the failure counts of
cells that have exited. An application's earlier release has taken its counts along, so its baseline has no failures.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import msgspec

from aip.errors import AgentLost, AIPError
from aip.migrations.stored_code import has_v1_code
from aip.runtime.failure_selection import CODE_FAULTS, Selection, is_code_fault, new_code_notice
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.update_verdict import Outcomes, fails, summed
from aip.runtime.stranded import Stranded
from aip.runtime.tick import next_tick
from aip.runtime.waits import DIVERGED
from aip.storage import stores

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from ..records.run_spec import OnTrial, Rollback, RunSpec, read_spec
from .pools import Pools

LOOK_EVERY_S = 1.0
COUNT_S = 5.0  # The timeout for a cell's counts. A slower cell is asked again at the next check.
# Failed messages are retried twice, this many seconds after a rollback. The second retry covers turns of the faulty version
# that were still running at the first.
RETRY_AFTER_S = (2.0, 120.0)
# After a rollback, a failed message is retried only if its error code has one of these prefixes. So messages that the guard
# refused are not retried.
RETRIED = (*CODE_FAULTS, "steps")
RESUME_AGAIN_S = 10.0  # The pause before the broker is asked again for retries that it has refused.
NEWS_S = 86_400.0  # How long a rollback stays listed, for notification receivers that were unreachable.
ROLLED_BACK_BY, RESUMED_BY = "aip:rollback", "aip:update"
_AWAY = (AIPError, NotSent, CellLost, TimeoutError, OSError)

_log = logging.getLogger("aip.embedded")


class UpdateWatch:
    """Watches service updates. `roll_back` restores the previous version, unless the service has changed since.

    `report` stores a verdict for a person instead. `log` writes an error about an agent into a run's log.
    """

    def __init__(
        self,
        process: Process,
        pools: Pools,
        roll_back: Callable[[RunSpec, Rollback], Awaitable[None]],
        report: Callable[[RunSpec, Rollback], Awaitable[None]],
        log: Callable[[str, str, str], None],
    ) -> None:
        self._process = process
        self._pools = pools
        self._roll_back, self._report = roll_back, report
        self._log = log
        self.specs: dict[str, RunSpec] = {}  # The specs of services that are still followed up, by run.
        self._resume_at_s: dict[str, float] = {}  # When each run's diverged messages are to be retried.
        # Outcomes by run, cell process and type.
        self._counts: dict[str, dict[str, dict[str, Outcomes]]] = {}
        self.has_read = asyncio.Event()
        self._retried_until_s: dict[str, float] = {}
        self._problems: dict[str, str] = {}  # Each run's last problem that was written to the audit log.

    async def trial_of(self, known: RunSpec, fresh: RunSpec) -> OnTrial | None:
        """Start counting failed turns for an update from the specification `known` to `fresh`.

        Return an `OnTrial` with the old version and its failure counts, which a rollback decision needs. If the update changes
        no agent, return the previous update's `OnTrial`. Return None if `limits.update_watch_s` is 0, or if the old version
        cannot run.
        """
        if fresh.types == known.types:
            return known.on_trial
        if not self._process.site.limits.update_watch_s or has_v1_code(known):
            return None
        before = msgspec.structs.replace(known, on_trial=None, rollback=None)
        if self._process.host.is_embedded:  # The previous code cannot return here, so it is not kept.
            return OnTrial(
                msgspec.structs.replace(before, pools=[], plans={}, schedules=[]), self._process.clock(), {}
            )
        counts = (await self._count(known, _judged(known).values(), restart=True)).values()
        await self._count(fresh, _judged(fresh).values(), restart=True)  # Reset any earlier counts.
        lost = await self._lost(known, self._process.clock() - self._process.site.limits.update_watch_s)
        old = {name: _of(kind, counts).with_lost(lost[name]) for name, kind in _judged(known).items()}
        baseline = {
            name: (outcomes.turns, outcomes.failures, outcomes.rejected) for name, outcomes in old.items()
        }
        return OnTrial(before, self._process.clock(), baseline)

    def follow(self, spec: RunSpec) -> None:
        """Switch to watching the specification that has just become active."""
        previous = self.specs.get(spec.run)
        if previous is None or previous.on_trial != spec.on_trial:
            self._counts.pop(spec.run, None)
        self.specs[spec.run], self._resume_at_s[spec.run] = spec, 0.0

    async def keep(self) -> None:
        known = set[str]()
        checks: dict[str, asyncio.Task[None]] = {}  # One task per run, since a rollback may take minutes.
        while True:
            before, known = known, {pool.spec.run for pool in self._pools.by_name.values()} - {""}
            for run in known - before:
                with contextlib.suppress(AIPError):  # Starting the run reports an unreadable spec.
                    spec = await asyncio.to_thread(read_spec, self._process.site.home, run)
                    if run not in self.specs:
                        self.follow(spec)
            self.has_read.set()
            checks = {run: look for run, look in checks.items() if not look.done()}
            checks |= {run: self._process.task(self._look(run)) for run in self.specs.keys() - checks.keys()}
            await next_tick(LOOK_EVERY_S)

    async def _look(self, run: str) -> None:
        if self._process.host.is_deploying:
            return
        spec, now = self.specs[run], self._process.clock()
        # An earlier release may have stored a trial whose old version can no longer run.
        trial = None if spec.on_trial and has_v1_code(spec.on_trial.before) else spec.on_trial
        is_watched = trial is not None and now < trial.since_s + self._process.site.limits.update_watch_s
        is_news = spec.rollback is not None and now < spec.rollback.at_s + NEWS_S
        is_open = is_watched or is_news or run in self._resume_at_s or (trial and trial.failing)
        if not is_open or not self._pools.served_by(run):
            for table in (self.specs, self._counts, self._retried_until_s, self._problems, self._resume_at_s):
                table.pop(run, None)
            return
        if self._resume_at_s.get(run, math.inf) <= now:
            await self._resume(spec)
        verdict = None
        try:
            if trial and is_watched and (verdict := trial.failing or await self._verdict(spec)):
                if spec.rolls_back and self._can_roll_back(spec) and not self._is_unreported(spec):
                    await self._roll_back(spec, verdict)
                elif not trial.failing:
                    await self._report(spec, verdict)
            elif is_news:
                await self._retry(spec)
        except _AWAY as error:  # For example, a kill order refuses it. The next check retries.
            if self._problems.get(run) != (problem := str(error)[:500]):
                self._problems[run] = problem
                self._process.feed.note("run.rollback_waits", run, {"error": problem})
                if verdict is not None:
                    hint = f"; {error.hint}" if isinstance(error, AIPError) and error.hint else ""
                    self._log(run, verdict.agent, f"the failing update is not rolled back: {problem}{hint}")

    def _can_roll_back(self, spec: RunSpec) -> bool:
        return bool(spec.on_trial and spec.on_trial.before.pools) and not self._process.host.is_embedded

    def _is_unreported(self, spec: RunSpec) -> bool:
        """Return whether a rollback has been refused, and no person was told yet."""
        return spec.run in self._problems and not (spec.on_trial and spec.on_trial.failing)

    async def _resume(self, spec: RunSpec) -> None:
        """Retry the messages that have diverged between the first and the latest change of the code, and earlier clean-ups.

        A retry that diverges again does so after the latest change, so this may be repeated.
        """
        process, (first_s, latest_s) = self._process, spec.changed_s or (spec.submitted_at,) * 2
        self._resume_at_s[spec.run] = again_s = process.clock() + RESUME_AGAIN_S
        with contextlib.suppress(*_AWAY):
            if stores.has_messages(process.site.home):
                chosen = Selection(
                    DIVERGED, spec.plan, first_s, latest_s, run=spec.run, run_since_s=spec.submitted_at
                )
                if (await BrokerClient(process.peers).retry_failed(chosen, RESUMED_BY, spec.project))["left"]:
                    return
                if spec.changed_s and not await self._offer_fix(spec, latest_s):
                    return
            if self._resume_at_s[spec.run] == again_s:  # Otherwise a further update has come meanwhile.
                del self._resume_at_s[spec.run]

    async def _offer_fix(self, spec: RunSpec, changed_s: float) -> bool:
        """Retry or name the messages that have failed in the code before `changed_s`. Return False if a retry was refused."""
        process, broker, left = self._process, BrokerClient(self._process.peers), 0
        chosen = Selection(agent=spec.plan, until_s=changed_s)
        for cause in CODE_FAULTS if spec.retry_after_update_s else ():
            young = msgspec.structs.replace(
                chosen, cause=cause, sent_since_s=process.clock() - spec.retry_after_update_s
            )
            left += (await broker.retry_failed(young, RESUMED_BY, spec.project))["left"]
        if process.host.is_embedded and not left:  # On a platform, `aip submit --update` names them.
            rows = await broker.failures(chosen, spec.project)
            if count := sum(
                row["count"] for row in rows if row["kind"] == "failed" and is_code_fault(row["cause"])
            ):
                _log.warning("%s", new_code_notice(count, spec.plan))
        return not left

    def failing(self) -> list[Stranded]:
        return [
            self.row(spec, spec.on_trial.failing)
            for spec in self.specs.values()
            if spec.on_trial and spec.on_trial.failing
        ]

    def row(self, spec: RunSpec, verdict: Rollback) -> Stranded:
        """Describe a failing update. Its id is new for each update, so that a late decision cannot undo the next one."""
        id = "u-" + hashlib.sha256(repr((spec.run, verdict.since_s)).encode()).hexdigest()[:16]
        about = spec.project, spec.plan, str(verdict), verdict.at_s, spec.submitted_by, spec.run, spec.plan
        return Stranded(id, "failing_update", *about, can_roll_back=self._can_roll_back(spec))

    async def _retry(self, spec: RunSpec) -> None:
        """After a rollback, retry the messages that failed since the bad update.

        Only failures before a fixed time are retried (`RETRY_AFTER_S`), so no message is retried forever.
        """
        rollback, process = spec.rollback, self._process
        assert rollback is not None
        ends_s = (rollback.at_s + after_s for after_s in RETRY_AFTER_S)
        until_s = max((end_s for end_s in ends_s if end_s <= process.clock()), default=0.0)
        if until_s <= self._retried_until_s.get(spec.run, 0.0):
            return
        for cause in RETRIED if stores.has_messages(process.site.home) else ():
            chosen = Selection(cause, spec.plan, rollback.since_s, until_s, run=spec.run)
            await BrokerClient(process.peers).retry_failed(chosen, ROLLED_BACK_BY, spec.project)
        self._retried_until_s[spec.run] = until_s

    @handles(OrchestratorClient.rollbacks)
    async def _rollbacks(self) -> list[dict[str, Any]]:
        # Wait until all run specifications are read, so that the list is complete. The notifier polls this list. If a rollback
        # were missing once, the notifier would treat it as new in the next poll.
        await self.has_read.wait()
        return [
            {
                "run": spec.run,
                "plan": spec.plan,
                "project": spec.project,
                **msgspec.structs.asdict(spec.rollback),
            }
            for spec in self.specs.values()
            if spec.rollback is not None
        ]

    async def _verdict(self, spec: RunSpec) -> Rollback | None:
        trial, counts = spec.on_trial, self._counts.setdefault(spec.run, {})
        assert trial is not None
        counts |= await self._count(spec, _judged(spec).values())
        lost = await self._lost(spec, trial.since_s)
        has_new_models = any(
            name.startswith("models.") and trial.before.types.get(name) != kind
            for name, kind in spec.types.items()
        )
        for name, kind in _judged(spec).items():
            new = _of(kind, counts.values()).with_lost(lost[name])
            old = Outcomes(*trial.baseline.get(name, (0, 0, 0)))
            if has_new_models:
                new, old = new.with_rejected(), old.with_rejected()
            if fails(new, old):
                return Rollback(
                    trial.since_s, self._process.clock(), name, new.turns, new.failures, new.cause
                )
        return None

    async def _lost(self, spec: RunSpec, since_s: float) -> Counter[str]:
        """Count, for each agent, the dead letters whose last attempt lost its process."""
        lost = Counter[str]()
        if stores.has_messages(self._process.site.home):
            with contextlib.suppress(*_AWAY):
                chosen = Selection(AgentLost.code, spec.plan, since_s)
                request = BrokerClient(self._process.peers).failures.once(chosen, spec.project)
                for row in await asyncio.wait_for(request, COUNT_S):
                    if row["kind"] == "failed":
                        lost[row["agent"].removeprefix(f"{spec.plan}.")] += row["count"]
        return lost

    async def _count(
        self, spec: RunSpec, kinds: Collection[str], *, restart: bool = False
    ) -> dict[str, dict[str, Outcomes]]:
        """Return the turn outcomes of the agent types `kinds`, by `cell#generation` and type. Skip cells that do not answer."""
        found = {}

        async def ask(name: str, generation: int) -> None:
            with contextlib.suppress(*_AWAY):
                request = CellClient(self._process.peers, name).outcomes.once(list(kinds), restart)
                found[f"{name}#{generation}"] = await asyncio.wait_for(request, COUNT_S)

        uses = (use for use in spec.pools if not use.spec.types.keys().isdisjoint(kinds))
        pools = filter(None, (self._pools.by_name.get(use.spec.pool) for use in uses))
        await asyncio.gather(
            *(ask(name, cell.generation) for pool in pools for name, cell in pool.members.items())
        )
        return found


def _judged(spec: RunSpec) -> dict[str, str]:
    """Map a service's agent names to their types, leaving out models and tool servers.

    An error of a model or tool server counts against an update only if it makes an agent's turn fail.
    """
    return {name: kind for name, kind in spec.types.items() if not name.startswith(("models.", "tools."))}


def _of(kind: str, counts: Collection[dict[str, Outcomes]]) -> Outcomes:
    return summed(by_type[kind] for by_type in counts if kind in by_type)
