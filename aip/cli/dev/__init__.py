"""`aip dev`: runs a platform, a gateway and a folder's plan in one command, and reloads on each saved edit.

module     purpose
loop       deploys each edit as a new version, and prints the run's log
gateway    provides the gateway and its access key
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, cast
from urllib.parse import urlencode

import click

from ...base.system.private_file import try_lock
from ...errors import NotFound, PlatformUnavailable, UsageError
from ..framework import text
from ..framework.arguments import collect_inputs, input_option
from ..framework.command import Command
from ..framework.session import Format, Session, current_session
from ..framework.signals import handling

if TYPE_CHECKING:
    from ...client import Platform

# Every `aip dev` process holds a shared lock on this file, so that none of them stops a platform that another still uses.
LOCK_FILE = "dev.lock"
PLAN_HEAD_BYTES = 65_536
_KIND_PLAN = re.compile(rb"""^["']?kind["']?\s*:\s*["']?Plan\b""", re.MULTILINE)


@click.command(
    "dev",
    cls=Command,
    examples="""
    aip dev desk
    aip dev desk --port 8800 --no-open
    aip dev report/plan.yaml -i topic=bees
    """,
)
@click.argument("path", metavar="[FOLDER|PLAN]", type=click.Path(path_type=Path), default=".")
@input_option()
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=None,
    help="The gateway's port (default: that of an open gateway, else 8700, else any free one).",
)
@click.option("--no-open", is_flag=True, help="Do not open the console in a browser.")
def dev(path: Path, inputs: tuple[tuple[str, str], ...], port: int | None, no_open: bool) -> None:
    """Serve the plan of a folder, and reload it whenever you save a file.

    Starts the platform and a gateway, prints their addresses and an access key, and then streams the agents' log lines and
    errors. Editing code, a prompt or the plan updates a service, which keeps its state; a plan with tasks runs again. After a
    broken edit the last good version keeps serving. Ctrl-C stops whatever this command started. While the command runs, a
    secret:NAME that is neither exported nor stored is read from the nearest .env in or above the folder.
    """
    from ...base.system.extras import require
    from ...compute.inspection_server import serving
    from ...storage.settings.dev_records import offer

    require("ray", "`aip dev`")
    session, file = current_session(), plan_file(path)
    collect_inputs(inputs)  # Reject invalid inputs before anything starts.
    with (
        contextlib.suppress(KeyboardInterrupt),
        handling(signal.SIGINT, signal.SIGTERM, signal.SIGHUP),
        contextlib.ExitStack() as stack,
    ):
        stack.enter_context(serving())
        # Services resume as soon as the platform starts, and may need secrets from the `.env` file in the plan's folder. So
        # store that folder's path in the data directory first. This also creates the data directory if it is missing.
        stack.enter_context(offer(session.home, "folder", str(file.parent.resolve())))
        managed = stack.enter_context(_OwnPlatform(session))
        from .gateway import access_key, gateway
        from .loop import Loop

        url = stack.enter_context(gateway(session, port))
        addresses = _Addresses(session, url, stack.enter_context(access_key(session)), opens=not no_open)
        loop = Loop(session, managed.platform, file, lambda: collect_inputs(inputs), addresses.show)
        try:
            loop.run()
        except KeyboardInterrupt:
            # If the plan is a service, pause it only if the platform keeps running. Otherwise the service stops together with
            # the platform, and resumes when the platform next starts.
            loop.end("Ctrl-C", services=not managed.decide_end(loop.run_id))


def plan_file(path: Path) -> Path:
    """Return the plan file for a path: the file itself, the folder's plan.yaml, or the only plan in the folder."""
    if path.is_file():
        return path.absolute()
    if not path.is_dir():
        raise NotFound(
            f"there is no folder or plan {path}",
            hint=f"create a folder with a plan: aip init {path} --template assistant",
        )
    if (path / "plan.yaml").is_file():
        return (path / "plan.yaml").absolute()
    plans = [file for file in sorted(path.iterdir()) if file.suffix in (".yaml", ".yml") and _is_plan(file)]
    if not plans:
        raise NotFound(
            f"there is no plan in {path}",
            hint="create a folder with a plan: aip init desk --template assistant",
        )
    if len(plans) > 1:
        raise UsageError(
            f"{path} has several plans: {', '.join(plan.name for plan in plans)}",
            hint=f"name one: aip dev {plans[0]}",
        )
    return plans[0].absolute()


