"""The reload loop of `aip dev`: deploys each edit as a new version, and prints the run's log and state changes."""

from __future__ import annotations

import os
import re
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aip.actors.records.run_spec import read_spec
from aip.actors.records.running import find

from ... import secret
from ...base.formats.env_file import NAMES, EnvFiles, nearest_files, read_env
from ...base.ids import project_of_pool
from ...compute.bundle import files_of
from ...errors import AIPError, PlatformUnavailable, UsageError
from ...orchestration.machine.run_lifecycle import ENDED
from ...orchestration.stored_runs import LogPlace, log_lines
from ..framework import text
from ..framework.output import report_error
from ..framework.session import Json, Session, person
from ..plan.check import model_warnings, parse_file
from ..run.follow import changes, show_outcome
from ..run.indexing import show_indexing
from ..run.view import RunView, log_line, read

if TYPE_CHECKING:
    from ...client import Platform
    from ...orchestration.plan import Plan

FILES_NAMED_MAX = 3  # The maximum number of file names in the message about a reload.
VIEW_EVERY_S = 0.3
SERVICE_VIEW_EVERY_S = 2.0
ENDING_S = 30.0  # How long to wait for a cancelled run to finish its `finally` tasks.
CHAT = "ask_stream"  # Users can chat with any agent that has this capability.


