# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""hnswlib: the same vectors in an HNSW graph, with its usual parameters, in one thread."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import hnswlib
import numpy as np
from measurement import say


def main(folder: Path) -> None:
    vectors = np.load(folder / "vectors.npy")[:100_000]
    index = hnswlib.Index(space="ip", dim=vectors.shape[1])
    index.init_index(max_elements=len(vectors), ef_construction=200, M=16)
    began_s = time.perf_counter()
    index.add_items(vectors, num_threads=1)
    say(
        "build",
        [time.perf_counter() - began_s],
        "s",
        "hnswlib",
        "M 16, ef_construction 200; vectors made beforehand, nothing on disk",
    )


main(Path(sys.argv[1]))