def _is_plan(file: Path) -> bool:
    if not file.is_file():
        return False
    with contextlib.suppress(PermissionError), file.open("rb") as opened:
        return _KIND_PLAN.search(opened.read(PLAN_HEAD_BYTES)) is not None
    return False


class _OwnPlatform:
    """Connects to the local platform, or starts one. A platform started here is stopped on exit, unless other work uses it."""

    platform: Platform

    def __init__(self, session: Session) -> None:
        self._session = session
        self._stack = contextlib.ExitStack()
        self._ends = False

    def __enter__(self) -> _OwnPlatform:
        session = self._session
        with contextlib.ExitStack() as stack:
            self._lock = stack.enter_context((session.home.platform / LOCK_FILE).open("a"))
            fcntl.flock(self._lock, fcntl.LOCK_SH)
            stack.callback(self._end)
            try:
                platform = session.client.connect(session.home)
            except PlatformUnavailable:
                from aip.actors.records.platform import refuse_implicit_start

                refuse_implicit_start(session.home)
                session.say("no platform is running: starting one")
                self._ends = True
                platform = session.client.connect(session.home, start=True, on_progress=session.say)
                session.reopen_gateway()
            self.platform = stack.enter_context(cast("Platform", platform))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def decide_end(self, run: str) -> bool:
        """Decide and return whether to stop the platform on exit. Active runs keep it up, except this command's own `run`."""
        from aip.actors.records.run_spec import read_spec
        from aip.actors.serving import deployment as serving

        if self._ends:
            home = self._session.home
            active = self.platform.get(self.platform.orchestrator.status())["active_runs"]
            specs = [read_spec(home, run_id) for run_id in active if run_id != run]
            has_work = any(not spec.serves and not spec.submitted_by.startswith("run/") for spec in specs)
            if has_work or serving.read(home) is not None or not self._is_alone():
                self._ends = False
                self._session.say("the platform stays up for other work; end it with: aip down")
        return self._ends

    def _is_alone(self) -> bool:
        return try_lock(self._lock)

    def _end(self) -> None:
        from aip.actors.records.running import find

        from ..platform import end_platform

        record, platform = find(self._session.home), getattr(self, "platform", None)
        is_same = platform is None or (
            record is not None and record.platform_id == platform.record.platform_id
        )
        if self._ends and is_same and self._is_alone():
            try:
                self._session.say("ending the platform")
            except OSError:  # The terminal or pipe has closed, which must not prevent the shutdown.
                os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            self._session.format = Format.TABLE  # Keep the shutdown report out of the JSON event stream.
            end_platform(self._session)


class _Addresses:
    def __init__(self, session: Session, url: str, key: str, *, opens: bool) -> None:
        self._session, self._url, self._key, self._opens = session, url.rstrip("/"), key, opens

    def show(self, run: str, agents: Sequence[str], chats: Sequence[str]) -> None:
        """Print the agents' addresses, and open the console on the first call. `chats` lists the agents that can chat."""
        from ...gateway.mounts.front_ends import AG_UI_PATH, BASE
        from ..console import has_browsed, local_code

        session, url = self._session, self._url
        page = f"{url}/console" + (f"?{urlencode({'chat': chats[0]})}" if chats else "")
        link = f"{page}#code={local_code(session)}"
        opens, self._opens = self._opens, False
        is_open = opens and has_browsed(link)
        urls = {"console": page if is_open else link, "api": f"{url}/v1"}
        if chats:
            urls |= {"openai": f"{url}{BASE}", "ag_ui": f"{url}{AG_UI_PATH}/{chats[0]}"}
        if session.machine:
            event = {"event": "ready", "run": run, "agents": agents, "url": url, **urls, "key": self._key}
            session.write(text.compact_json(event))
            return
        rows = [("console", urls["console"]), ("REST", urls["api"])]
        if chats:
            rows += [("OpenAI's API", f"{urls['openai']}   model {', '.join(chats)}")]
            rows += [("AG-UI", f"{url}{AG_UI_PATH}/{chat}") for chat in chats]
        rows += [("key", self._key)]
        rows += [
            ("terminal", f"aip chat {agent}" if agent in chats else f"aip agents call {agent}/any.CAPABILITY")
            for agent in agents
        ]
        session.write(f"serving {', '.join(agents)} as run {run}" if agents else f"run {run}")
        session.write("\n".join(f"  {name:<13} {value}" for name, value in rows))
        if not is_open:
            session.say("the console's link signs you in within a minute; `aip console` makes another")
        session.say(f"save a file to {'update it' if agents else 'run it again'}; Ctrl-C ends")
