"""Starts the replicas of agents that should be running from the beginning of a run (`run.py`)."""

from __future__ import annotations

import asyncio
import time

from aip.base.ids import PLAN_RULES
from aip.errors import AIPError
from aip.orchestration.machine.run_lifecycle import RunState
from aip.runtime.delivery.mailbox import PASSED_ON
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.sessions import PLAN_SETTING

from .attempted_run import AttemptedRun

START_AGAIN_S = 0.5


async def start_replicas(active: AttemptedRun) -> None:
    warm = [address for pool in active.spec.pools for address in pool.warm]
    # With many replicas, first let the run send the task attempts that are due. Then start only the replicas that got no
    # attempt. A start request would wait behind a replica's attempt, and time out.
    if len(warm) > active.site.limits.density:
        while active.driver.due_s <= time.time() and not active.driver.over:  # noqa: ASYNC110 - a long step is in progress
            await asyncio.sleep(START_AGAIN_S)
        busy = {
            active.agents.of(attempt.agent, attempt.replica)
            for attempt in active.machine.run.in_flight.values()
            if attempt.agent
        }
        warm = [address for address in warm if address not in busy]
    await asyncio.gather(*(_start_replica(active, address) for address in warm))


async def _start_replica(active: AttemptedRun, address: str) -> None:
    """Start one replica. Temporary errors are retried, since its cell may still be starting."""
    while active.machine.run.state in (RunState.RUNNING, RunState.HELD):
        credential = active.people.credential(time.time() + active.site.limits.call_timeout_s)
        labels = (label for label in active.plan.labels.items() if label[0] in (PLAN_SETTING, PLAN_RULES))
        start = active.cell.request(
            f"run/{active.run}",
            # `PASSED_ON` sends this request without a sequence number. With a number, it could arrive before an earlier
            # call of the run. The agent's cell would then refuse that call as out of order.
            PASSED_ON,
            address,
            "aip.start",
            {},
            **Authority(active.spec.project, credential, active.run, session=active.run).fields(*labels),
        )
        try:
            await active.cell.dispatch(start)
            return
        except AIPError as error:
            if not error.retryable:
                return  # The first call to this replica reports the error.
        await asyncio.sleep(START_AGAIN_S)