class Loop:
    """Reloads a plan whenever its folder is edited.

    `announce` is called with the run id, the agents that the run serves, and the subset of them that can chat.
    """

    def __init__(
        self,
        session: Session,
        platform: Platform,
        file: Path,
        inputs: Callable[[], Mapping[str, Any]],
        announce: Callable[[str, Sequence[str], Sequence[str]], None],
    ) -> None:
        self._session, self._platform, self._file = session, platform, file
        self._inputs, self._announce = inputs, announce
        self.run_id = ""  # The run of the last version that loaded successfully.
        self._is_service = False
        self._is_own = False  # Whether this command started or resumed the run.
        self._announced: tuple[list[str], list[str]] | None = None
        self._warnings: list[str] = []
        self._env = EnvFiles()
        self._view: RunView | None = None
        self._viewed_at_s = 0.0
        self._place: LogPlace | None = None

    def run(self) -> None:
        """Reload on each edit until Ctrl-C. Raises `PlatformUnavailable` if the platform stops."""
        edits = Edits(self._file.parent)
        self._take([])
        was_working = self._is_working
        while True:
            is_working = self._is_working
            edited = edits.poll()
            # A running plan may write files itself, so react only to code and config.
            if was_working or is_working:
                edited = [
                    name for name in edited if name.endswith((".py", *NAMES)) or name == self._file.name
                ]
            was_working = is_working
            if edited:
                self._take(edited)
            self._show_log()
            self._show_changes()

    @property
    def _is_working(self) -> bool:
        """Whether the plan has tasks and its run may still be executing them."""
        return bool(self.run_id) and not self._is_service and not (self._view and self._view.at_rest)

    # Loading an edited version of the plan

    def _take(self, edited: Sequence[str]) -> None:
        began_s = time.monotonic()
        more = f" and {len(edited) - FILES_NAMED_MAX} more" if len(edited) > FILES_NAMED_MAX else ""
        files = ", ".join(edited[:FILES_NAMED_MAX]) + more
        try:
            self._show_env()
            plan = parse_file(self._file)
            self._warn(plan)
            if plan.serves:
                self._serve(plan)
            else:
                self._run_again()
        except (AIPError, OSError) as error:
            self._check_platform()
            report_error(self._session, error if isinstance(error, AIPError) else UsageError(str(error)))
            serves = self._is_service and not (self._view and self._view.terminal)
            then = "the last good version keeps serving" if serves else "waiting for the next edit"
            self._say(
                {"event": "failed", "files": edited}, f"{files}: not reloaded; {then}" if files else then
            )
            return
        took_s = time.monotonic() - began_s
        if edited:
            event = {"event": "updated", "run": self.run_id, "files": edited, "took_s": round(took_s, 3)}
            done = f"updated in {text.duration(took_s)}" if plan.serves else "running again"
            self._say(event, f"{files}: {done}")
        spec = read_spec(self._platform.home, self.run_id)
        if spec.folders():
            show_indexing(self._session, self._platform, self.run_id)
        manifests = spec.manifests()
        agents = [f"{plan.name}.{name}" for name in plan.serves]
        chats = [f"{plan.name}.{name}" for name in plan.serves if CHAT in manifests[name]["capabilities"]]
        if (agents, chats) != self._announced:
            self._announced = agents, chats
            self._announce(self.run_id, agents, chats)

    def _show_env(self) -> None:
        """Print a summary of `.env` if it has changed. The processes that need its values read the file themselves."""
        session, before, env = self._session, self._env, read_env(self._file.parent.resolve())
        self._env = env
        if env == before:
            return
        names = [name for name, value in env.values.items() if value and secret.NAME.match(name)]
        files = ", ".join(map(os.path.relpath, env.paths or before.paths))
        warnings = list(env.problems)
        for name in names:
            with suppress(AIPError):  # An unreadable secret is reported when it is used.
                if secret.stored(name, session.home) not in ("", env.values[name]):
                    remedy = (
                        f"unset {name}, then aip down" if os.environ.get(name) else f"aip secret rm {name}"
                    )
                    warnings.append(f"{name} has another value that wins over {files}; to drop it: {remedy}")
        event = {"event": "env", "files": list(map(str, env.paths)), "warnings": warnings}
        self._say(event, f"{files}: {text.count(len(names), 'value')} for secret:NAME")
        for warning in warnings:
            session.say(text.line(f"warning: {warning}", text.BLOCK_CHARS_MAX))

    def _warn(self, plan: Plan) -> None:
        from ...orchestration.parse.check import unused_keys

        problems = [*unused_keys(plan), *model_warnings(self._session, plan)]
        for problem in problems:
            if problem.message not in self._warnings:
                self._session.say(
                    f"{problem.file}:{problem.line}: warning: {problem.message}; {problem.suggestion}"
                )
        self._warnings = [problem.message for problem in problems]

    def _serve(self, plan: Plan) -> None:
        running = self._service_named(plan.name)
        if running and running != self.run_id:
            spec = read_spec(self._platform.home, running)
            folder = "a gateway" if spec.submitter else spec.code_from
            has_moved = spec.submitter is None and not Path(folder).exists()
            if folder != str(self._file.parent.resolve()) and not has_moved:
                raise UsageError(
                    f"the service {plan.name} is already running, from {folder}",
                    hint=f"change this plan's `metadata.name`, or end that service with `aip cancel {running}`",
                )
        place = self._end_of_log(running) if running and running != self.run_id else None
        self._platform.watches_updates = False
        run = self._platform.submit(self._file, dict(self._inputs()), by=person(), update=True)
        if run != self.run_id:
            is_paused = run == running and self._platform.run(run)["state"] == "paused"
            self._switch(run, is_service=True, is_own=is_paused or run != running)
            self._place = place
            if is_paused:
                self._platform.resume(run, by=person())

    def _service_named(self, plan: str) -> str:
        """Return the run id of the service with this name in the default project, or "" if there is none."""
        for pool in self._platform.get(self._platform.orchestrator.declared()):
            if pool.run and not project_of_pool(pool.pool):
                kind, config = next(iter(pool.configs.items()))
                if kind.partition("@")[0] == f"{plan}.{config['agent']}":
                    return pool.run
        return ""

    def _run_again(self) -> None:
        from ...client.deployment.build import prepare, read_plan

        platform, file = self._platform, self._file
        density = platform.record.in_force.density
        # Validate the new run first, then cancel the old run, and only then submit the new one, so that the two never overlap.
        spec = prepare(
            platform.home,
            read_plan(file),
            str(file),
            file.parent,
            self._inputs(),
            by=person(),
            density=density,
        )
        self.end("edited")
        self._switch(platform.submit_spec(spec), is_service=False, is_own=True)

    def _switch(self, run: str, *, is_service: bool, is_own: bool) -> None:
        self.end("edited")
        self.run_id, self._is_service, self._is_own = run, is_service, is_own
        self._view, self._place, self._viewed_at_s = None, None, 0.0

    def end(self, reason: str, *, services: bool = True) -> None:
        """End the current run if this command started or resumed it: cancel a run with tasks, or pause a service.

        A paused service keeps its state. If `services` is false, a service is left running.
        """
        is_own, self._is_own = self._is_own, False
        if not is_own or (self._is_service and not services):
            return
        platform, run = self._platform, self.run_id
        try:
            if (state := platform.run(run)["state"]) in ENDED:
                return
            if not self._is_service:
                platform.cancel(run, reason, by=person())
                until_s = time.monotonic() + ENDING_S
                while platform.run(run)["state"] not in ENDED and time.monotonic() < until_s:
                    time.sleep(VIEW_EVERY_S / 10)
                self._say({"event": "cancelled", "run": run}, f"run {run} cancelled")
            elif state != "paused":
                platform.pause(run, by=person())
                self._say(
                    {"event": "paused", "run": run}, f"the service is paused; aip resume {run} continues it"
                )
        except UsageError:
            return  # The run is already ending by itself.

    # Output

    def _end_of_log(self, run: str) -> LogPlace | None:
        last = deque(log_lines(self._platform.home, run), maxlen=1)
        return last[0][0] if last else None

    def _show_log(self) -> None:
        session = self._session
        for place, line in log_lines(self._platform.home, self.run_id, self._place) if self.run_id else ():
            self._place = place
            session.write(text.compact_json({"event": "log", **line}) if session.machine else log_line(line))

    def _show_changes(self) -> None:
        now_s = time.monotonic()
        if now_s - self._viewed_at_s < (VIEW_EVERY_S if self._is_working else SERVICE_VIEW_EVERY_S):
            return
        self._viewed_at_s = now_s
        self._check_platform()
        if not self.run_id:
            return
        # Reset the platform's idle timer, so that it does not stop during a long pause between the user's edits.
        self._platform.get(self._platform.orchestrator.expect())
        json = self._platform.run(self.run_id)
        old, self._view = self._view, read(json)
        if self._is_service and (old is None or old.state == "accepted") and not self._view.terminal:
            return  # Do not report a service's start: its printed addresses already show that.
        self._show_log()
        for line in changes(old, self._view):
            self._say({"event": "change", "run": self.run_id, "text": line}, line)
        if not self._is_service and self._view.at_rest and not (old and old.state == self._view.state):
            if self._session.machine:
                self._session.write(text.compact_json({"event": "outcome", **json}))
            else:
                show_outcome(self._session, self._platform, json)

    def _check_platform(self) -> None:
        record = find(self._platform.home)
        if record is None or record.platform_id != self._platform.record.platform_id:
            self._is_own = False
            raise PlatformUnavailable(
                "the platform has stopped while `aip dev` was using it", hint="start `aip dev` again"
            )

    def _say(self, event: Json, words: str) -> None:
        if self._session.machine:
            self._session.write(text.compact_json(event))
        else:
            self._session.say(
                f"{text.clock_time(self._session.clock())} {text.line(words, text.BLOCK_CHARS_MAX)}"
            )


