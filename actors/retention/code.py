"""Removes old code: unused agent types, pools without types, and unreferenced code bundles in `code/`.

Each edit under `aip dev`, each service update and each upgrade leaves such code behind. A type is kept while any of these
holds:

    a retained run, a schedule or a published plan uses it
    it has agents in memory, or it has stored agents outside of runs (an upgrade may still migrate their states)
    it is part of a code upgrade, or was replaced by a service update, and that change can still be rolled back
    a subscription refers to it, or open work does, such as a message, a dead letter, an abandoned call or a doubt
    one of its agents was spawned by an open run or by an agent outside of runs (the spawner may still use its address)
    it is the newest version of a class deployed without a plan, or it receives external calls to a service

The code of a service's older versions is not kept, because the newest version takes over their agents' states.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from aip.base.ids import base_type, is_standing, is_well_known, pool_of, project_of, type_of
from aip.base.system.listing import files_in, run_ids
from aip.compute.imported_code import HeldCode
from aip.compute.large_files import freed_bytes
from aip.governance.kill.fence import Lineage
from aip.storage import stores
from aip.storage.settings import Home

from ..ipc.paths import NodePaths
from ..records.declarations import Kind
from ..records.in_use import InUse
from ..records.old_code import delete_code, is_older, old_files
from ..records.pool import PoolSpec, run_of
from .catalog import CatalogKeeper, bundles_of, code_of_run
from .removal import Root

TEMPLATES = stores.SCHEDULES, stores.PUBLISHED  # These stores contain run specifications too.


@dataclass(frozen=True, slots=True)
class UnusedCode:
    types: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    bundles: tuple[str, ...] = ()
    size_bytes: int = 0


class CodeRemover:
    """Removes unused code.

    The callback `has_cells` returns whether a pool has or needs cells. `changed` is called after types or pools were removed.
    """

    def __init__(
        self,
        root: Root,
        keeper: CatalogKeeper,
        has_cells: Callable[[str], bool],
        changed: Callable[[], None],
        site: NodePaths,
        in_use: Callable[[], Awaitable[InUse]],
    ) -> None:
        self._root = root
        self._keeper = keeper
        self._has_cells = has_cells
        self._changed = changed
        self._site = site
        self._in_use = in_use
        self._removing = asyncio.Lock()
        self._declared: set[str] | None = None  # The types declared since the current sweep began.

    async def declaring(self, pool: PoolSpec) -> None:
        """Keep the current sweep from removing the types of `pool`, which is about to be deployed.

        If the sweep is already deleting code, wait until it has finished.
        """
        if self._declared is not None:
            self._declared.update(pool.types)
        async with self._removing:
            return

    async def sweep(self, before_s: float, by: str, going: Collection[str] | None = None) -> UnusedCode:
        """Remove the code that is unused and older than `before_s`.

        If `going` lists runs, only report what would be removed once those runs are gone.
        """
        root, catalog = self._root, self._keeper.catalog
        before_s = min(before_s, root.clock() - self._site.limits.code_grace_s)
        self._declared = declared = set[str]()
        try:
            named = await self._keeper.call(self._named_by_runs)
            needed = named | await self._needed_types(before_s)
            pools = dict(root.declarations.pools)

            def is_unused(name: str) -> bool:
                return name not in needed and not catalog.is_used(name, going or ())

            def unused_types() -> list[str]:
                old = (pool for pool in pools.values() if not pool.run and _is_old(root.home, pool, before_s))
                return [
                    kind for pool in old for kind in pool.types if not is_well_known(kind) and is_unused(kind)
                ]

            unused = await self._keeper.call(unused_types)
            async with self._removing:
                types = {kind for kind in unused if kind not in declared}
                left = {name: pool.without(types) for name, pool in root.declarations.pools.items()}
                emptied = [
                    name for name, pool in left.items() if not pool.types and not self._has_cells(name)
                ]
                for name in left.keys() - emptied:
                    needed |= {*left[name].types, *bundles_of(left[name])}
                files = await self._keeper.call(old_files, root.home, before_s, is_unused)
                bundles = sorted(
                    path.name for path in files if path.is_dir() and not path.name.startswith(".")
                )
                size_bytes = await asyncio.to_thread(freed_bytes, files)
                code = UnusedCode(tuple(sorted(types)), tuple(emptied), tuple(bundles), size_bytes)
                if going is None and code != UnusedCode():
                    await self._undeclare(code, by)
        finally:
            self._declared = None
        if going is None:
            await asyncio.to_thread(_delete, root.home, files, before_s, set(root.declarations.pools))
        return code

    def _named_by_runs(self) -> set[str]:
        """Return the types and bundle digests that schedules, published plans and open runs use.

        The bundle of an application that embeds the platform counts too. The application stores it only at its start, and may
        submit a plan at any time. Raises `Corrupt` if a run is damaged, since its code is then unknown.
        """
        home = self._root.home
        imported = HeldCode.of(home, self._site.platform_id)
        names = {imported.digest} if imported else set()
        for templates in (Home(store.at(home)) for store in TEMPLATES):
            for template in run_ids(templates.runs):
                names.update(code_of_run(templates, template))
        opened = set(self._keeper.catalog.open_runs())
        for run in opened:
            names.update(code_of_run(home, run, self._root.clock() - self._site.limits.update_watch_s))
        spawned = (
            child
            for children in Lineage(_lineage(home)).children().values()
            for child in children
            if "@" in child
        )
        return names | {type_of(child) for child in spawned if is_standing(child) or run_of(child) in opened}

    async def _needed_types(self, before_s: float) -> set[str]:
        registry, shard = self._root.registry, self._root.shard
        records, upgrades = await registry.manifests(), await shard.upgrades()
        alone = sorted((kind for kind in records if not kind.in_plans_only), key=lambda kind: kind.at)
        standing = list(await shard.standing())
        successors = await shard.successors([f"{kind}/any" for kind in standing])
        return {
            *(record.name for record in records if record.at >= before_s),
            *{(project_of(record.name), base_type(record.name)): record.name for record in alone}.values(),
            *(row["type"] for row in await registry.types() if row["live"]),
            *standing,
            *map(type_of, filter(None, successors)),
            *map(type_of, upgrades),
            *(type_of(upgrade.before) for upgrade in upgrades.values()),
            *(await self._in_use()).kept(),
        }

    async def _undeclare(self, found: UnusedCode, by: str) -> None:
        """Remove the unused agent types and pools in `found` from the registry and from the orchestrator's journal.

        The registry goes first: after a crash in between, the journal still lists the types, so the next sweep finds them.
        """
        root = self._root
        counts = {"types": len(found.types), "pools": len(found.pools), "size_bytes": found.size_bytes}
        root.note("code.removed", "retention", {"by": by, "bundles": len(found.bundles), **counts})
        await root.flush_notes()
        for kind in found.types:
            await root.registry.retract(kind)
        pools = [name for name in found.pools if not self._has_cells(name)]
        root.write(Kind.CODE_REMOVED, msgspec.msgpack.encode((found.types, pools)))
        self._changed()
        await root.durable()


def _lineage(home: Home) -> Path:
    return stores.KILL.at(home) / "lineage"


def _is_old(home: Home, pool: PoolSpec, before_s: float) -> bool:
    return not pool.code_root or is_older(home.code / Path(pool.code_root).name, before_s)


def _delete(home: Home, files: Iterable[Path], before_s: float, pools: Collection[str]) -> None:
    """Delete old code, and the spawn logs of all pools but `pools`."""
    delete_code(home, files, before_s)
    for path in _lineage_of_other_pools(home, pools):
        if is_older(path, before_s):
            path.unlink(missing_ok=True)


def _lineage_of_other_pools(home: Home, pools: Collection[str]) -> Iterator[Path]:
    """Yield the obsolete spawn logs. Each cell has such a log, which records which agent spawned which.

    A log is obsolete if its cell's pool is not in `pools`, and every spawned agent belonged to a removed run.
    """
    for path in files_in(_lineage(home), "cell-.*"):
        if pool_of(path.name.removesuffix(".old")) not in pools:
            with contextlib.suppress(FileNotFoundError):
                children = [line.partition(" ")[2] for line in path.read_text(errors="replace").splitlines()]
                if not any(is_standing(child) or (home.runs / run_of(child)).exists() for child in children):
                    yield path
