"""`aip.embed` runs the platform inside the application's own process (docs/guides/application.md).

Start with `Embedded`, which opens and closes the platform. `application.py` reads and deploys the application's plan. An
application may have several worker processes, and `worker.py` runs the platform in one of them. `release.py` says which
release a worker has, and `worker_roster.py` which release may run.
`actors/launch/embedded_host.py` runs the platform's own components.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ...base.shield import shield
from ...errors import PlatformUnavailable, UsageError
from ...storage.settings import DatabaseSettings, Home

if TYPE_CHECKING:
    from pathlib import Path

    from ..async_platform import AsyncPlatform
    from ..local import Platform
    from .worker import Worker


def embed(
    plan: str | os.PathLike[str] | Mapping[str, Any],
    *,
    home: Home | Path | str | None = None,
    required: bool = True,
    files: Sequence[str] = (),
    database: str | None = None,
    database_key: str | None = None,
    database_schema: str | None = None,
) -> Embedded:
    """Run the platform in this process, without Ray. Start it by using the result in a `with` block, or by calling `open()`.

    Args:
        plan: The path of a plan file, or the same content as a mapping, where `agents` may hold the classes themselves.
            If the plan is a service, opening the platform starts or updates that service.
        home: The application's own data directory, shared by its worker processes. Required unless `AIP_HOME` is set,
            or a database has the state.
        required: Whether opening raises an error if the platform cannot start. If false, opening returns within about 10 s,
            and AIP logs the cause and keeps trying. Until then, requests raise `PlatformUnavailable` with that cause.
        files: Further files and folders that belong to the code, such as prompts, relative to the plan. A change to one of them
            makes a new release, as a change to a Python file does.
        database: The URL of a PostgreSQL database that has the state, for workers on any number of machines; by default
            `AIP_DATABASE_URL`. The data directory is then only a cache.
        database_key: At least 32 random characters, which encrypt the state in the database; by default `AIP_DATABASE_KEY`.
        database_schema: AIP's own schema in the database; by default `AIP_DATABASE_SCHEMA`, or "aip".
    """
    return Embedded(plan, home, required, files, database, database_key, database_schema)


class Embedded:
    """A platform that runs in this process. `with` returns a `Platform`, and `async with` returns an `AsyncPlatform`."""

    def __init__(
        self,
        plan: str | os.PathLike[str] | Mapping[str, Any],
        home: Home | Path | str | None,
        required: bool = True,
        files: Sequence[str] = (),
        database: str | None = None,
        database_key: str | None = None,
        database_schema: str | None = None,
    ) -> None:
        self._database = database or None, database_key, database_schema
        self._files = [*map(os.fspath, [files] if isinstance(files, str | os.PathLike) else files)]
        self._plan, self._home, self._is_required = plan, home, required
        self._opened: tuple[Worker | None, Platform] | None = None

    @property
    def problem(self) -> PlatformUnavailable | None:
        """Why this worker's agents do not run, for a health page. It is None while they run, and during an ordinary takeover.

        It also names a frozen holder on this machine, and a database that is away or does not commit. All workers have these
        at once, so do not use it for a probe of readiness or liveness.
        """
        if self._opened is None:
            return PlatformUnavailable("the platform is not open", hint="call `open()`")
        if (worker := self._opened[0]) is not None and worker.is_starting:
            return worker.outage() or PlatformUnavailable(
                "the platform is still starting", hint="wait, or see `aip doctor`"
            )
        return None if worker is None else worker.problem or worker.outage()

    def open(self) -> Platform:
        """Start the platform, or connect to it if another process of this application has started it.

        The platform closes when the main thread ends. With `required=False`, only `UsageError` is raised.

        Raises:
            PlanInvalid: The plan has mistakes.
            Unavailable: The plan or the stored work needs Ray, a Ray-based platform is using the data directory, or
                gevent or eventlet has patched this process.
            UsageError: This process has an open platform already. A notebook's is closed instead, if `home` is the same.
        """
        from ..lifetime import refuse_repeated_script
        from ..local import connect, repeat_erasures
        from ..local_connection import LocalConnection
        from .worker import Worker, close_for_notebook

        refuse_repeated_script()
        if self._opened is not None:
            raise UsageError(
                "this platform is open already",
                hint="open it only once, and reuse the client that it returned",
            )
        database = DatabaseSettings() if LocalConnection.test_home else DatabaseSettings.of(*self._database)
        if not (self._home or os.environ.get("AIP_HOME") or database.url or LocalConnection.test_home):
            # Do not default to ~/.aip. Two checkouts would share it, and mistake each other for workers of one application.
            raise UsageError(
                "aip.embed needs a data directory of this application's own",
                hint='pass home=".aip", or set AIP_HOME',
            )
        home = Home.find(self._home, database.url, database.schema)
        if not LocalConnection.test_home:
            close_for_notebook(home)
        # Start no worker in a test, where the test harness already runs a platform.
        worker = (
            None
            if LocalConnection.test_home
            else Worker(home, self._plan, required=self._is_required, files=self._files, database=database)
        )
        self._opened = worker, connect(home, lazy=True)
        if self.problem is None:
            repeat_erasures(self._opened[1])
        return self._opened[1]

    def close(self) -> None:
        """Give work in progress 20 s to finish, then release the data directory so that another process can take over."""
        opened, self._opened = self._opened, None
        if opened is not None:
            worker, platform = opened
            try:
                platform.close()
            finally:
                if worker is not None:
                    worker.close()

    def __enter__(self) -> Platform:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> AsyncPlatform:
        from ..async_platform import AsyncPlatform

        opening = asyncio.ensure_future(asyncio.to_thread(self.open))
        try:
            self._client = AsyncPlatform((await shield(opening)).home, lazy=True)
        except asyncio.CancelledError:
            await asyncio.gather(opening, return_exceptions=True)
            await asyncio.to_thread(self.close)
            raise
        return self._client

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._client.__aexit__()
        finally:
            await shield(asyncio.to_thread(self.close))
