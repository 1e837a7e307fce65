"""Deletes the artifacts that no run uses any more.

Only released artifacts are checked: those that a run has dropped, and those of removed runs. `ArtifactStore.collect` checks all
artifacts, and so also finds those whose writer died before it recorded that its run uses them.
"""

from __future__ import annotations

from collections.abc import Collection

from aip.base.ids import KEY
from aip.orchestration.artifact import ArtifactStore, Collected
from aip.orchestration.stored_runs.catalog import CatalogWriter
from aip.storage.settings import Home

# An artifact stored within this time is not deleted. A run records its use of an artifact only just after storing it, and
# meanwhile another run may release an artifact with the same content.
GRACE_S = 60.0


def sweep_artifacts(
    home: Home, catalog: CatalogWriter, now_s: float, going: Collection[str] | None = None
) -> Collected:
    """Delete the artifacts that runs no longer use. If `going` lists runs, only count what removing them would free."""
    store = ArtifactStore(home.artifacts)
    released = set(catalog.released())
    # Read the open runs first: a run that ends meanwhile is then either in this list or in the catalog.
    opened = [run for run in catalog.open_runs() if KEY.match(run)]
    held = set[str]().union(*map(store.held_by, opened))
    candidates = released.union(*map(store.dropped_by, opened), *map(store.held_by, going or ()))
    unused = {digest for digest in candidates - held if not catalog.is_used(digest, going or ())}
    sizes = {digest: size for digest in unused if (size := store.size_of(digest))}
    if going is None:
        young = {digest for digest in sizes if not store.discard(digest, now_s - GRACE_S)}
        catalog.settle(released - young)
        sizes = {digest: size for digest, size in sizes.items() if digest not in young}
    return Collected(len(sizes), sum(sizes.values()))
