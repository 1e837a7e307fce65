"""In-process implementations of a cell's ports: audit log, budgets, names, labels, transport, kill orders and effects."""

from __future__ import annotations

import heapq
import inspect
import itertools
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from ..base.ids import check_address, event_queue
from ..compute.workspace.steps import MemoryWorkspaces, no_object
from ..documents import Unreadable
from ..documents.view import text_of, view_of
from ..errors import AIPError, NotFound
from ..file import File, links_in
from ..governance.effects.connector import CONCURRENCY_MAX, RATE_PER_S_MAX, ConnectorConfig
from ..governance.effects.gateway import Audit, Gateway, Proposal, Ruling
from ..governance.effects.request_auth import KEY_BYTES, Stamp, StampVerifier, cell_key, signed, stamp_of
from ..governance.effects.vault import Vault
from ..governance.kill import KillCheck, KillOrder, KillOrders
from ..models.profiles.serving import Served, served
from ..orchestration.budget import BudgetCheck, BudgetLeases, Ledger
from ..orchestration.parse.plan_file import added_source
from ..runtime import codec
from ..runtime.envelope import Envelope
from ..runtime.guard.checks import Check, Permit
from ..runtime.hosting.cell import Cell
from ..runtime.new_message import NewMessage
from ..runtime.ports import CellLost, EffectGrant, EffectRequest, NotSent, PlanKeys, PlannedTools, Workspaces
from ..runtime.spending import Charge
from ..runtime.state.doubt import Doubt
from ..runtime.state.memory_checkpoints import MemoryCheckpoints
from ..runtime.turns.agent_type import AgentType

if TYPE_CHECKING:
    from aip.actors.guard.local_policy import LocalPolicy


Outside = Callable[[Any], Any | Awaitable[Any]]

STAMP_KEY = bytes(KEY_BYTES)  # No secret is needed within one process.


class MemoryAudit:
    """An audit log in memory."""

    def __init__(self) -> None:
        self.entries: list[tuple[str, str, dict[str, Any]]] = []
        self.admissions = 0
        # (message id, causing message's id, error code) of each finished call.
        self.calls: list[tuple[str, str, str]] = []

    def admitted(self, envelope: Envelope) -> None:
        self.admissions += 1

    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        self.calls.append((envelope.id, envelope.causation, code))

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self.entries.append((kind, subject, dict(detail)))

    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self.note(kind, subject, detail)

    def of(self, kind: str) -> list[tuple[str, dict[str, Any]]]:
        """Return the subject and detail of each entry of this kind, oldest first."""
        return [(subject, detail) for k, subject, detail in self.entries if k == kind]


class LocalBudgets:
    """`Budgets` with a ledger in this process."""

    def __init__(self, holder: str, ledger: Ledger) -> None:
        self._leases = BudgetLeases(holder)
        self._ledger = ledger

    async def spend(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        while self._leases.of(account).spend(amounts) is not None:
            await self.fill(account, amounts)

    async def hold(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        while self._leases.of(account).hold(amounts) is not None:
            await self.fill(account, amounts)

    def unhold(
        self, account: str, held: Mapping[str, int], spent: Mapping[str, int], person: str = ""
    ) -> None:
        lease = self._leases.of(account)
        lease.unhold(held)
        lease.charge(spent)

    def count(self, tenant: str, person: str, charge: Charge, run: str) -> None:
        """Do nothing, since a test has no spending report."""

    def count_for(self, attempt: str, cost: dict[str, int]) -> None:
        """Do nothing, since a test has no table of items."""

    def limits(self, account: str, unit: str) -> bool:
        return self._leases.limits(account, unit)

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> bool:
        return self._ledger.part(account, part, limits)

    async def fill(self, account: str, need: Mapping[str, int]) -> None:
        lease = self._leases.of(account)
        if lease.covers(need):
            return
        draw = lease.request(need)
        assert draw is not None, "a local ledger answers at once, so no other draw is pending"
        refusal = lease.granted(self._ledger.grant(draw))
        if refusal is not None and not lease.covers(need):
            raise refusal

    async def close(self, account: str) -> None:
        lease = self._leases.find(account)
        if lease is not None and lease.has_unreported and (draw := lease.request()) is not None:
            lease.granted(self._ledger.grant(draw))
        returned = None if lease is None else lease.close()
        if lease is not None and returned is not None:
            self._ledger.settle(returned.reservation, returned.spent)
            lease.closed()

    @property
    def checks(self) -> list[Check | Permit]:
        return [BudgetCheck(self._leases)]


class _Attachments:
    """Serves the files attached in a test as the initial content of workspaces."""

    def __init__(self, files: Mapping[str, File]) -> None:
        self._files = files

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]:
        return "", ""

    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]:
        if digests[0] not in self._files:
            raise no_object()
        return [self._files[digests[0]].data]