# Detects saved edits in a folder by polling its files ten times a second, which works on every OS and file system.
#
# The watched files are those of the folder's code bundle. A file that an editor replaces by renaming counts as a normal edit.
# Hidden files (except `.env`), caches, virtual environments, editors' scratch files, logs and databases are ignored.


LOOK_EVERY_S = 0.1
# The folder must be unchanged for this long, since one save can touch several files or take several steps.
QUIET_S = 0.05
# The maximum wait for edits to settle, so that a constantly changing file cannot block other edits.
BURST_S_MAX = 2.0
PAUSE_TIMES = 5  # In a large folder, the pause between scans is this multiple of the last scan's CPU time.

# Matches the scratch files of Vim (4913 is its write test), Emacs, JetBrains, Kate, sed and other editors, and files that
# programs write while they run.
_NO_CODE = re.compile(
    r"#.*#|4913|sed\w{6}|.*(~|___jb_(tmp|old)___|\.tmp\.[\w.]+"
    r"|\.(sw[a-px]|kate-swp|crswap|tmp|bak|orig|log|out|(db|sqlite3?)(-wal|-shm|-journal)?))"
)

Stamps = dict[str, tuple[int, int, int, int]]


class Edits:
    def __init__(self, folder: Path, sleep: Callable[[float], None] = time.sleep) -> None:
        self._folder = folder
        self._sleep = sleep
        self._pause_s = LOOK_EVERY_S
        self._output = _output_files()
        self._known = self._look()

    def poll(self) -> list[str]:
        """Sleep, then return the files that were changed, added or removed since the last call, once edits have settled."""
        self._sleep(self._pause_s)
        seen = self._look()
        if seen == self._known:
            return []
        for _ in range(round(BURST_S_MAX / QUIET_S)):
            self._sleep(QUIET_S)
            before, seen = seen, self._look()
            if seen == before:
                break
        previous, self._known = self._known, seen
        return sorted(name for name in previous.keys() | seen.keys() if previous.get(name) != seen.get(name))

    def _look(self) -> Stamps:
        began_s, stamps = time.thread_time(), {}
        try:
            root = self._folder.resolve()
            for file in [*files_of(root), *(Path(os.path.relpath(env, root)) for env in nearest_files(root))]:
                if not _NO_CODE.fullmatch(file.name):
                    stat = (self._folder / file).stat()
                    if (stat.st_dev, stat.st_ino) not in self._output:
                        stamps[str(file)] = (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        except OSError, UsageError:
            # A file just disappeared, or the folder is too large or unreadable. Return a placeholder that counts as an edit, so
            # that the resulting reload reports any lasting error.
            stamps = {".": (0, 0, 0, 0)}
        self._pause_s = max(LOOK_EVERY_S, PAUSE_TIMES * (time.thread_time() - began_s))
        return stamps


def _output_files() -> set[tuple[int, int]]:
    """Return the device and inode of stdout and stderr, so that output redirected into the folder is not an edit."""
    files = set()
    for stream in (1, 2):
        with suppress(OSError):
            stat = os.fstat(stream)
            files.add((stat.st_dev, stat.st_ino))
    return files
