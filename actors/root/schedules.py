"""Schedules: starts the runs that are due. This is part of the orchestrator.

`aip.orchestration.schedules` decides which runs are due. Starting a run takes three steps. Their order gives exactly one run
per scheduled time, even after a crash:

    step                                                  after a crash just before this step
    1  Add the time to `ScheduleState.owed`, and journal it.   The time is found to be due again.
    2  Submit the run with the key `schedule/NAME/TIME`.  The time is still in `owed`, so the run is submitted then.
    3  Remove the time from `owed`, and journal that.     The run is submitted again, and the key returns the existing run.

All records go into the orchestrator's journal, where they become durable in order. The end of a run is not journaled. After a
restart, it is read from the run's last saved status.

A schedule's plan is parsed, checked and packed when the schedule is created. The resulting `RunSpec` is a template, and is
stored apart from real runs. Each run copies it under an id derived from the planned time.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

import msgspec

from aip.errors import AIPError, Corrupt, NotFound, UsageError, UserError
from aip.governance.projects import QuotaExceeded
from aip.orchestration import schedules as core
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.schedules import Schedule, ScheduleState
from aip.orchestration.stored_runs import VIEW_FILE, last_view
from aip.results.messages import MessageView
from aip.results.platform import ScheduleView
from aip.runtime import codec
from aip.runtime.guard.approval import COMMENT_CHARS_MAX
from aip.runtime.guard.restore_record import Action, is_paused_copy, last_restore
from aip.runtime.outages import outside_cause
from aip.runtime.stranded import Stranded, announce
from aip.storage import stores
from aip.storage.at_rest import read_file
from aip.storage.settings import Home

from ..clients.orchestrator import OrchestratorClient
from ..guard.plan_rules import binds_inner_runs, with_outer_rules
from ..ipc.request import handles
from ..records.declarations import Kind, ScheduleEntry
from ..records.plan_releases import release_rules
from ..records.run_spec import RunSpec, copy_for_run, folder, read_spec, write_spec

LOOK_S = 5.0  # The longest sleep, which bounds how late a clock change or a laptop's suspend is noticed.
UPCOMING_SHOWN = 5


Submit = Callable[[RunSpec], Awaitable[str]]
Note = Callable[[str, str, dict[str, Any]], None]


class Schedules:
    def __init__(
        self,
        home: Home,
        entries: dict[str, ScheduleEntry],
        write: Callable[[int, bytes], None],
        durable: Callable[[], Awaitable[Any]],
        *,
        submit: Submit,
        is_active: Callable[[str], bool],
        note: Note,
        trigger: Callable[[str, str, str, dict[str, Any], str], Awaitable[str]] | None = None,
        message: Callable[[str], Awaitable[MessageView]] | None = None,
    ) -> None:
        """`write` journals a record and applies it to `entries`; `durable` returns when all records survive a power cut."""
        self._home = home
        self._templates = Home(stores.SCHEDULES.at(home))
        self._entries = entries
        self._write = write
        self._durable = durable
        self._submit = submit
        self._is_active = is_active
        self._note = note
        self._trigger, self._message = trigger, message
        self._held_before_s = last_restore(home).held_before_s
        self._resting: set[str] = set()  # Passivated runs, which wait for a person without a process.
        # Each schedule's last error, so that a persistent error is written to the audit log only once.
        self._troubles: dict[str, str] = {}
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()

    @property
    def active(self) -> bool:
        """Whether a schedule has a future time or a run to start, which keeps the platform up."""
        return any(
            entry.look_at < inf or (entry.progress.owed and not entry.progress.paused)
            for entry in self._entries.values()
        )

    def run_ended(self, run: str) -> None:
        self._resting.discard(run)
        for entry in self._entries.values():
            if run in entry.progress.running:
                entry.look_at = 0.0
                self._changed.set()

    # Starting runs

    async def keep(self) -> None:
        """Start due runs, for as long as the orchestrator runs."""
        while True:
            while is_paused_copy(self._home):  # noqa: ASYNC110 - another process ends the pause
                await asyncio.sleep(LOOK_S)
            self._changed.clear()
            for entry in list(self._entries.values()):
                if entry.look_at <= time.time():
                    async with self._lock:
                        await self._serve(entry)
                    await asyncio.sleep(0)  # Let the orchestrator do other work between many schedules.
            earliest = min((entry.look_at for entry in self._entries.values()), default=inf)
            wait_s = min(LOOK_S, max(0.0, earliest - time.time()))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s if self._entries else None):
                    await self._changed.wait()

    async def _serve(self, entry: ScheduleEntry) -> None:
        schedule = entry.schedule
        if self._entries.get(schedule.name) is not entry:
            return  # The schedule was removed while others were being handled.
        # `look_at` is the time of the next check. A run that ends during the awaits below sets it to 0, which `min` preserves.
        entry.look_at = inf
        try:
            self._keep(entry, core.restored(schedule, entry.progress, self._held_before_s))
            ended = await self._ended_runs(entry.progress)
            entry.progress = core.ended(entry.progress, ended)
            self._keep(entry, core.decide(schedule, entry.progress, time.time()))
            for at in core.startable(schedule, entry.progress):
                await self._start(entry, at)
            wake_at = core.wake_at(schedule, entry.progress)
            if entry.progress.owed:
                # The schedule is waiting for a run to end, so poll instead of relying on a notification.
                wake_at = min(wake_at, time.time() + LOOK_S)
            entry.look_at = min(entry.look_at, wake_at)
            self._troubles.pop(schedule.name, None)
        except (AIPError, OSError) as error:
            # Audit each distinct error once. The runs that could not be started remain due, and are tried again.
            if self._troubles.get(schedule.name) != (trouble := str(error)[:1000]):
                self._troubles[schedule.name] = trouble
                self._note("schedule.trouble", schedule.name, {"error": trouble})
            entry.look_at = time.time() + LOOK_S

    async def _ended_runs(self, progress: ScheduleState) -> set[str]:
        """Return the runs that have ended. A run without a process may just be passivated, so its last view decides."""
        ended = set()
        for run in progress.running:
            if self._message and run.startswith("m-"):  # A trigger has sent this message.
                with contextlib.suppress(NotFound):
                    if (await self._message(run))["ended_at"] is None:
                        continue
                ended.add(run)
            elif self._is_active(run):
                self._resting.discard(run)
            elif run not in self._resting:
                if await asyncio.to_thread(self._has_ended, run):
                    ended.add(run)
                else:
                    self._resting.add(run)
        return ended

    def _has_ended(self, run: str) -> bool:
        try:
            state = json.loads(read_file(folder(self._home, run) / VIEW_FILE))["state"]
        except FileNotFoundError:
            return True  # A run whose files were deleted counts as ended.
        return state in ENDED

    async def _start(self, entry: ScheduleEntry, at: float) -> str:
        """Submit the schedule's run for the time `at`, and return the run's id.

        After a permanent error, skip this run and return "". Raise a temporary error, so that the run stays due.
        """
        schedule = entry.schedule
        try:
            if schedule.trigger and self._trigger:
                event = {"id": core.stamp(at, schedule.timezone), "type": "cron", "data": {}}
                run = await self._trigger(
                    schedule.project, schedule.plan, schedule.trigger, event, core.key_of(schedule, at)
                )
            else:
                template = await asyncio.to_thread(read_spec, self._templates, schedule.template)
                spec = made(template, schedule, at, time.time())
                run = await self._submit(await asyncio.to_thread(with_outer_rules, self._home, spec))
        except (UserError, Corrupt, QuotaExceeded) as error:
            if outside_cause(error) and schedule.catch_up is not core.CatchUp.NONE:
                self._keep(entry, msgspec.structs.replace(entry.progress, trouble=error.message[:1000]))
                raise
            self._keep(entry, core.refused(entry.progress, at, error, time.time()))
            self._note(
                "schedule.not_started", schedule.name, {"at": core.stamp(at), "error": error.message[:1000]}
            )
            return ""
        self._keep(
            entry, core.ended(core.begun(entry.progress, at, run), [] if schedule.follows_work else [run])
        )
        self._note("schedule.started", schedule.name, {"at": core.stamp(at), "run": run})
        return run

    def _keep(self, entry: ScheduleEntry, progress: ScheduleState) -> None:
        if progress != (before := entry.progress):
            self._write(Kind.SCHEDULE_PROGRESS, msgspec.msgpack.encode((entry.schedule.name, progress)))
            if progress.dropped and progress.dropped != before.dropped:
                announce(core.stranded(entry.schedule, progress.dropped), before.dropped)

    # Dropped times

    def stranded(self) -> list[Stranded]:
        entries = self._entries.values()
        return [
            core.stranded(entry.schedule, dropped) for entry in entries if (dropped := entry.progress.dropped)
        ]

    async def end_dropped(self, name: str, action: str, audit: Callable[[], Awaitable[object]]) -> list[str]:
        """Dismiss a schedule's dropped times, or let them start like owed ones. Return the ids of their runs."""
        async with self._lock:
            entry = self._entry(name)
            dropped = entry.progress.dropped
            times = dropped.times if dropped and action == "continue" else ()
            if times and entry.progress.paused:
                raise UsageError(
                    f"the schedule {name} is paused", hint=f"run `aip schedule resume {name}` first"
                )
            await audit()
            owed = tuple(sorted({*entry.progress.owed, *times}))
            await self._change(entry, msgspec.structs.replace(entry.progress, owed=owed, dropped=None))
        return [] if entry.schedule.trigger else [core.run_of(entry.schedule, at) for at in times]

    # Schedules of services

    async def check(self, spec: RunSpec) -> None:
        """Raise `UsageError` if the schedules in a service's `spec` use names that are taken, or exceed the limit."""
        wanted = _declared(spec)
        others = {name for name, entry in self._entries.items() if entry.schedule.service != spec.run}
        for name in others.intersection(wanted):
            raise UsageError(f"there is a schedule {name!r} already", hint="choose another name")
        if len(others) + len(wanted) > core.SCHEDULES_MAX:
            raise UsageError(f"limit of {core.SCHEDULES_MAX} schedules reached", hint="remove some")

    async def check_by_hand(self, spec: RunSpec) -> None:
        """Raise `UsageError` if a service with rules schedules the plan of a run that was started in another way."""
        if spec.service or spec.parent or spec.rehearsal or spec.serves:
            return
        for schedule in [entry.schedule for entry in self._entries.values()]:
            is_same_plan = (schedule.project, schedule.plan) == (spec.project, spec.plan)
            if is_same_plan and schedule.service and not schedule.trigger:
                with contextlib.suppress(
                    NotFound, Corrupt
                ):  # A service's lost files must not refuse this run.
                    if await asyncio.to_thread(binds_inner_runs, self._home, schedule.service):
                        fault = f"a service schedules {spec.plan}, but its rules do not bind this run, nor count it in sums"
                        cure = f"for a run under those rules, use `aip schedule run {schedule.name}`"
                        raise UsageError(fault, hint=cure)

    async def follow(self, run: str, *, has_ended: bool = False) -> None:
        """Sync a service's schedules with its stored spec. A schedule that still exists keeps its paused state and its runs."""
        async with self._lock:
            last = await asyncio.to_thread(last_view, self._home, run)
            # Check the stored state too, since the run may have been cancelled during an update.
            has_ended |= last is not None and last["state"] in ENDED
            wanted = {} if has_ended else _declared(await asyncio.to_thread(read_spec, self._home, run))
            current = {name: entry for name, entry in self._entries.items() if entry.schedule.service == run}
            for name in current.keys() - wanted.keys():
                self._write(Kind.SCHEDULE_REMOVED, name.encode())
            for name, (new, template) in wanted.items():
                if (old := current.get(name)) and old.schedule == new:
                    del current[name]
                    continue
                if template:
                    await asyncio.to_thread(write_spec, self._templates, template)
                if old and (old.schedule.cron, old.schedule.timezone) != (new.cron, new.timezone):
                    # Start the changed schedule from now, so that its past times do not count as missed runs.
                    self._keep(old, msgspec.structs.replace(old.progress, upto=time.time()))
                self._write(Kind.SCHEDULE, msgspec.msgpack.encode(new))
            await self._settled()
            for old in (entry for entry in current.values() if entry.schedule.template):
                await asyncio.to_thread(shutil.rmtree, folder(self._templates, old.schedule.template), True)

    # Commands

    def _entry(self, name: str) -> ScheduleEntry:
        entry = self._entries.get(name)
        if entry is None:
            raise NotFound(f"there is no schedule {name[:80]!r}", hint="see `aip schedule list`")
        return entry

    @handles(OrchestratorClient.schedule_create)
    async def _create(self, schedule: Schedule, template: RunSpec) -> ScheduleView:
        checked = core.checked(schedule)
        await self.check_by_hand(template)
        async with self._lock:
            entry = self._entries.get(checked.name)
            if entry is None:
                if len(self._entries) >= core.SCHEDULES_MAX:
                    raise UsageError(
                        f"limit of {core.SCHEDULES_MAX} schedules reached",
                        hint="remove one with `aip schedule rm NAME`",
                    )
                await asyncio.to_thread(write_spec, self._templates, template)
                await asyncio.to_thread(release_rules, self._home, template)
                self._write(Kind.SCHEDULE, msgspec.msgpack.encode(checked))
                await self._settled()
            elif entry.schedule != checked:
                raise UsageError(
                    f"name: there is a schedule {checked.name!r} already",
                    hint=f"give another --name, or end it: aip schedule rm {checked.name}",
                )
        return await self._show(checked.name)

    @handles(OrchestratorClient.schedules)
    async def _list(self, project: str | None = None) -> list[ScheduleView]:
        now = time.time()
        entries = (row for _, row in sorted(self._entries.items()) if project in (None, row.schedule.project))
        return [core.view(entry.schedule, entry.progress, now) for entry in entries]

    @handles(OrchestratorClient.schedule_show)
    async def _show(self, name: str) -> ScheduleView:
        entry = self._entry(name)
        return core.view(entry.schedule, entry.progress, time.time(), UPCOMING_SHOWN)

    @handles(OrchestratorClient.schedule_pause)
    async def _pause(self, name: str) -> ScheduleView:
        async with self._lock:
            entry = self._entry(name)
            await self._change(entry, core.paused(entry.progress, time.time()))
        self._note("schedule.paused", name, {})
        return await self._show(name)

    @handles(OrchestratorClient.schedule_resume)
    async def _resume(self, name: str) -> ScheduleView:
        async with self._lock:
            entry = self._entry(name)
            await self._change(entry, core.resumed(entry.progress, time.time()))
        self._note("schedule.resumed", name, {})
        return await self._show(name)

    @handles(OrchestratorClient.schedule_remove)
    async def _remove(self, name: str) -> ScheduleView:
        async with self._lock:
            entry = self._entry(name)
            if entry.schedule.service:
                raise UsageError(
                    f"cannot remove the schedule {name}, which is part of a service",
                    hint="pause the schedule, or remove it from the service's plan",
                )
            self._write(Kind.SCHEDULE_REMOVED, name.encode())
            await self._settled()
            self._note("schedule.removed", name, {})
            await asyncio.to_thread(shutil.rmtree, folder(self._templates, entry.schedule.template), True)
        return core.view(entry.schedule, core.paused(entry.progress), time.time())

    @handles(OrchestratorClient.schedule_run)
    async def _run(self, name: str, at: float) -> str:
        async with self._lock:
            entry = self._entry(name)
            if entry.progress.last_run == core.run_of(entry.schedule, at):
                return entry.progress.last_run
            run = await self._start(entry, at)
            if not run:
                raise UsageError(
                    f"no run of {name!r} can be started: {entry.progress.trouble}",
                    hint=f"remove the schedule with `aip schedule rm {name}`, and create it again",
                )
        return run

    @handles(OrchestratorClient.schedule_end_hold)
    async def _end_hold(self, name: str, stamp: str, action: Action, by: str, comment: str) -> bool:
        async with self._lock:
            entry = self._entry(name)
            at = next((at for at in entry.progress.held if core.stamp(at) == stamp), None)
            if at is not None:
                detail = {"act": action, "by": by, "rows": [core.key_of(entry.schedule, at)]}
                self._note("restored.decided", name, detail | {"comment": comment[:COMMENT_CHARS_MAX]})
                await self._change(
                    entry, core.hold_ended(entry.progress, at, is_released=action == "release")
                )
        return at is not None

    async def _change(self, entry: ScheduleEntry, progress: ScheduleState) -> None:
        self._keep(entry, progress)
        entry.look_at = 0.0
        await self._settled()

    async def _settled(self) -> None:
        await self._durable()
        self._changed.set()


def _declared(spec: RunSpec) -> dict[str, tuple[Schedule, RunSpec | None]]:
    decoded = ((msgspec.msgpack.decode(encoded, type=Schedule), runs) for encoded, runs in spec.schedules)
    return {
        schedule.name: (msgspec.structs.replace(schedule, service=spec.run), runs)
        for schedule, runs in decoded
    }


def made(template: RunSpec, schedule: Schedule, at: float, now: float) -> RunSpec:
    """Return the run for one planned time: a copy of the template with its own id.

    The time is an input of the run if the plan declares one for it.
    """
    run = core.run_of(schedule, at)
    inputs = codec.decode_exact(template.inputs)
    if core.SCHEDULED_AT in inputs:
        inputs[core.SCHEDULED_AT] = core.stamp(at, schedule.timezone)
    by, key = f"schedule/{schedule.name}", core.key_of(schedule, at)
    spec = copy_for_run(template, template, run, inputs, by=by, key=key, causes=(key,), now=now)
    return msgspec.structs.replace(
        spec, service=schedule.service, scheduled_at=core.stamp(at, schedule.timezone)
    )