def local_workspaces(files: Mapping[str, File]) -> Workspaces:
    return MemoryWorkspaces(_Attachments(files))


class LocalEvents:
    """The outside events of a test. They are numbered, so that a released event returns to its position in the queue."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        # For each event queue, a heap of the unclaimed events, each as (number, data, time of arrival).
        self._unclaimed: defaultdict[str, list[tuple[int, bytes, float]]] = defaultdict(list)
        self._claimed: dict[str, tuple[int, bytes, float]] = {}  # Keyed by the id of the wait.

    def send(self, name: str, payload: bytes, now_s: float) -> None:
        heapq.heappush(self._unclaimed[event_queue(name)], (next(self._numbers), payload, now_s))

    def claim(self, name: str, wait: str, until_s: float) -> tuple[bytes, float] | None:
        queue = self._unclaimed.get(event_queue(name))
        if wait not in self._claimed and queue and queue[0][2] <= until_s:
            self._claimed[wait] = heapq.heappop(queue)
        return self._claimed[wait][1:] if wait in self._claimed else None

    def release(self, name: str, wait: str) -> None:
        if event := self._claimed.pop(wait, None):
            heapq.heappush(self._unclaimed[event_queue(name)], event)


class LocalResolver:
    """Resolves a name to the agent `NAME/any`, and a capability to the first agent that has it."""

    def __init__(
        self,
        kinds: Sequence[AgentType],
        added: dict[str, Any],
        updated: list[str],
        sent: list[tuple[str, str, Any]],
        timers: dict[str, dict[str, Any]] | None = None,
        files: dict[str, File] | None = None,
        events: LocalEvents | None = None,
        workspaces: Workspaces | None = None,
        addresses: Mapping[str, str] | None = None,
    ) -> None:
        self._addresses = {} if addresses is None else addresses
        self._events = events or LocalEvents()
        self._timers = {} if timers is None else timers
        self._kinds = kinds
        self._added = added
        self._updated = updated
        self._sent = sent
        self._files = {} if files is None else files
        self.workspaces = workspaces or local_workspaces(self._files)

    async def resolve(self, capability: str, person: str = "", waiting: Sequence[str] = ()) -> str:
        for kind in self._kinds:
            if capability in kind.load().capabilities:
                return f"{kind.name}/any"
        raise NotFound(f"no agent of this test has the capability {capability!r}")

    async def named(self, run: str, name: str, key: str = "") -> str:
        return self._addresses.get(name) or check_address(f"{name}/any")

    async def plan_name(self, run: str) -> str:
        return "test"

    async def plan_keys(self, run: str) -> PlanKeys:
        return PlanKeys("test")

    async def planned_tools(self, run: str) -> PlannedTools:
        return {}

    async def is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        """Return None, since only the test knows whether it will repeat a call."""

    async def models(self, run: str) -> list[Served]:
        return served((kind.name, kind.config) for kind in self._kinds)

    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        file = File(name, data)
        if is_read and (problem := view_of(file.data, file.name).problem):
            raise Unreadable(problem)
        self._files[file.sha256] = file

    def _file(self, link: str) -> File:
        if (file := self._files.get(links_in(link)[0].sha256)) is None:
            raise NotFound(f"this test has no file {link}")
        return file

    async def read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        file = self._file(link)
        return file.data, *text_of(view_of(file.data, file.name), file.name)

    async def view_file(self, work: Envelope, link: str, page: int) -> bytes:
        file = self._file(link)
        return msgspec.msgpack.encode(view_of(file.data, file.name, page))

    async def read_files(self, work: Envelope, call: bytes) -> Any:
        from ..memory.linked_files import answer  # Imported late: only a model that reads files needs it.

        return await answer(call, lambda link: self.view_file(work, link, 0))

    async def resource_updated(self, uri: str) -> None:
        self._updated.append(uri)

    async def send(self, message: NewMessage) -> str:
        timer = message.timer
        if timer and timer.cancels:
            self._timers.pop(timer.key, None)
            return ""
        sent = message.recipient, message.capability, codec.decode(message.payload)
        self._sent.append(sent)
        id = f"m-{len(self._sent)}"
        if timer:
            shown = dict(zip(("target", "capability", "message"), sent, strict=True))
            self._timers[timer.key or id] = {**msgspec.to_builtins(timer), "key": timer.key, **shown}
        return id

    async def note_charge(self, work: Envelope, id: str, usage: dict[str, int]) -> None:
        """Do nothing, since a test has no stored conversations."""

    async def note_effect(self, work: Envelope, id: str, name: str) -> None:
        """Do nothing, since a test has no stored conversations."""

    async def claim_event(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        return self._events.claim(name, wait, until_s)

    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        for name, wait in waits:
            self._events.release(name, wait)

    async def add_tasks(
        self, run: str, attempt: str, tasks: Mapping[str, Any], may: Sequence[Sequence[str]], account: str
    ) -> None:
        self._added |= json.loads(added_source(tasks))


class LocalLabels:
    """Tracks the data labels of each run or conversation in memory."""

    def __init__(self) -> None:
        self._seen: dict[str, set[str]] = {}

    def data_labels(self, envelope: Envelope, more: Sequence[str], origin: str = "") -> Sequence[str]:
        seen = self._seen.setdefault(envelope.run or envelope.conversation or envelope.sender, set())
        seen.update(more)
        return sorted(seen)

    def label_facts(self) -> int:
        return sum(map(len, self._seen.values()))

    def keep_labels(self, envelope: Envelope) -> None:
        self._seen.setdefault(envelope.sender, set()).update(self.data_labels(envelope, ()))

    def restore_labels(self, envelope: Envelope) -> None:
        self.data_labels(envelope, tuple(self._seen.get(envelope.sender, ())))


class LocalTransport:
    """Delivers frames between cells by function calls."""

    def __init__(self, cells: Mapping[str, Cell]) -> None:
        self._cells = cells

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        target = self._cells.get(cell)
        if target is None:
            raise NotSent(cell)
        ack = await target.receive(frame)
        if self._cells.get(cell) is not target:
            raise CellLost(cell)
        return ack


class LocalKillOrders:
    """The kill orders of a test. Their count serves as the revision number that the real kill switch publishes."""

    def __init__(self) -> None:
        self._history: list[KillOrder] = []
        self._children: dict[str, list[str]] = {}
        self.check = KillCheck(
            self.revision,
            self._orders,
            on_spawn=self._record_spawn,
            write=self.write,
            children=lambda: self._children,
        )

    def revision(self) -> int:
        return len(self._history)

    def write(self, order: KillOrder) -> None:
        self._history.append(order)

    def _record_spawn(self, parent: str, child: str) -> None:
        self._children.setdefault(parent, []).append(child)

    def _orders(self) -> KillOrders:
        orders = KillOrders()
        for order in self._history:
            orders.apply(order)
        orders.inherit(self._children)
        return orders


class CallableConnector:
    """A connector that calls a function. Its rate limit is too high for a test to reach."""

    kind: ClassVar[str] = "test"
    config = ConnectorConfig(rate_per_s=RATE_PER_S_MAX, burst=100_000, concurrency=CONCURRENCY_MAX)

    def __init__(self, name: str, outside: Outside) -> None:
        self._name = name
        self._outside = outside

    def check(self, request: Any) -> Any:
        return request

    def describe(self, wish: Any) -> str:
        return f"{self._name}: {wish}"

    async def prepare(self, wish: Any, key: str, now: float) -> CallableEffect:
        return CallableEffect(lambda: self._outside(wish))


class CallableEffect:
    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call
        self._answer: Any = None

    def commit(self) -> None:
        self._answer = self._call()

    async def result(self) -> Any:
        answer = await self._answer if inspect.isawaitable(self._answer) else self._answer
        return codec.decode(codec.encode(answer))

    async def discard(self) -> None:
        pass


class EffectLedger:
    """Records the start and the outcome of each effect in the test's in-memory checkpoint store."""

    def __init__(self, checkpoints: MemoryCheckpoints) -> None:
        self._checkpoints = checkpoints
        self.find_effect = checkpoints.find_effect

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, cell: str, request: EffectRequest
    ) -> EffectGrant:
        table = self._checkpoints.table
        grant, record = table.decide_begin(agent, incarnation, key, idempotent, cell, request)
        if record is not None:
            table.apply(record)
        return grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self._checkpoints.end_effect(agent, incarnation, key, result)

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._checkpoints.doubt_effect(doubt, is_audited)


