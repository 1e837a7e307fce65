"""One worker process of an application that embeds the platform.

One worker, the *holder*, has the data directory's lock and runs the platform. The other workers are its clients.

Each worker has a thread that watches the holder. When the holder exits, the first worker of the newest release to get the lock
takes over (`succession.py`). That worker starts the platform from the journals, and deploys its own imported code. A
holder of an older release hands over when it is asked to, and a frozen holder is ended (`frozen_holder.py`).
A forked child of a worker is only a client.

With a database, the holder may run on another machine. One worker of this machine then stands in for it (`actors/database`), so
that the rules above hold unchanged.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait  # noqa: F401 - see the last line
from contextlib import ExitStack, suppress
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, ClassVar

from aip.actors.ipc.paths import NodePaths
from aip.actors.launch.embedded import HostType, drop_inherited, holding, import_platform
from aip.actors.launch.embedded_host import EmbeddedHost
from aip.actors.launch.launcher import refuse_cache
from aip.actors.records.frozen import SILENT_S, is_alive
from aip.actors.records.platform import OutOfReach, PlatformRecord, read_record
from aip.actors.records.running import find

from ...base.system import database_health
from ...compute.bundle import renewed
from ...compute.imported_code import HeldCode, ImportedCode
from ...errors import AIPError, PlatformUnavailable, Unavailable, UsageError
from ...orchestration.parse import parse
from ...storage import environment_name
from ...storage.settings import DatabaseSettings, Home
from ..deployment.plan_code import IMPORTED
from ..deployment.plan_source import FILE, TAKERS, PlanMap, of_notebook
from ..deployment.update_check import check_release, runs_of
from ..green_threads import patching_library, refuse_embedding
from ..local_connection import LocalConnection
from ..worker_roster import (
    ASKS,
    DEPLOYED,
    FAILED,
    PINNED,
    VISITS,
    WAITS,
    About,
    Roster,
    mark_of,
    short_hash,
)
from .application import Application, PlanSource, imported, saved
from .frozen_holder import HolderWatch, holders_pulses
from .release import imported_files
from .release_check import ReleaseCheck
from .succession import Succession

if TYPE_CHECKING:
    from aip.actors.database.attachment import Attachment

    from ...agent import Agent

LOOK_EVERY_S = 0.1  # How often a worker looks at the others during a takeover.
# How often it looks while a platform serves it. A request that finds no platform makes it look at once.
SERVED_LOOK_EVERY_S = 0.5
START_AGAIN_S = 5.0  # The pause before a failed start or takeover is retried.
# The longest wait for a platform that is not required. gunicorn kills a worker that takes 30 s to boot.
BOOT_WAIT_S = 10.0
# A worker of a new release asks for the platform with its first request, or after this time. A command that only passes
# through the application's startup code therefore leaves the running release alone.
ASK_AFTER_S = 5.0
# How often a worker marks its packed code as in use. A standby worker's code may not be deployed yet, so garbage collection
# would otherwise delete that code.
RENEW_EVERY_S = 60.0

_log = logging.getLogger("aip.embedded")


class _Outranked(Exception):
    """A newer release has arrived while this worker was waiting for the launch lock."""


class Worker:
    """A worker of an embedding application. The constructor returns once the platform responds.

    If the platform is not `required`, the constructor also returns after a failure or after `BOOT_WAIT_S`. The worker then keeps
    trying, and `problem` has the cause.

    A process can have only one worker, because agents find their data directory through `Home.find`.
    """

    current: ClassVar[Worker | None] = None
    # Keeps the parent's worker alive after a fork, so that the child never finalizes it.
    _inherited: ClassVar[list[Worker]] = []
    _opening = threading.Lock()
    _application: Application
    _succession: Succession

    def __init__(
        self,
        home: Home,
        plan: PlanSource,
        host_type: HostType = EmbeddedHost,
        *,
        required: bool = True,
        files: Sequence[str] = (),
        database: DatabaseSettings | None = None,
        later: PlanMap | None = None,
    ) -> None:
        self._later = later
        self._database = database or DatabaseSettings()
        self._attachment: Attachment | None = None
        self._plan, self._host_type, self._is_required = plan, host_type, required
        self.home, self._files = home, files
        # The time and size of each imported module's file, from when the first start has failed.
        self._stamps: dict[str, object] = {}
        self.problem: PlatformUnavailable | None = None  # Why this worker's release does not run.
        self._roster = Roster(home)
        self._has_entered = False
        self._check: ReleaseCheck | None = None
        self._served_by = ""  # The id of the platform that may take this process's requests.
        self._ask_at_s = time.monotonic() + ASK_AFTER_S
        self._renewed_at_s = time.monotonic()
        self._last_warning = ""
        self._stopping, self._look_now = threading.Event(), threading.Event()
        self._ready: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="aip-worker", daemon=True)
        self._opened = ExitStack()
        self._holding = ExitStack()
        with Worker._opening:
            if Worker.current is not None:
                raise UsageError(
                    f"this process embeds the platform of {Worker.current.home.root} already",
                    hint="call aip.embed once, and reach it elsewhere with aip.connect()",
                )
            Worker.current, Home.embedded, LocalConnection._is_served = self, home, self._is_served
            LocalConnection._ask, TAKERS[home.root] = self._ask, self.take
            Home.embedded_database = self._database.completed()
        try:
            try:
                self._enter()  # The first import is made in the caller's thread, which may be importing the same modules.
            except Exception as error:  # noqa: BLE001 - it is raised below, or logged
                self._fail(error)
            if not (required and self._ready.done()) and not patching_library():
                self._thread.start()
            while required and not wait([self._ready], database_health.LOOK_EVERY_S).done:
                database_health.refuse_if_stalled(home.root)
            if wait([self._ready], BOOT_WAIT_S).done:
                self._ready.result()
        except BaseException:
            self.close()
            raise

    @property
    def is_starting(self) -> bool:
        return not self._ready.done()

    def outage(self) -> PlatformUnavailable | None:
        """Return why the holder is away, or the database does not commit."""
        return self._frozen_holder() or (
            database_health.problem_of(self.home.root) if self._attachment else None
        )

    def _frozen_holder(self) -> PlatformUnavailable | None:
        """Return an error if another process on this machine holds the platform, and has no heartbeat."""
        for pulse in holders_pulses(self.home):
            if pulse.silent_s() > SILENT_S and is_alive(pulse):
                return PlatformUnavailable(
                    f"process {pulse.pid} holds the platform in {self.home.root} and is frozen, so requests wait",
                    hint="a worker that can take over ends it after `limits.frozen_s`, unless a debugger is attached",
                )
        return None

    def close(self) -> None:
        if Worker.current is self:
            self._stopping.set()
            self._look_now.set()
            if self._attachment is not None:
                self._attachment.machine.gives_up = True
            if self._thread.ident is not None:
                self._thread.join()
            self._roster.leave()
            if self._check is not None:
                self._check.close()
            if self._attachment is not None:
                self._attachment.close()
            self._opened.close()
            TAKERS.clear()
            Worker.current = Home.embedded = LocalConnection._is_served = LocalConnection._ask = None

    def take(self, classes: Mapping[str, type[Agent]], source: bytes, is_update: bool, force: bool) -> None:
        """Start again as a new release, if a notebook has defined these classes or what they use since this one began.

        `source` is the plan that names them, or empty. It replaces the application's own plan if it has that name.
        The running release stays if the new one has mistakes or, without `force`, does not fit what is stored.
        """
        if not self._has_entered or not of_notebook(classes):
            return
        application, code = self._application, self._application.code
        if not source or parse(source, FILE).name != application.name:
            source = application.source
        elif application.is_service and not is_update:
            return  # The platform refuses a second submission of a service, which must then change nothing.
        later = PlanMap(source, code.folder, {**code.classes, **classes})
        before, now = code.notebook, saved(later.classes)
        if before and now and (before.definitions, application.source) == (now.definitions, source):
            return
        with imported(self.home, self._plan, self._files, later) as fresh:
            if not force:
                spec = fresh.spec()
                running = runs_of(self.home, spec, with_tasks=True)
                check_release(self.home, spec, running, "the new definition is refused, since it")
        self.close()
        options: dict[str, Any] = {"files": self._files, "database": self._database, "later": later}
        Worker.__init__(self, self.home, self._plan, self._host_type, **options)

    def _is_served(self, record: PlatformRecord | None) -> bool:
        """Return whether a request may go to this platform now. Raises `PlatformUnavailable` if waiting would not help."""
        if self.problem is None:
            refuse_embedding()
        if record is not None and (
            record.platform_id == self._served_by or threading.current_thread() is self._thread
        ):
            return True
        if (problem := self.problem) is not None:
            raise PlatformUnavailable(problem.message, hint=problem.hint) from problem.__cause__
        self._ask_at_s = 0.0
        self._look_now.set()
        return False

    def _ask(self) -> None:
        """Ask an older release for the platform, without waiting. Its holder takes no message from the inbox after this.

        Raises `PlatformUnavailable` if this worker's release has failed to start, since an older one may yet take the message.
        """
        if self._has_entered and (problem := self.problem) and self._roster.has_failed_to_start():
            raise PlatformUnavailable(problem.message, hint=problem.hint) from problem.__cause__
        if (
            self._attachment
            and self._has_entered
            and not self._served_by
            and self._roster.own.state not in (FAILED, VISITS)
        ):
            # A message must be sent even if the folder or AIP's own connection fails.
            with suppress(OSError, PlatformUnavailable):
                self._roster.set_state(ASKS)
                self._attachment.thread.run(self._attachment.machine.announce(at_once=True))

    def _enter(self) -> None:
        """Import the application's code, and join its workers."""
        refuse_embedding()
        # The release is read from the files. After a deployment, they would give this process's old code a new release's name.
        if changed := [file for file, stamp in self._stamps.items() if _stamp(file) != stamp]:
            raise Unavailable(
                f"{changed[0]} has changed since this worker imported it", hint="restart this worker"
            )
        declared = environment_name.declared()
        self._attach()
        with ExitStack() as opened:
            try:
                application = opened.enter_context(imported(self.home, self._plan, self._files, self._later))
            except SystemExit as error:
                if self._is_required:
                    raise
                raise Unavailable(f"a module of its agents has called sys.exit({error.code!r})") from error
            self._application = application
            # Containers have all releases in the same folder, so with a database each machine's counts as another one.
            folder = short_hash(application.code.folder, *([self._machine_id()] if self._attachment else []))
            self._roster.about = About(
                application.name,
                str(application.code.folder),
                socket.gethostname(),
                os.getpid(),
                time.time(),
                declared,
            )
            self._succession = Succession(self._roster, self._attachment, self._warn)
            self._succession.enter(
                short_hash(application.name),
                application.release.id,
                folder,
                is_replacement=application.release.is_inherited,
            )
            self._opened.push(opened.pop_all())
        self._has_entered, self._ask_at_s = True, time.monotonic() + ASK_AFTER_S

    def _attach(self) -> None:
        """Fill the folder from the database, if there is one."""
        if self._attachment is None and self._database.url:
            from aip.actors.database.attachment import Attachment
            from aip.actors.launch.ray_head import temp_root

            from ...consensus.postgres.database import Database

            if (database := Database.find(*astuple(self._database))) is not None:
                self._attachment = Attachment(
                    self.home, database, temp_root(), self._roster, self._look_now.set
                )
        if self._attachment is None:
            refuse_cache(self.home, is_attached=False)
            environment_name.admit_to(self.home, runs=True)
        else:
            import_platform()
            self._attachment.load(may_create=True)
        own = environment_name.declared()
        if own not in (environment_name.name_of(self.home), "", environment_name.TEST_ENVIRONMENT):
            self._warn(
                f"the state has no name, so any process can run it; name it with `aip deployment environment {own}`"
            )

    def _machine_id(self) -> str:
        from aip.actors.database.machine import tie_of

        return tie_of(self.home).machine

    def _run(self) -> None:
        while self._await_retry():
            try:
                if not self._has_entered:
                    self._enter()
                self._await_turn()
                if not self._stopping.is_set():
                    self._hold()
            except Exception as error:  # noqa: BLE001 - it is raised by the constructor, or logged
                self._fail(error)
                if self._is_required and self._ready.exception() is not None:
                    return

    def _await_retry(self) -> bool:
        """Pause after a failure. Return False if this worker is closing."""
        until_s = time.monotonic() + (0.0 if self.problem is None else START_AGAIN_S)
        while time.monotonic() < until_s and not self._stopping.wait(SERVED_LOOK_EVERY_S):
            if self._attachment and self._has_entered:
                # Other machines must still see this release, or an older one would take the platform back.
                with suppress(OSError, AIPError):
                    self._attachment.thread.run(self._attachment.machine.announce())
        return not self._stopping.is_set()

    def _fail(self, error: Exception) -> None:
        if self._is_required and not self._ready.done():
            self._ready.set_exception(error)
            return
        if not self._has_entered:
            self._stamps = {file: _stamp(file) for file in imported_files()} | self._stamps
        cause = str(error) if isinstance(error, AIPError) else f"{type(error).__name__}: {error}"
        problem = PlatformUnavailable(
            f"this worker cannot start the platform in {self.home.root}: {cause}",
            hint=getattr(error, "hint", "") or "see the application's log, under the logger aip.embedded",
        )
        problem.__cause__ = error
        if self.problem is None or self.problem.message != problem.message:
            _log.error("%s\n  %s", problem, problem.hint, exc_info=error)
        self._settle("", problem)

    def _settle(self, served_by: str, problem: PlatformUnavailable | None = None) -> None:
        self._served_by, self.problem = served_by, problem
        if not self._ready.done():
            self._ready.set_result(None)

    def _warn(self, text: str) -> None:
        if text != self._last_warning:
            self._last_warning = text
            _log.warning("%s", text)

    def _pause(self, *, is_served: bool) -> bool:
        """Wait until the next look at the other workers. Return False if this worker is closing."""
        refuse_embedding()  # The process may be patched after the platform has opened.
        if time.monotonic() - self._renewed_at_s > RENEW_EVERY_S:
            self._renewed_at_s = time.monotonic()
            with suppress(OSError):  # A disk that fails is no reason to stop a running platform.
                renewed(self._application.code.bundle)
        if is_served and self._look_now.wait(SERVED_LOOK_EVERY_S):
            self._look_now.clear()
        return not self._stopping.wait(0.0 if is_served else LOOK_EVERY_S)

    def _await_turn(self) -> None:
        """Stand by until the platform is free and no newer release claims it, or until this worker closes."""
        succession, frozen, watch = self._succession, None, HolderWatch(self.home)
        succession.occupied(time.monotonic())
        while True:
            is_free = self._attachment is None or self._attachment.look()
            is_outranked = not succession.may_hold()
            try:
                record = find(self.home)
            except OutOfReach:
                if is_outranked or not is_free:
                    raise
                return  # `holding` gives that holder time to end, or to restore its files.
            was_frozen, frozen = frozen, self._frozen_holder()
            if frozen and not was_frozen:
                _log.error("%s\n  %s", frozen, frozen.hint)
            if record is not None:
                self._stand_by(record, is_outranked)
                if not is_outranked:
                    watch.look(record.in_force.frozen_s)
            if record is not None or not is_free:
                succession.occupied(time.monotonic())
            elif not is_outranked:
                return
            elif succession.vacant(time.monotonic()):
                self._watch_vacancy()
            if not self._pause(is_served=record is not None and record.platform_id == self._served_by):
                return

    def _watch_vacancy(self) -> None:
        try:
            self._roster.require_successor()
        except PlatformUnavailable as problem:
            self._warn(f"{problem}\n  {problem.hint}")
            self._settle("", problem)
        else:
            self.problem = None

    def _stand_by(self, record: PlatformRecord, is_outranked: bool) -> None:
        """Decide whether the running platform serves this worker, or has to be handed over."""
        if not record.is_embedded:
            raise Unavailable(
                f"the platform of {self.home.root} runs on Ray",
                hint="end it with `aip down`, or use it with aip.connect() in place of aip.embed",
            )
        roster, code = self._roster, HeldCode.of(self.home, record.platform_id)
        # With a database, the record may name the process that stands in for the holder.
        holder = f"the platform runs in {f'process {record.pid}' if self._attachment is None else 'another worker'}"
        if roster.own.state == VISITS:
            self._warn(
                f"{holder}, which is no test; this test is only its client, so its requests are real work"
            )
        elif code is None:
            self._warn(f"{holder}, which does not name its release; that process's code serves until it ends")
        elif code.release == roster.own.release:
            if code.instructions != self._application.instructions:
                self._warn(
                    f"{holder}, whose agents have other `instructions` than this worker's; "
                    "if they come from a file, name it in aip.embed(files=[…]), so that a change makes a new release"
                )
            if roster.own.state == FAILED:
                roster.set_state(WAITS)
        elif code.plan != self._application.name:
            self._warn(f"{holder}, with the plan {code.plan}; this worker is only its client")
        elif mark_of(roster.own, roster.entries(), PINNED) and is_outranked:
            self._warn(
                f"{holder}; this worker is only its client until `aip deployment unpin`, since another release is pinned"
            )
        elif is_outranked:
            self._warn(
                f"{holder}, with the release from {code.folder}; this worker is only its client, "
                "since a later deployment or a rollback has replaced its own release; `aip deployment pin` makes it run again"
            )
        else:
            if time.monotonic() > self._ask_at_s:
                roster.set_state(ASKS)
            return self._settle("")
        return self._settle(record.platform_id)

    def _hold(self) -> None:
        """Run the platform until it fails, a newer release asks for it, or this worker closes."""
        refuse_embedding()
        with self._holding:
            try:
                host = self._holding.enter_context(
                    holding(self.home, self._application.code, self._deploy, self._host, self._attachment)
                )
            except _Outranked:
                return
            except OutOfReach:
                raise
            except Exception as error:
                if self._attachment is not None and self._attachment.explains(error):
                    self._warn(f"this worker's takeover was interrupted: {error}")
                    self._stopping.wait(SERVED_LOOK_EVERY_S)
                    return
                with suppress(OSError):
                    self._roster.set_state(FAILED)
                raise
            if host is None:
                return
            _log.info("this worker holds the platform in %s", self.home.root)
            self._settle(self._served_by)
            while not host.has_failed and self._pause(is_served=True):
                host.check_files()
                if self._succession.must_hand_over():
                    _log.info("this worker hands the platform over to another release")
                    return

    def _host(self, site: NodePaths, code: ImportedCode) -> EmbeddedHost:
        self._roster.renew()
        if not self._succession.may_hold():
            raise _Outranked
        return self._application.host(self._host_type, site, code)

    def _deploy(self, record: PlatformRecord) -> None:
        """Deploy this worker's release, and record that before any agent works."""
        application, code = self._application, self._application.code
        own, entries = self._roster.own, self._roster.entries()
        is_pinned = mark_of(own, entries, PINNED) is not None
        if (mark := mark_of(own, entries, DEPLOYED)) and mark.release != own.release:
            cause = "pin" if is_pinned else "fallback" if self._succession.has_fallen_back else "start"
            application.audit(record, {"release": own.release, "replaced": mark.release, "cause": cause})
            if self._check is not None:
                self._check.close()
            # This replay only logs the waiting work that will be held when it wakes.
            self._check = ReleaseCheck(self.home, application.spec())
        application.deploy(record)
        held = HeldCode(
            record.platform_id,
            application.name,
            application.release.id,
            code.digest,
            str(code.folder),
            application.instructions,
        )
        held.write(self.home)
        self._roster.set_state(WAITS)
        self._roster.mark_deployed()
        self._served_by, self._succession.has_fallen_back = record.platform_id, False


def close_for_notebook(home: Home) -> None:
    """Close this process's platform in `home` if a notebook has opened it, since the cell that did so is running again."""
    worker, code = Worker.current, IMPORTED.get(home.root)
    if worker is not None and code is not None and code.notebook is not None:
        worker.close()


def _stamp(file: str) -> tuple[int, int] | None:
    with suppress(OSError):
        return (status := os.stat(file)).st_mtime_ns, status.st_size
    return None


def _after_fork() -> None:
    worker, Worker.current, Worker._opening = Worker.current, None, threading.Lock()
    if worker is not None:
        Worker._inherited.append(worker)
        TAKERS.clear()
        LocalConnection._is_served = LocalConnection._ask = None
        worker._roster.leave()
        if (record := read_record(worker.home)) is not None:
            drop_inherited(worker.home, record)


def _at_exit() -> None:
    if Worker.current is not None:
        Worker.current.close()


os.register_at_fork(after_in_child=_after_fork)
# `_at_exit` needs thread pools, which refuse work by the time `atexit` runs. `threading`'s exit hooks run earlier, newest first.
threading._register_atexit(_at_exit)  # type: ignore[attr-defined]
