"""The clerk, an object in the orchestrator. It starts a council's replicas at first use, and connects them to runs and people.

It keeps no state. A question stays on the agenda until its run has the decision on disk or stops waiting, so a restarted clerk
finds its remaining work there. Each replica has its own supervisor, so that one that keeps failing cannot stop the others.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec

from aip.consensus.council.agenda import Item, Question, Vote
from aip.consensus.council.members import CLERK
from aip.consensus.council.messages import encode
from aip.consensus.council.store import CouncilStore
from aip.errors import AIPError, Denied, NotFound
from aip.governance.projects import DEFAULT
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.stored_runs import last_view
from aip.results.platform import CouncilView, DecisionView, ProcessTree, QuestionRow, ReplicaRow
from aip.runtime.delivery.peer_identity import VISITOR
from aip.runtime.supervision.supervisor import ChildSpec

from ..base.process import Process, check_sender
from ..base.supervisor import Branch, Child
from ..clients.councils import replica_name
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient, run_process
from ..ipc.request import handlers_of, handles
from .client import CouncilClient
from .replica import NO_ANSWER, CouncilReplica

# How often to check for gate tasks that have stopped waiting. Decisions are delivered at once.
LOOK_EVERY_S = 5.0
RESTARTS_MAX = 10  # The maximum number of restarts of one replica per minute.


class Clerk:
    def __init__(self, root: Process, new_supervisor: Callable[..., Branch]) -> None:
        self._root = root
        self._new_supervisor = new_supervisor
        self._store = CouncilStore(root.site.home)
        self._clients: dict[str, CouncilClient] = {}
        self._settling: set[tuple[str, int]] = set()
        self._children: dict[str, Child] = {}
        self.supervisors: dict[str, Branch] = {}  # By the name of their replica.
        root.methods |= handlers_of(self)
        for name in filter(self._store.was_used, self._store.names()):
            try:
                self._client(name, "")
            except AIPError as error:
                root.feed.note("council.not_started", f"council:{name}", {"error": error.message})

    def supervise(self, replica: str) -> None:
        """Create a supervisor for a replica. It replaces any supervisor that has reached its restart limit."""
        supervisor = self._new_supervisor(replica, RESTARTS_MAX, after=self.supervisors.get(replica))
        self.supervisors[replica] = supervisor
        supervisor.add(self._children[replica])
        supervisor.begin()

    def tree(self) -> list[ProcessTree]:
        """Return the branch with all replicas for the platform's process tree, or nothing if there are no replicas."""
        children = [child for supervisor in self.supervisors.values() for child in supervisor.tree()]
        branch = ProcessTree(name="councils", state="running", pid=None, restarts=0, children=children)
        return [branch] if children else []

    def _client(self, name: str, tenant: str) -> CouncilClient:
        council = self._store.council(name, tenant)
        if name not in self._clients:
            self._clients[name] = CouncilClient(self._store.signer(council, CLERK), self._root.peers)
            for member in council.projects:
                replica = replica_name(name, member)
                self._children[replica] = Child(ChildSpec(replica), CouncilReplica, (name, member))
                self.supervise(replica)
            self._root.task(self._keep(self._clients[name]))
        return self._clients[name]

    # Runs

    @handles(OrchestratorClient.council_ask)
    async def _ask(self, council: str, question: Question) -> None:
        check_sender(run_process(question.run))
        await self._client(council, "" if question.project == DEFAULT else question.project).ask(question)

    async def _keep(self, client: CouncilClient) -> None:
        while True:
            with contextlib.suppress(AIPError):  # Supervisors report replicas that fail.
                await client.read()
                for item in client.agenda.unclosed():
                    self._root.task(self._settle(client, item))
            await asyncio.sleep(LOOK_EVERY_S)

    async def _settle(self, client: CouncilClient, item: Item) -> None:
        """Send the council's decision, if any, to the run that asked. Close the question once the run no longer waits for it."""
        key = (client.council.name, item.number)
        if key in self._settling:
            return
        self._settling.add(key)
        try:
            if await self._is_awaited(client, item.question):
                if not item.decision:
                    return
                decision = await client.decision(item.number)
                run = RunClient(self._root.peers, item.question.run, brings_back=True)
                await run.council_decided(encode(decision))
            await client.close(item.number)
        except NO_ANSWER:
            return  # The run is restarting, queued or under a kill order. The next poll retries.
        finally:
            self._settling.discard(key)

    async def _is_awaited(self, client: CouncilClient, question: Question) -> bool:
        gate = (question.run, question.task)
        others = (item.question for item in client.agenda.items.values())
        if any(
            (other.run, other.task) == gate and other.generation > question.generation for other in others
        ):
            return False
        try:
            view = await asyncio.to_thread(last_view, self._root.site.home, question.run)
        except NotFound:
            return False
        if view is None:
            view = await RunClient(self._root.peers, question.run).short.once()
        return view["state"] not in ENDED and any(
            pending["task"] == question.task for pending in view["gates"]
        )

    # Handlers for requests from the command line or the gateway

    @handles(OrchestratorClient.council_show)
    async def _show(self, council: str, tenant: str = "") -> CouncilView:
        check_sender(VISITOR.name)
        client = self._client(council, tenant)
        await client.read()
        return {
            "name": council,
            "id": client.council.id,
            "needed": client.council.needed,
            "replicas": [_replica_row(client, member) for member in client.council.projects],
            "questions": [_question_row(item) for item in client.agenda.items.values()],
        }

    @handles(OrchestratorClient.council_vote)
    async def _vote(
        self, council: str, number: int, member: str, vote: Vote, tenant: str = ""
    ) -> QuestionRow:
        check_sender(VISITOR.name)
        client = self._client(council, tenant)
        if member not in client.council.projects:
            hint = f"these projects vote: {', '.join(client.council.projects)}"
            raise Denied(f"{member[:80]} is not a member of the council {council}", hint=hint)
        await client.read()
        if (item := client.item(number)).state == "open":
            await self._settle(client, item)  # Close the question first if its run has stopped waiting.
        await client.vote(number, member, vote)
        if (item := client.item(number)).decision and not item.is_closed:
            self._root.task(self._settle(client, item))
        return _question_row(item)

    @handles(OrchestratorClient.council_decision)
    async def _decision(self, council: str, number: int, tenant: str = "") -> DecisionView:
        check_sender(VISITOR.name)
        view: DecisionView = msgspec.to_builtins(await self._client(council, tenant).decision(number))
        return view


def _replica_row(client: CouncilClient, member: str) -> ReplicaRow:
    at = client.positions.get(member)
    if at is None:
        return {"member": member, "role": "silent", "view": None, "executed": None}
    role = "primary" if client.council.primary(at.view) == member else "backup"
    return {"member": member, "role": role, "view": at.view, "executed": at.executed}


def _question_row(item: Item) -> QuestionRow:
    return {
        "number": item.number,
        "state": item.state,
        "project": item.question.project,
        "run": item.question.run,
        "task": item.question.task,
        "generation": item.question.generation,
        "text": item.question.text,
        "votes": item.votes,
    }
