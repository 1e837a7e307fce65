"""Offers this machine's agents to an MCP server in this process, and calls them as the user account of this process.

    platform state    source of the agent list    what a call does
    running           the registry                goes ahead at once
    not running       the registry's files        starts a platform, and waits for it
    restarted         the registry                joins the new platform

The platform is started when the MCP server starts, without waiting for the first call. While this process is connected, the
platform does not stop for being idle. If somebody stops it, it stays down until the next call.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from aip.actors.clients.client_cell import ClientCell
from aip.actors.clients.registry import Updates
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.launch import launcher
from aip.actors.launch.detached import start_detached
from aip.actors.records.deployed_types import TypeRecord, current_types, deployed_types
from aip.actors.records.platform import PlatformRecord, check_client_version
from aip.base.shield import shield

from ..base.ids import base_type, check_address, escaped
from ..compute.inspection import find_entries
from ..errors import AIPError, PlatformUnavailable, UsageError
from ..runtime.delivery.calls import Listener
from ..runtime.guard.credential import OWNER_ROLE, Claims
from ..runtime.turns.caller_log import LogReader
from ..storage import stores
from ..storage.settings import Home
from .local_calls import join_cell

if TYPE_CHECKING:
    from aip.actors.records.pool import PoolSpec

    from ..protocols.mcp.questions import Answers

# The MCP client decides how long to wait, and cancels the call. This limit only bounds calls that are never cancelled.
CALL_TIMEOUT_S = 86_400.0
LEAVE_TIMEOUT_S = 0.5  # Keep this short, because the MCP client waits for this process to exit.


class LocalAgents:
    """The agents that a local MCP server offers. As a context manager, it joins the platform on entry and leaves it on exit."""

    scope = project = ""

    def __init__(self, home: Home, folder: Path | None, chosen: Sequence[str]) -> None:
        """Offer the `chosen` agents. Each is a class in `folder` (`module:Class`), or the name of a deployed agent.

        If `chosen` is empty, offer all classes in `folder`, or every deployed agent if `folder` is None. Raises `UserError` for
        an agent that does not exist.
        """
        self._home = home
        self._names = [name for name in chosen if ":" not in name]
        entries = [name for name in chosen if ":" in name]
        if folder is not None and not chosen:
            entries = _entries_of(folder)
        place = folder or Path.cwd()
        self._pools = [_prepared(home, place, entry, folder is not None) for entry in entries]
        if self._names:
            self._deployed(self._stored())
        self._cell: ClientCell | None = None
        self._record: PlatformRecord | None = None
        self._person: Claims | None = None
        self._joining: asyncio.Task[ClientCell] | None = None
        self._revision = 0
        self._types: dict[str, str] = {}  # Maps each agent in the latest listing to its full type name.

    async def __aenter__(self) -> Self:
        self._joining = asyncio.ensure_future(self._join())
        self._joining.add_done_callback(_report)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._joining is not None:
            self._joining.cancel()
        await self._leave()

    # `Agents` of `aip.protocols.mcp.server` -------------------------------------------------------------------------

    async def revision(self) -> int:
        if (cell := self._joined()) is not None:
            with contextlib.suppress(PlatformUnavailable):
                self._revision = await cell.registry.revision()
        return self._revision

    async def updated(self, after: int) -> Updates:
        if (cell := self._joined()) is None:
            return Updates(self._revision, after)
        return await cell.registry.updates(after)

    async def manifests(self) -> Mapping[str, Mapping[str, Any]]:
        offered = await self._offered()
        self._types = {name: record.name for name, record in offered.items()}
        return {name: record.manifest for name, record in offered.items()}

    async def call(
        self,
        address: str,
        capability: str,
        arguments: Mapping[str, Any],
        on_progress: Listener,
        answers: Answers,
        log: LogReader | None,
    ) -> Any:
        cell = self._joined() or await self._reach()
        name, _, key = escaped(address).partition("/")
        target = check_address(f"{self._types[name]}/{key}")
        return await cell.call(
            target,
            capability,
            arguments,
            CALL_TIMEOUT_S,
            person=self._person,
            on_progress=on_progress,
            answers=answers.given,
            idempotency_key=answers.key,
            log=log,
        )

    # The agents -----------------------------------------------------------------------------------------------------

    async def _offered(self) -> dict[str, TypeRecord]:
        classes = {
            base_type(kind): TypeRecord(kind, spec.pool, manifest, 0.0)
            for spec, manifests in self._pools
            for kind, manifest in manifests.items()
        }
        if classes and not self._names:
            return classes
        if (cell := self._joined()) is not None:
            with contextlib.suppress(PlatformUnavailable):
                types = await cell.registry.manifests()
                return {**self._deployed(types), **classes}
        return {**self._deployed(await asyncio.to_thread(self._stored)), **classes}

    def _deployed(self, types: Sequence[TypeRecord]) -> dict[str, TypeRecord]:
        return current_types(types, names=self._names)

    def _stored(self) -> list[TypeRecord]:
        return list(deployed_types(stores.REGISTRY.at(self._home)).values())

    # The platform ---------------------------------------------------------------------------------------------------

    def _joined(self) -> ClientCell | None:
        """Return this process's cell if the platform that it joined is still running, or else None."""
        if self._cell is None or self._record is None:
            return None
        running = launcher.find(self._home)
        is_same = running is not None and running.platform_id == self._record.platform_id
        return self._cell if is_same else None

    async def _reach(self) -> ClientCell:
        """Join the platform, starting it if necessary. Concurrent callers wait for the same attempt."""
        if self._joining is None or self._joining.done():
            self._joining = asyncio.ensure_future(self._join())
        return await shield(self._joining)

    async def _runs(self) -> bool:
        return launcher.find(self._home) is not None

    async def _join(self) -> ClientCell:
        if (cell := self._joined()) is not None:
            return cell
        await self._leave()
        await start_detached(self._home, self._runs)
        record = launcher.find(self._home)
        if record is None:
            raise PlatformUnavailable(
                f"the platform in {self._home.root} was started, but has ended again before it could be joined"
            )
        check_client_version(record)
        # Put the name of the platform's owner on each call, so that the audit log shows who made it.
        self._person = Claims(credentials_of(self._home).owner, (OWNER_ROLE,))
        cell = await join_cell(self._home, record, "client-mcp")
        self._cell, self._record = cell, None
        for spec, manifests in self._pools:
            await cell.orchestrator.declare_pool(spec, manifests)
        self._record = record  # Set last: if a step above raises, the next call joins again.
        return cell

    async def _leave(self) -> None:
        cell, self._cell = self._cell, None
        if cell is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_TIMEOUT_S):
                    await cell.leave()


