"""Deletes the artifacts that have lost their last run.

Only released ones are looked at: those that a run has dropped, and those of runs that were removed. `ArtifactStore.collect`
looks at all, and also finds those whose writer died before it held them.
"""

from __future__ import annotations

from collections.abc import Collection

from aip.base.ids import KEY
from aip.orchestration.artifact import ArtifactStore, Collected
from aip.orchestration.stored_runs.catalog import CatalogWriter
from aip.storage.settings import Home

# A run holds an artifact right after it has stored it, which may be one that another run has just released.
GRACE_S = 60.0


def sweep_artifacts(
    home: Home, catalog: CatalogWriter, now_s: float, going: Collection[str] | None = None
) -> Collected:
    """Delete them. With `going`, only count what would be deleted once those runs are removed."""
    store = ArtifactStore(home.artifacts)
    released = set(catalog.released())
    # The open runs first: one that ends meanwhile is then among these, or has its entry.
    opened = [run for run in catalog.open_runs() if KEY.match(run)]
    held = set[str]().union(*map(store.held_by, opened))
    looked_at = released.union(*map(store.dropped_by, opened), *map(store.held_by, going or ()))
    unused = {one for one in looked_at - held if not catalog.is_used(one, going or ())}
    sizes = {one: size for one in unused if (size := store.size_of(one))}
    if going is None:
        young = {one for one in sizes if not store.discard(one, now_s - GRACE_S)}
        catalog.settle(released - young)
        sizes = {one: size for one, size in sizes.items() if one not in young}
    return Collected(len(sizes), sum(sizes.values()))
