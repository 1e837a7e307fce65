"""Reads the runs in a local data directory: from a run's process if it has one, or else from its files."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, Unpack

from aip.actors.ipc.request import TIMEOUT_S
from aip.actors.records.running import find

from ..errors import AIPError, PlatformUnavailable, UsageError
from ..orchestration.machine.run_lifecycle import ENDED
from ..orchestration.stored_runs import (
    admission_warnings,
    has_begun,
    last_view,
    last_view_changed,
    log_lines,
    stored_events,
    stored_files,
    stored_logs,
    stored_run,
    with_warnings,
)
from ..storage.settings import Home
from .interface import TaskReader, TranscriptSource, forwarded

if TYPE_CHECKING:
    from aip.actors.clients.orchestrator import OrchestratorClient
    from aip.actors.clients.run import RunClient

    from ..orchestration.stored_runs.index import RunIndex
    from ..orchestration.stored_runs.listing import RunList
    from ..orchestration.stored_runs.transcript_reader import TranscriptReader
    from ..results.runs import ItemPage, LogLine, RunEvent, RunRow, RunView, TaskDetail
    from .connection import Connection

LONG_POLL_S = 10.0
FOLLOW_EVERY_S = 0.2
STARTING_POLL_S = 0.02  # The poll interval until a run's process has a socket. Each poll checks two files.
CHANGES_PAUSE_S = 0.25  # The pause between two updates, since a person cannot read them faster.
LEAVE_S = 1.0  # The maximum time until `views` notices that its reader has disconnected.
# In these states a run waits for a person or for calls, and its process exits after a while.
WAITING = frozenset({"held", "paused", "serving"})
ASK_S = 2.0  # A run is shown even if the orchestrator does not say within this time whether it has failed to start.


class StoredRuns(TaskReader):
    """Reads runs from the files in a data directory. Methods ignore their `follow` argument, since no platform is running."""

    def __init__(self, home: Home) -> None:
        self._home = home

    def runs(self) -> list[RunRow]:
        from ..orchestration.stored_runs.index import RunIndex

        return RunIndex(self._home).rows()

    @property
    def _run_list(self) -> RunList:
        from ..orchestration.stored_runs.index import RunIndex
        from ..orchestration.stored_runs.listing import RunList

        return RunList(self.runs, self._home, RunIndex(self._home).rows_of)

    def run(self, run_id: str) -> RunView:
        return stored_run(self._home, run_id)

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        return stored_events(self._home, run_id, after)

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        return stored_logs(self._home, run_id, task)

    def files(self, run_id: str) -> dict[str, str]:
        return stored_files(self._home, run_id)

    def task(self, run_id: str, task: str, unit: int | None = None) -> TaskDetail:
        from .stored_task import stored_task

        return stored_task(self._home, run_id, task, unit)

    def items(
        self,
        run_id: str,
        task: str = "",
        *,
        start: int = 0,
        limit: int = 100,
        state: str = "",
        cause: str = "",
        search: str = "",
    ) -> ItemPage:
        from ..orchestration.views.items import ItemFilter
        from .stored_task import stored_items

        return stored_items(self._home, run_id, task, ItemFilter(state, cause, search), start, limit)

    transcripts = forwarded(TranscriptSource.transcripts, "_transcripts")
    transcript = forwarded(TranscriptSource.transcript, "_transcripts")

    @property
    def _transcripts(self) -> TranscriptReader:
        from ..orchestration.stored_runs.transcripts import transcript_reader

        return transcript_reader(self._home)


class _Details(TypedDict, total=False):
    """The arguments of `RunClient.act` that only some verbs have."""

    reason: str
    budget: Mapping[str, int]
    task: str
    all: bool
    fresh: bool
    keep: bool
    items: list[int]
    approve: bool
    comment: str
    answer: Any
    role: str


def _not_started(stored: RunView, why: str) -> RunView:
    if stored["state"] in ENDED:
        return stored
    return {**stored, "state": "accepted", "reason": f"it has failed to start, and is tried again: {why}"}


class LiveRuns(StoredRuns):
    """Reads, follows and controls the runs of a running platform."""

    def __init__(self, platform: Connection, *, blocks: bool = True) -> None:
        """If `blocks` is false, `watch`, `events` and `logs` never sleep. They yield the seconds for the caller to wait."""
        super().__init__(platform.home)
        self._platform = platform
        self._get = platform.get
        self._blocks = blocks

    @property
    def _orchestrator(self) -> OrchestratorClient:
        return self._platform.orchestrator

    def _pause(self, seconds: float) -> Iterator[Any]:
        if self._blocks:
            time.sleep(seconds)
        else:
            yield FOLLOW_EVERY_S  # Use a longer pause, since hundreds of readers may be polling at once.

    def run(self, run_id: str) -> RunView:
        view = self._live(run_id, -1, 0.0) or self._unless_failing(stored_run(self._home, run_id))
        if view["state"] in ENDED:
            return view
        from aip.actors.records.run_spec import ownership

        # Ask the orchestrator about node capacity only if the run needs a special kind of node, or was accepted with a warning.
        may_wait = ownership(self._home, run_id).demand.kinds or admission_warnings(self._home, run_id)
        slots = self._get(self._orchestrator.slots_of(run_id)) if may_wait else None
        return {**view, "slots": slots} if slots else view

    def _unless_failing(self, stored: RunView) -> RunView:
        """Return the stored view of a run that has no process, but not as at work if it has failed to start."""
        if stored["state"] in ("accepted", "running", "serving"):
            with suppress(PlatformUnavailable, TimeoutError):
                errors = self._get(asyncio.wait_for(self._orchestrator.not_started(), ASK_S))
                if why := errors.get(stored["run"]):
                    return _not_started(stored, why)
        return stored

    def _live(self, run_id: str, after: int, wait_s: float) -> RunView | None:
        return self._view_from(run_id, lambda run: run.view(after, wait_s))

    def recount(self, run_id: str) -> None:
        """Let a run take over the sums of a settled restore. A run without a process does so at its next start."""
        self._view_from(run_id, lambda run: run.recount())

    def _view_from(
        self, run_id: str, ask: Callable[[RunClient], Coroutine[Any, Any, RunView]]
    ) -> RunView | None:
        """Request a view from the run's process. Return None if the run has no process."""
        from aip.actors.clients.run import RunClient

        run = RunClient(self._platform.peers, run_id, timeout_s=0.0)
        try:
            return (
                with_warnings(self._home, self._get(ask(run)))
                if run.peers.socket(run.process).exists()
                else None
            )
        except PlatformUnavailable:
            return None

    def runs(self, only: Callable[[str], bool] = lambda run: True) -> list[RunRow]:
        return self._index.rows(only, self._short_views())

    @property
    def _run_list(self) -> RunList:
        from ..orchestration.stored_runs.listing import RunList

        return RunList(self.runs, self._home, self._rows_of)

    def _rows_of(self, runs: list[str]) -> list[RunRow]:
        return self._index.rows_of(runs, self._short_views()) if runs else []

    def _short_views(self) -> Callable[[str], RunView | None]:
        status = self._get(self._orchestrator.status())
        active, errors = set(status["active_runs"]), status["not_started"]

        def short_view(run_id: str) -> RunView | None:
            if run_id in errors:
                with suppress(AIPError):  # The index lists an unreadable run as such.
                    return _not_started(stored_run(self._home, run_id), errors[run_id])
            return self._view_from(run_id, lambda run: run.short()) if run_id in active else None

        return short_view

    @cached_property
    def _index(self) -> RunIndex:
        from ..orchestration.stored_runs.index import RunIndex

        return RunIndex(self._home, keeps=True)

    def watch(self, run_id: str) -> Iterator[RunView]:
        version, waiting_since, is_asleep = -1, time.monotonic(), False
        while True:
            view = self._live(run_id, version, LONG_POLL_S if self._blocks else 0.0)
            now = time.monotonic()
            if view is None:
                last = last_view(self._home, run_id)
                if last is not None and self._unless_failing(last)["state"] in ENDED | WAITING:
                    yield last
                    return
                if find(self._home) is None:
                    raise PlatformUnavailable(
                        f"the platform in {self._home.root} has ended",
                        hint=f"run {run_id} continues once you restart the platform with `aip up`",
                    )
                # The run is sleeping and has no process.
                if last is not None and last.get("wakes_at_s") is not None:
                    if not is_asleep:
                        yield last
                    version, waiting_since, is_asleep = -1, now, True
                    # Restart the platform's idle timer, so that the platform does not stop while this client waits.
                    self._get(self._orchestrator.expect())
                    yield from self._pause(CHANGES_PAUSE_S)
                    continue
                if not has_begun(self._home, run_id) and self._is_queued(run_id):
                    waiting_since = now
                if now - waiting_since > TIMEOUT_S * 2:
                    raise PlatformUnavailable(
                        f"the process of run {run_id} did not restart", hint=f"see `aip run show {run_id}`"
                    )
                yield from self._pause(STARTING_POLL_S)
                continue
            waiting_since, is_asleep = now, False
            is_last = view["state"] in ENDED | WAITING
            # Compare with `!=`, not `>`, because a view's version restarts from zero when the run's process restarts.
            if view["version"] != version or is_last:
                version = view["version"]
                yield view
            if is_last:
                return
            yield from self._pause(0.0)

    def views(self, run_id: str) -> Iterator[RunView | None]:
        # While the run has a process, a new `version` signals a change. Otherwise the mtime of the view's file does
        # (`written`).
        version, written = -1, -1
        while True:
            view = self._live(run_id, version, LEAVE_S)
            if view is not None:
                is_new, version, written = view["version"] != version, view["version"], -1
            else:
                at = last_view_changed(self._home, run_id)
                is_new, version, written = at != written, -1, at
                if is_new:
                    view = self.run(run_id)
                elif find(self._home) is None:
                    raise PlatformUnavailable(f"the platform in {self._home.root} has ended")
            yield view if is_new else None
            time.sleep(CHANGES_PAUSE_S)

    def _is_queued(self, run_id: str) -> bool:
        """Return whether the run needs slots on a node, and so may be waiting in a queue (`actors/root/admission.py`)."""
        from aip.actors.records.run_spec import ownership

        return bool(ownership(self._home, run_id).demand.slots)

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        while True:
            last = after
            for event in stored_events(self._home, run_id, after):
                after = event["index"]
                yield event
            if not follow or (after == last and self.run(run_id)["state"] in ENDED):
                return
            yield from self._pause(FOLLOW_EVERY_S)

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        place = None
        while True:
            ended = follow and self.run(run_id)["state"] in ENDED
            for end, line in log_lines(self._home, run_id, place):
                place = end
                if task is None or line["task"] == task:
                    yield line
            if not follow or ended:
                return
            yield from self._pause(FOLLOW_EVERY_S)

    def act(
        self, run_id: str, verb: str, by: str, *, current_code: bool = False, **details: Unpack[_Details]
    ) -> None:
        """Send the action `verb` of the person `by` to the run's process, starting that process first if necessary."""
        from aip.actors.clients.run import AWAKE_S, RunClient
        from aip.actors.ipc.peers import NotOpen

        from ..runtime.ports import CellLost, NotSent

        stored_run(self._home, run_id)  # This call raises `NotFound` for an unknown run.
        view = self.run(run_id)
        if view["state"] in ENDED and verb != "retry":
            hint = f"run a task again: aip retry {run_id}/TASK"
            raise UsageError(
                f"this action is no longer possible, because run {run_id} has ended: {view['state']}",
                hint=hint,
            )
        fresh = None
        if current_code:
            from .deployment.upgrade import children_with_current_code, with_current_code

            self._refuse_code_not_imported()
            density = self._platform.record.in_force.density
            fresh = with_current_code(self._home, view, details.get("task", ""), density)
            if details.get("keep"):
                for child in list(children_with_current_code(self._home, run_id, [details["task"]], density)):
                    self._get(self._orchestrator.recode(child, by))
        usd_micro = None
        if raised := details.get("budget"):
            from ..base.formats.amounts import usd_a_day

            if usd_a_day(raised) is not None:
                usd_micro = usd_a_day({**view["spend"]["limits"], **raised})
        self._revive(run_id, verb, usd_micro)
        if fresh is not None:
            self._get(self._orchestrator.recode(fresh, by))
            # `recode` ends the run's process in order to switch code. Start a new process if none is running yet.
            self._revive(run_id, verb, usd_micro)
        act, deadline = (
            RunClient(self._platform.peers, run_id, timeout_s=AWAKE_S).act,
            time.monotonic() + TIMEOUT_S,
        )
        while True:
            try:
                self._get(act(verb, by, **details))
                return
            except PlatformUnavailable as error:
                # Retry if the run's process is restarting, or has just exited for being idle.
                is_away = isinstance(error, NotOpen) or isinstance(error.__cause__, NotSent | CellLost)
                if not is_away or time.monotonic() > deadline:
                    raise
            time.sleep(STARTING_POLL_S)
            self._revive(run_id, verb, usd_micro)

    def _refuse_code_not_imported(self) -> None:
        """Raise `UsageError` if the platform runs inside an application whose files have changed since it imported them."""
        from ..compute.application_files import is_current, selection_of
        from ..compute.imported_code import HeldCode

        record = find(self._home)
        held = HeldCode.of(self._home, record.platform_id) if record else None
        if (
            held
            and selection_of(bundle := self._home.code / held.digest)
            and not is_current(bundle, Path(held.folder))
        ):
            raise UsageError(
                f"the code in {held.folder} has changed since the application imported it: restart the application to load it",
                hint="then ask for the current code again",
            )

    def _revive(self, run_id: str, verb: str, usd_micro: int | None) -> None:
        """Start the run's process if it has none, for the action `verb`. Retries while the run is queued for room on a node."""
        from ..governance.projects import RunQueued

        deadline, is_bound = time.monotonic() + TIMEOUT_S, self._platform.is_bound
        while True:
            try:
                return self._get(self._orchestrator.revive(run_id, verb, is_bound, usd_micro))
            except RunQueued:
                if is_bound or time.monotonic() > deadline:
                    raise  # A gateway must not block a thread on a queued run. Its caller can retry.
            time.sleep(1.0)
