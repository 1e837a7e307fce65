"""Reads what waits for people from the runs, the broker, the shard and the ledger, for the receivers under `notify`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any

from aip.errors import AIPError
from aip.governance.notify.waiting import Waiting
from aip.ids import name_in_plan, name_of_key, plain_type
from aip.projects import DEFAULT
from aip.results.runs import RunView
from aip.runtime.failure_selection import Selection, failure_id
from aip.runtime.ports import CellLost, NotSent
from aip.stored_runs.index import RunIndex
from aip.stored_runs.listing import RunList

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient
from ..clients.shard import ShardClient

ASK_S = 5.0
FAILED_AGAIN_S = 3_600.0  # Further failures of one cause are news once in each such period.
_AWAY = (AIPError, NotSent, CellLost, OSError)


class WaitingWork:
    def __init__(self, process: Process) -> None:
        self._peers, self._home = process.peers, process.site.home
        self._index = RunIndex(self._home)
        self._broker = BrokerClient(self._peers, timeout_s=ASK_S)
        self._orchestrator = OrchestratorClient(self._peers, timeout_s=ASK_S)

    async def read(self) -> tuple[list[Waiting], str]:
        """All that waits, and the error of a source that could not be read."""
        found, problem = list[Waiting](), ""
        for source in (self._of_runs, self._of_messages, self._failures, self._rollbacks, self._doubts):
            try:
                found += [one async for one in source()]
            except Exception as error:  # noqa: BLE001 - it is audited, and must not end the kill switch's process
                problem = f"{type(error).__name__}: {error}"
        return found, problem

    async def _of_runs(self) -> AsyncIterator[Waiting]:
        live: dict[str, RunView] = {}
        for run in (await self._orchestrator.status())["active_runs"]:
            with suppress(*_AWAY):  # Then its journal is read.
                live[run] = await asyncio.wait_for(RunClient(self._peers, run).short.once(), ASK_S)
        runs = RunList(self._index.rows, self._home, lambda names: self._index.rows_of(names, live.get))
        spent = [one for one in await self._orchestrator.budgets() if one["state"] == "spent"]
        for row in await asyncio.to_thread(runs.unfinished):
            if row["project"] is None:
                continue
            run, plan, project = row["run"], row["plan"], row["project"] or DEFAULT
            for gate in row["gates"]:
                if "doubt" not in gate and "schema" not in gate:
                    yield _approval(
                        f"{run}/{gate['task']}",
                        project,
                        f"{gate['task']} of {plan}",
                        row["submitted_by"],
                        gate,
                    )
            limits = [one for one in spent if one["run"] == run]
            if row["out_of_budget"]:
                occasion = row["reason"], row["usd_micro_max"]
                yield Waiting(
                    "budget", run, project, plan, {"requested_by": row["submitted_by"]}, None, occasion
                )
            for one in () if row["tasks"] else limits:
                facts = {name: one.get(name) for name in ("budget", "limit", "renews_at_s")}
                yield Waiting("budget", run, project, plan, facts, None, facts)

    async def _of_messages(self) -> AsyncIterator[Waiting]:
        for one in await self._broker.waiting("") if (self._home.state / "broker").exists() else ():
            if one["kind"] == "approval":
                id, sender = f"{one['message']}/{one['approval']}", one["sender"]
                by = (
                    name_of_key(sender.removeprefix("client/"))
                    if sender.startswith("client/")
                    else _name(sender)
                )
                yield _approval(id, one["project"] or DEFAULT, "a message", by, one)

    async def _failures(self) -> AsyncIterator[Waiting]:
        for one in await self._broker.failures(Selection()) if (self._home.state / "broker").exists() else ():
            facts = {"cause": one["cause"], "count": one["count"], "message": one["messages"][0]}
            period = one["last_at"] // FAILED_AGAIN_S if one["kind"] == "failed" else None
            project = one["project"] or DEFAULT
            yield Waiting(one["kind"], failure_id(one), project, one["agent"], facts, None, (project, period))

    async def _rollbacks(self) -> AsyncIterator[Waiting]:
        for one in await self._orchestrator.rollbacks():
            facts = {name: one[name] for name in ("agent", "turns", "failures", "cause")}
            yield Waiting(
                "rollback", one["run"], one["project"] or DEFAULT, one["plan"], facts, None, one["at_s"]
            )

    async def _doubts(self) -> AsyncIterator[Waiting]:
        for one in await ShardClient(self._peers, timeout_s=ASK_S).doubts():
            facts = {"requested_by": one.person, "approvers": one.approvers, "run": one.run}
            yield Waiting("doubt", one.id, one.project or DEFAULT, f"{_name(one.agent)}.{one.effect}", facts)


def _name(address: str) -> str:
    """An agent without its key, which may be data."""
    return name_in_plan(address) or plain_type(address)


def _approval(id: str, project: str, work: str, by: str, asked: Mapping[str, Any]) -> Waiting:
    about = f"{asked['agent'].partition('/')[0]}.{asked['capability']}" if asked.get("agent") else work
    facts = {"requested_by": by, "approvers": asked["approvers"]}
    arguments = asked.get("arguments") if asked.get("is_unlabelled") else None
    return Waiting("approval", id, project, about, facts, arguments, asked.get("generation"))