class AllowAll:
    """Grants and allows every effect."""

    async def check(self, stamp: Stamp) -> None:
        pass

    async def rule(self, proposal: Proposal) -> Ruling:
        return Ruling(True)


class LocalFence:
    def __init__(self, check: KillCheck, revision: Callable[[], int]) -> None:
        self._check = check
        self.revision = revision

    def against(self, envelope: Envelope, now: float) -> AIPError | None:
        return self._check.effect(envelope, now)


def effect_gateway(
    effects: Mapping[str, Outside],
    checkpoints: MemoryCheckpoints,
    audit: Audit,
    kill: KillCheck,
    revision: Callable[[], int],
    clock: Callable[[], float],
    policy: LocalPolicy | None = None,
) -> Gateway:
    return Gateway(
        {name: CallableConnector(name, outside) for name, outside in effects.items()},
        stamps=StampVerifier(STAMP_KEY, revision),
        grants=AllowAll(),
        policy=policy or AllowAll(),
        fence=LocalFence(kill, revision),
        ledger=EffectLedger(checkpoints),
        audit=audit,
        vault=Vault(str, clock),
        clock=clock,
    )


class LocalEffects:
    """Signs a cell's effect requests as on a real platform, and passes them to the effect gateway by a function call."""

    def __init__(
        self,
        gateway: Gateway,
        cell: str,
        generation: int,
        revision: Callable[[], int],
        clock: Callable[[], float],
    ) -> None:
        self._gateway = gateway
        self._cell = cell
        self._generation = generation
        self._revision = revision
        self._clock = clock
        self._count = 0

    async def perform(
        self,
        cause: Envelope,
        agent: str,
        incarnation: int,
        connector: str,
        request: Any,
        key: str,
        until: float,
        in_queue: AbstractContextManager[None] | None = None,
    ) -> Any:
        body = codec.encode(request)
        self._count += 1
        stamp = stamp_of(
            cause,
            cell=self._cell,
            generation=self._generation,
            agent=agent,
            incarnation=incarnation,
            epoch=self._revision(),
            at=self._clock(),
            nonce=f"{self._cell}-{self._count}",
            connector=connector,
            key=key,
            deadline=until,
        )
        key_of_cell = cell_key(STAMP_KEY, self._cell, self._generation)
        return await self._gateway.perform(signed(stamp, key_of_cell, body), body)