def _entries_of(folder: Path) -> list[str]:
    if not folder.is_dir():
        raise UsageError(f"there is no folder {folder}", hint="write its whole path, or begin it with ~")
    entries = find_entries(folder)
    if not entries:
        raise UsageError(
            f"no class in {folder} has a capability",
            hint="mark a method with @aip.capability, or name the class: module:Class",
        )
    return entries


def _prepared(
    home: Home, folder: Path, entry: str, is_named: bool
) -> tuple[PoolSpec, dict[str, dict[str, Any]]]:
    """Inspect the class `entry` before anything starts, and return the spec of its cell pool and its manifests.

    `is_named` is true if the user named `folder` explicitly.
    """
    module = entry.partition(":")[0].replace(".", "/")
    files = (folder / top / f"{module}{end}" for top in ("", "src") for end in (".py", "/__init__.py"))
    if not is_named and not any(file.is_file() for file in files):
        raise UsageError(
            f"there is no {Path(module).name}.py in {folder}",
            hint="name the folder: --folder DIR, such as ~/hello",
        )
    # Import late, because imports delay the MCP server's start. Most servers offer no class and never get here.
    from ..orchestration.plan import Isolation
    from .deployment.build import single

    home.make()
    return single(home, folder, entry, Isolation.CELL)


def _report(joining: asyncio.Task[ClientCell]) -> None:
    """Print the error if the background task `joining` failed to join the platform.

    The MCP client's first tool call tries to join again. If that fails too, the MCP client gets the error.
    """
    if not joining.cancelled() and isinstance(error := joining.exception(), AIPError):
        print(f"{error.message}\n{error.hint}".strip(), file=sys.stderr, flush=True)
