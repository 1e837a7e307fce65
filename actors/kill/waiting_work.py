"""Finds the work that needs a person's attention, such as approvals, so that notifications can be sent for it.

The receivers of notifications are set under `notify` in aip.yaml. `aip/runtime/guard/waiting.py` defines what can wait for a
person. That includes messages in the broker. If many of those are waiting, each poll reads only the new ones. The full list is
then reread every `WHOLE_EVERY_S`.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from aip.base.ids import name_of_key, plain_type
from aip.errors import AIPError
from aip.governance.notify.waiting import Waiting
from aip.governance.projects import DEFAULT
from aip.runtime.failure_selection import Selection
from aip.runtime.guard import waiting
from aip.runtime.guard.waiting import Reader, WaitQuery
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.doubt import Doubt
from aip.runtime.state.doubt_index import DoubtIndex
from aip.runtime.state.open_doubts import Call, equal_groups, with_equal_requests
from aip.storage import stores

from ..base.open_runs import ASK_S, OpenRuns
from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient, all_doubts
from ..clients.stranded import all_stranded

FAILED_AGAIN_S = 3_600.0  # Repeated failures with one cause are announced once per period of this length.
PAGE = 1_000
WHOLE_EVERY_S = 600.0
KINDS = ("approval", "question", "login")
NOBODY = Reader("aip", may_decide=False)


class WaitingWork:
    def __init__(self, process: Process, reads_chats: bool = False) -> None:
        self._reads_chats, self._spoken_since_s = reads_chats, 0.0
        self._peers, self._home = process.peers, process.site.home
        self._runs = OpenRuns(process)
        self._broker = BrokerClient(self._peers, timeout_s=ASK_S)
        self._orchestrator = OrchestratorClient(self._peers, timeout_s=ASK_S)
        # The messages that wait for a person. A poll drops those that need no further notification. They reappear when the
        # broker's full list is next read.
        self._held: list[Waiting] = []
        self._after, self._whole_at = "", 0.0
        self._in_doubt, self._index = dict[str, Doubt](), DoubtIndex()
        self._open_runs: Sequence[Mapping[str, Any]] = ()

    async def read(self, is_due: Callable[[Waiting], bool]) -> tuple[list[Waiting], bool, str]:
        """Return (the items that wait for a person, whether that list is complete, an error text).

        The error text is "" unless a source of items could not be read. `is_due` returns whether an item still needs a
        notification.
        """
        if time.monotonic() >= self._whole_at:
            self._held, self._after, self._spoken_since_s = [], "", 0.0
        is_whole, self._held = not (self._after or self._spoken_since_s), list(filter(is_due, self._held))
        waits, problem = list[Waiting](), ""
        # The effects in doubt are read first, since the notification of an approval mentions them.
        for source in (self._doubts, self._of_runs, self._of_messages, self._rollbacks, self._stranded):
            try:
                waits += [wait async for wait in source()]
            except Exception as error:  # noqa: BLE001 - the error is audited, and must not end the kill switch's process
                problem = f"{type(error).__name__}: {error}"
        if is_whole:
            self._whole_at = time.monotonic() + WHOLE_EVERY_S if len(self._held) > PAGE else 0.0
        return waits, is_whole and not problem, problem

    async def _of_runs(self) -> AsyncIterator[Waiting]:
        spent = [budget for budget in await self._orchestrator.budgets() if budget["state"] == "spent"]
        runs = self._open_runs = await self._runs.read()
        rows = (row for run in runs for row in waiting.of_run(run, "", lambda _: lambda *_: False, ()))
        for wait in await self._warned([row for row in rows if row["kind"] in KINDS]):
            yield wait
        for run in runs:
            for budget in () if run["tasks"] else spent:
                if budget["run"] == run["run"]:
                    facts = {name: budget.get(name) for name in ("budget", "limit", "renews_at_s")}
                    yield Waiting(
                        "budget", run["run"], run["project"] or DEFAULT, run["plan"], facts, None, facts
                    )
            if run["out_of_budget"]:
                by, occasion = {"requested_by": run["submitted_by"]}, (run["reason"], run["usd_micro_max"])
                yield Waiting(
                    "budget", run["run"], run["project"] or DEFAULT, run["plan"], by, None, occasion
                )

    async def _of_messages(self) -> AsyncIterator[Waiting]:
        if not stores.has_messages(self._home):
            return
        while True:
            page = await self._broker.waits(NOBODY, WaitQuery(True, KINDS, after=self._after, limit=PAGE))
            self._held += await self._warned(page["rows"])
            self._after = waiting.cursor(page["rows"][-1]) if page["rows"] else self._after
            if not page["next"]:
                break
        if self._reads_chats:
            asked_at_s = time.time()
            for project, sender, agent, conversation, turn in await self._broker.chat_spoken(
                self._spoken_since_s
            ):
                to = {"person": name_of_key(sender.partition("/")[2]), "conversation": conversation}
                self._held.append(Waiting("chat", turn, project, plain_type(agent), to))
            self._spoken_since_s = asked_at_s
        for held in self._held:
            yield held
        for failure in await self._broker.failures(Selection()):
            facts = {"cause": failure["cause"], "count": failure["count"], "message": failure["messages"][0]}
            period = failure["last_at"] // FAILED_AGAIN_S if failure["kind"] == "failed" else None
            id, project = waiting.of_failure(failure)["id"], failure["project"] or DEFAULT
            yield Waiting(failure["kind"], id, project, failure["agent"], facts, None, (project, period))

    async def _warned(self, rows: Sequence[Mapping[str, Any]]) -> list[Waiting]:
        """Convert rows to items that mention the effects in doubt and the equal requests."""
        of_broker = []
        if (groups := equal_groups(*rows)) and stores.has_messages(self._home):
            # An outage of the broker must not hold back the approvals of runs. `_of_messages` reports it.
            with suppress(AIPError, NotSent, CellLost):
                of_broker = await self._broker.equal_requests(groups)
        return [_of_row(row, self._index) for row in with_equal_requests(rows, of_broker, self._open_runs)]

    async def _rollbacks(self) -> AsyncIterator[Waiting]:
        for rollback in await self._orchestrator.rollbacks():
            facts = {name: rollback[name] for name in ("agent", "turns", "failures", "cause")}
            yield Waiting(
                "rollback",
                rollback["run"],
                rollback["project"] or DEFAULT,
                rollback["plan"],
                facts,
                None,
                rollback["at_s"],
            )

    async def _stranded(self) -> AsyncIterator[Waiting]:
        shard = ShardClient(self._peers, timeout_s=ASK_S)
        for work in await all_stranded(self._home, self._orchestrator, shard, self._broker):
            facts = {"cause": work.cause, "run": work.run, "count": work.dropped and work.dropped.count}
            yield Waiting(work.kind, work.id, work.project or DEFAULT, work.about, facts, None, work.occasion)

    async def _doubts(self) -> AsyncIterator[Waiting]:
        doubts = await all_doubts(ShardClient(self._peers, timeout_s=ASK_S), with_closed=True)
        before, self._in_doubt = self._in_doubt, {doubt.id: doubt for doubt in doubts}
        for id in before.keys() | self._in_doubt.keys():
            if before.get(id) != self._in_doubt.get(id):
                self._index.put(id, self._in_doubt.get(id))
        for doubt in doubts:
            if not (doubt.is_closed or doubt.is_retried):
                yield _of_row(waiting.of_doubt(doubt, {}, False))


def _of_row(row: Mapping[str, Any], doubts: DoubtIndex | None = None) -> Waiting:
    """Convert a row to a `Waiting`. An agent appears by name only, since its key may contain sensitive data."""
    kind, agent = waiting.kind_of(row), waiting.agent_of(row)
    work = f"{row['task']} of {row['plan']}" if row["task"] else "a message" if kind == "approval" else agent
    facts = {"requested_by": row["requested_by"] or row["sender"], "approvers": row["approvers"]}
    about = f"{agent}.{row['capability']}" if row["agent"] else work
    if equal := row["equal_requests"]:
        about, facts = f"{about}, which equals the request {equal[0]}", facts | {"equal_requests": equal}
    ids, warning = (doubts and (call := Call.of(row)) and doubts.caution(call)) or ([], "")
    if ids:
        about = f"{about}, which may repeat an effect that is or was in doubt"
        facts |= {"doubts": ids, "warning": warning}
    return Waiting(
        kind,
        row["id"],
        row["project"] or DEFAULT,
        about,
        facts | ({"run": row["run"]} if kind == "doubt" else {}),
        row["arguments"] if row["is_unlabelled"] else None,
        (row["generation"], ids) if ids else row["generation"] or None,
        row["is_private"],
    )
