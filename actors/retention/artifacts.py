"""Deletes the artifacts that no run uses any more.

An artifact is checked only if a run has dropped it, or if its run was removed. This misses one case: a writer may die after
storing an artifact, but before recording its use. `ArtifactStore.collect` checks all artifacts, and so finds those too.
"""

from __future__ import annotations

from collections.abc import Collection

from aip.base.ids import KEY
from aip.orchestration.artifact import ArtifactStore, Collected
from aip.orchestration.stored_runs.catalog import CatalogWriter
from aip.storage.settings import Home

# An artifact is never deleted within this time after it was stored. A run first stores an artifact, and only then records that
# it uses it. In between, another run may release the same content, which would make the artifact look unused.
GRACE_S = 60.0


def sweep_artifacts(
    home: Home, catalog: CatalogWriter, now_s: float, going: Collection[str] | None = None
) -> Collected:
    """Delete the artifacts that runs no longer use, and return their number and total size.

    Passing `going` makes this a dry run. It then counts the artifacts that would be unused without the runs in `going`.
    """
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
