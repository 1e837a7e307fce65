"""The state of one `aip` invocation: its data directory, output format, streams and platform connection.

Data goes to stdout and messages to stderr, so that `aip … -o json | jq` reads data only. Neither console interprets markup, so
text from an agent cannot format the screen.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

import click

from ...base.system import user_name
from ...errors import AIPError, PlatformUnavailable
from ...storage import stores
from ...storage.settings import Home
from ...storage.stores.formats import refuse_later
from . import text

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from aip.actors.kill.service import KillService

    from ...client import Place, Platform, RemotePlatform
    from ...client.api.platform import PlatformAPI
    from ...client.interface import TaskReader
    from ...compute.inspection import Setup

Json = Mapping[str, Any]


class Format(StrEnum):
    TABLE = "table"
    JSON = "json"
    NDJSON = "ndjson"


class Client(Protocol):
    """How commands access platforms and agent code: `LocalClient`, `GatewayClient`, or a test double."""

    def connect(self, home: Home, **options: Any) -> PlatformAPI:
        """Connect to a platform. The options are those of `aip.connect`."""

    def stored_runs(self, home: Home) -> TaskReader:
        """Return a reader for the runs that can be read without a running platform."""

    def inspect_code(
        self, folder: Path, entries: Sequence[str], setup: Setup | None = None
    ) -> Mapping[str, Json]:
        """Return the manifest of each entry (`module:Class`), importing the code in a separate process."""

    def inspect_contained(self, folder: Path, entries: Sequence[str], image: str = "") -> Mapping[str, Json]:
        """Return the manifest of each entry like `inspect_code`, but import the code in a sandbox."""


class Session:
    """The state that all commands share. Tests can inject `client` and `clock`."""

    def __init__(
        self,
        home: Home | None = None,
        client: Client | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._home = home
        self.takes_any_home = False  # If true, skip the check for a data directory written by a newer AIP.
        # The value of `--context`; None falls back to the environment or configuration.
        self.context: str | None = None
        self.database_url: str | None = None  # The value of `--database`.
        self.format = Format.TABLE
        self.color = True
        self.clock = clock
        self._client = client

    @property
    def home(self) -> Home:
        """The data directory. The first access raises `FromLater` if a newer AIP version has written to it."""
        self._home = Home.find(self._home)
        if not self.takes_any_home:
            refuse_later(self._home)
            self.takes_any_home = True
        return self._home

    @home.setter
    def home(self, home: Home) -> None:
        self._home, self.takes_any_home = home, False

    @property
    def has_cache(self) -> bool:
        """Whether the data directory is the cache of a database. A folder that cannot be found or read is none."""
        with suppress(AIPError, OSError):
            return Home.find(self._home).has_database
        return False

    # Output ---------------------------------------------------------------------------------------------------------

    @property
    def machine(self) -> bool:
        """Whether the output is machine-readable (JSON or NDJSON)."""
        return self.format is not Format.TABLE

    @cached_property
    def out(self) -> Console:
        return self._console(stderr=False)

    @cached_property
    def err(self) -> Console:
        return self._console(stderr=True)

    def _console(self, *, stderr: bool) -> Console:
        from rich.console import Console

        plain = not self.color or "NO_COLOR" in os.environ
        return Console(
            stderr=stderr, markup=False, highlight=False, emoji=False, soft_wrap=True, no_color=plain or None
        )

    @property
    def live(self) -> bool:
        """Whether stderr is a terminal that can show a live, redrawn display."""
        stream = self.err.file if "err" in vars(self) else sys.stderr
        return not self.machine and stream.isatty() and not self.err.is_dumb_terminal

    def say(self, words: str | Text) -> None:
        """Print a message on stderr."""
        if isinstance(words, str):
            words = text.block(words)
            if "err" not in vars(self):  # Plain text needs no rich console, which is slow to import.
                click.echo(words, err=True)
                return
        self.err.print(words)

    def write(self, line: str) -> None:
        """Print a line of data on stdout, unchanged."""
        click.echo(line)

    @contextmanager
    def saying_warnings(self) -> Iterator[None]:
        """Within the block, print the messages of the logger `aip.submit` as warnings on stderr."""
        import logging

        say = self.say

        class Handler(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                say(f"warning: {record.getMessage()}")

        logger, handler = logging.getLogger("aip.submit"), Handler()
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)

    # Platforms ------------------------------------------------------------------------------------------------------

    @cached_property
    def place(self) -> tuple[str, Place | None]:
        """The name of the active context and its gateway's address, which is None for the local platform."""
        from .platforms import chosen

        return ("local", None) if self._client else chosen(self.context)

    @property
    def is_remote(self) -> bool:
        """Whether the platform is behind a gateway."""
        try:
            return self.place[1] is not None
        except AIPError:
            return False  # The context is invalid. That error is raised when the context is used.

    @cached_property
    def client(self) -> Client:
        """The client for the active context's platform. Its modules are imported on first use."""
        from .platforms import GatewayClient, LocalClient

        _, place = self.place
        return self._client or (LocalClient(self.home) if place is None else GatewayClient(self.home, place))

    @contextmanager
    def platform(self) -> Iterator[PlatformAPI]:
        """Yield a connection to the running platform. Raises `PlatformUnavailable` if none is running."""
        with closing(self.client.connect(self.home)) as platform:
            yield platform

    @contextmanager
    def local_platform(self) -> Iterator[Platform]:
        """Yield the running local platform. Use this only in commands that are refused when the context is remote."""
        with self.platform() as platform:
            yield cast("Platform", platform)

    @contextmanager
    def platform_if_any(self) -> Iterator[Platform | None]:
        """Yield the running local platform, or None if none is running. Raises `OutOfReach`."""
        from aip.actors.records.platform import OutOfReach

        try:
            platform = self.client.connect(self.home)
        except OutOfReach:
            raise
        except PlatformUnavailable:
            yield None
            return
        with closing(platform):
            yield cast("Platform", platform)

    def reopen_gateway(self) -> None:
        """Reopen the gateway that was open when the platform last ran. A failure is only printed as a warning."""
        if not stores.GATEWAY.at(self.home).exists():
            return
        from ...gateway.lifecycle import reopen_gateway

        try:
            if url := reopen_gateway(self.home):
                self.say(f"the gateway is open again at {url}")
        except AIPError as error:
            self.say(f"warning: the gateway did not open again: {error.message}")
            self.say("next  open it with `aip gateway up`, or give it up with `aip gateway down`")

    @contextmanager
    def started_platform(
        self, before_start: Callable[[], object] = lambda: None, **options: Any
    ) -> Iterator[PlatformAPI]:
        """Yield the running platform, or start one with these `aip.connect` options.

        `before_start` is called only if a platform has to be started. It can raise, so that an invalid plan does not start one.
        """
        try:
            platform = self.client.connect(self.home)
        except PlatformUnavailable:
            from aip.actors.records.platform import refuse_implicit_start

            if self.home.has_database:
                raise
            refuse_implicit_start(self.home)
            before_start()
            self.say("no platform is running: starting one")
            platform = self.client.connect(self.home, start=True, on_progress=self.say, **options)
            with closing(platform):
                self.reopen_gateway()
                self.say(platform_cost(platform.status()))
                yield platform
            return
        with closing(platform):
            yield platform

    @contextmanager
    def started_local_platform(self, before_start: Callable[[], object] = lambda: None) -> Iterator[Platform]:
        """Like `started_platform`, but typed as a local `Platform`, for commands that cannot use a gateway."""
        with self.started_platform(before_start) as platform:
            yield cast("Platform", platform)

    @contextmanager
    def runs(self) -> Iterator[TaskReader]:
        """Yield a reader of runs: the platform if one is running, otherwise the stored run files."""
        with self.platform_if_any() as platform:
            yield platform or self.client.stored_runs(self.home)

    @contextmanager
    def kill_switch(self) -> Iterator[KillService | RemotePlatform]:
        """Yield the kill switch, which works on local files, or through the gateway in a remote context."""
        _, place = self.place
        if place is None:
            from ...client.kill_switch import kill_switch

            yield kill_switch(self.home, person(), self.clock)
            return
        from ...client import RemotePlatform

        with RemotePlatform(place) as platform:
            yield platform


def current_session() -> Session:
    """Return the session of the running command."""
    return click.get_current_context().ensure_object(Session)


def person() -> str:
    """Return the name under which the current user's actions are recorded: `user:` and the OS user name."""
    return f"user:{user_name()}"


def memory_bytes(process: Mapping[str, Any]) -> int:
    """Return a process's memory use: its proportional set size (PSS) if the kernel reports one, otherwise its RSS."""
    return int(process.get("pss_bytes") or process.get("rss_bytes") or 0)


def platform_cost(status: Json) -> str:
    """Describe how long the platform stays up, and how many processes and how much memory it uses."""
    if (database := status.get("database")) and not status.get("processes"):
        return f"the platform runs in {database['holder']}"
    if status.get("is_embedded"):
        return f"the platform runs inside an application, process {status['tree']['pid']}, and ends with it"
    processes = status.get("processes") or []
    memory = text.size(sum(map(memory_bytes, processes)))
    idle_s = status.get("idle_stop_s")
    until = f"until it has been idle for {text.duration(idle_s)}" if idle_s else "until you end it"
    count = text.count(len(processes), "process")
    return f"the platform stays up {until} ({count}, {memory}); end it now with: aip down"
