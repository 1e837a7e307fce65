"""Checks whether the platform can journal and audit new work (semantics F2, F5), once a second and on request.

    problem                                                  new work              `/v1/ready`
    the disk is full (`aip/runtime/journal/disk_space.py`)   is refused            no
    the database has stalled (`database_health.py`)          is refused            no
    the audit log is starting or restarting                  waits for it          no
    the audit log cannot start                               is refused            no
    a sync of the audit log or a core journal has failed     is refused            no
    a core process is restarting, or is silent for 5 s       continues, or waits   no
    a core process has been starting for 5 s                 continues, or waits   no

The core processes are the checkpoint shard, the control node's node agent, and the processes under the `control` supervisor. A
failing cell or run delays only its own work.

The result is the flag `is_closed`, which means that the platform accepts no new work. The flag is published with the list of
running cells, so the check adds no cost to a message. Clients, the broker and runs read the flag through their `ReadyGate`.
They ask the orchestrator only while the flag is set. Messages between agents count as work in progress, and are still
delivered.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from aip.base.shield import shield
from aip.base.system.database_health import stall_of
from aip.errors import AIPError, PlatformUnavailable, from_record, to_record
from aip.governance.audit.log_writer import LogHeld
from aip.runtime.journal.disk_space import Reserve, is_no_room, typed
from aip.runtime.journal.log import DiskFull, JournalFailed
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import next_tick

from ..base.process import Process
from ..base.supervisor import Branch
from ..clients.audit import AuditClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient
from ..ipc.paths import CONTROL
from ..ipc.request import handles
from ..records.frozen import SILENT_S, is_alive
from ..records.health import read_pulses

LOOK_EVERY_S = 1.0
LOOK_AGAIN_S = 0.05  # The polling interval while a caller waits for the audit log.
ANSWER_S = 0.5
START_S = 100.0  # How long to wait for the audit log to start. A client waits two minutes for an answer.


class Readiness:
    def __init__(
        self,
        root: Process,
        control: Branch,
        check_journal: Callable[[], None],
        on_change: Callable[[bool], None],
    ) -> None:
        """`control` is the audit log's supervisor.

        `on_change` receives whether the platform is closed to new work. The platform is closed at first.
        """
        self._root = root
        self._control = control
        self._check_journal = check_journal
        self._on_change = on_change
        self._reserve = Reserve(root.site.home)
        self._is_closed = True
        self._is_full = False
        self._looking: asyncio.Task[None] | None = None
        self._refusal: AIPError | None = None  # The reason why new work is refused, if it is.
        self._delay: AIPError | None = None
        self._silent_since_s: dict[str, float] = {}
        self._starting_since_s: dict[str, float] = {}

    async def keep(self) -> None:
        while True:
            await next_tick(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Update the readiness with a check that begins after this call. Concurrent callers share one check."""
        if self._looking is not None and not self._looking.done():
            await asyncio.wait([self._looking])
        if self._looking is None or self._looking.done():
            self._looking = self._root.task(self._look())
        await shield(self._looking)

    def audit_log_changed(self) -> None:
        self._publish()

    # Requests

    @handles(OrchestratorClient.admit)
    async def admit(self) -> None:
        if self._refusal is not None:
            await self.look()
        if self._refusal is not None:
            raise _copy(self._refusal)
        await self.audited()

    @handles(OrchestratorClient.audited)
    async def audited(self) -> None:
        if self._is_full and AuditClient.process not in self._control.living:
            # Free the reserved disk space, so that the audit log can start. Every command that cleans up a full disk needs that
            # log.
            await asyncio.to_thread(self._reserve.make_room)
        until = time.monotonic() + START_S
        while (problem := self._audit_problem()) is not None:
            failure = self._control.start_errors.get(AuditClient.process)
            if (failure is not None and _is_lasting(failure)) or time.monotonic() > until:
                raise problem
            await asyncio.sleep(LOOK_AGAIN_S)

    @handles(OrchestratorClient.ready)
    async def ready(self) -> None:
        await self.look()
        if (problem := self._refusal or self._audit_problem() or self.stall() or self._delay) is not None:
            raise _copy(problem)

    @property
    def refusal(self) -> AIPError | None:
        """The reason why new work is refused, as of the last check."""
        return self._refusal or (
            self._audit_problem() if AuditClient.process in self._control.start_errors else None
        )

    def stall(self) -> PlatformUnavailable | None:
        """Return an error if the current health pages show a core process that is restarting, slow to start or unresponsive."""
        now_s, core = time.monotonic(), sorted({*self._control.names, ShardClient.process, CONTROL})
        pulses = read_pulses(self._root.site.health, core)
        starting = (pulse.name for pulse in pulses if pulse.is_starting)
        self._starting_since_s = {name: self._starting_since_s.get(name, now_s) for name in starting}
        for pulse in pulses:
            if not is_alive(pulse) or (pulse.is_starting and pulse.beat_ns):
                return PlatformUnavailable(f"{pulse.name} is being restarted", hint="see `aip status`")
            if pulse.is_starting and now_s - self._starting_since_s[pulse.name] >= SILENT_S:
                return PlatformUnavailable(f"{pulse.name} is still starting", hint="see `aip status`")
            if (silent_s := pulse.silent_s()) >= SILENT_S:
                return PlatformUnavailable(
                    f"{pulse.name} has been silent for {silent_s:.0f} s",
                    hint=f"if it is frozen, it is replaced after {self._root.site.limits.frozen_s:g} s",
                )
        return None

    # Checks

    async def _look(self) -> None:
        site = self._root.site
        refusal = await self._disk_problem() or (stall_of(site.home.root) if site.has_database else None)
        delay = None
        if refusal is None:
            try:
                self._check_journal()
                peers = self._root.peers
                await asyncio.gather(self._check(AuditClient(peers)), self._check(ShardClient(peers)))
            except PlatformUnavailable as error:
                delay = error
            except AIPError as error:
                refusal = error
        self._refusal, self._delay = refusal, delay
        self._publish()

    async def _disk_problem(self) -> AIPError | None:
        try:
            is_full = not await asyncio.to_thread(self._reserve.keep)
        except OSError as error:
            return JournalFailed(
                f"the data directory cannot be written: {error.strerror}", hint="look at its disk"
            )
        if is_full != self._is_full:
            self._is_full = is_full
            self._root.feed.note("disk.full" if is_full else "disk.freed", self._root.site.node, {})
        return DiskFull("the disk of the data directory is full: no new work begins") if is_full else None

    async def _check(self, client: AuditClient | ShardClient) -> None:
        name = client.process
        try:
            async with asyncio.timeout(ANSWER_S):
                await client.writable.once()
        except (TimeoutError, NotSent, CellLost) as error:
            now_s = time.monotonic()
            silent_s = now_s - self._silent_since_s.setdefault(name, now_s)
            if silent_s >= SILENT_S or not isinstance(error, TimeoutError):
                raise PlatformUnavailable(f"{name} does not answer", hint="see `aip status`") from None
        else:
            self._silent_since_s.pop(name, None)

    def _audit_problem(self) -> AIPError | None:
        if AuditClient.process in self._control.living:
            return None
        failure = self._control.start_errors.get(AuditClient.process)
        if failure is None:
            return PlatformUnavailable("the audit log has not started yet", hint="see `aip status`")
        cause = _cause(failure)
        hint = (cause.hint if isinstance(cause, AIPError) else "") or "see `aip doctor`"
        return PlatformUnavailable(f"the audit log cannot start, so no work begins: {cause}", hint=hint)

    def _publish(self) -> None:
        is_closed = self._refusal is not None or AuditClient.process not in self._control.living
        if is_closed != self._is_closed:
            self._is_closed = is_closed
            self._on_change(is_closed)


def _cause(failure: Exception) -> Exception:
    """Return the error of a failed start, without Ray's wrapper."""
    return typed(getattr(failure, "cause", failure))


def _is_lasting(failure: Exception) -> bool:
    """Return whether a start failed permanently, rather than from a kill, a held log lock or a full disk."""
    cause = getattr(failure, "cause", None)
    return cause is not None and not isinstance(cause, LogHeld) and not is_no_room(cause)


def _copy(error: AIPError) -> AIPError:
    """Copy an error before raising it, because an exception that is raised repeatedly accumulates tracebacks."""
    return from_record(to_record(error))
