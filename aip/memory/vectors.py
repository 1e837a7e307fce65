"""Search by meaning: the vectors that are most alike to one, with faiss.

Few vectors are compared one by one (`IndexFlatIP`). Of many, codes of one bit a dimension (`IndexRaBitQ`) find candidates several
times as fast, and those are ranked again by their vectors. Both add, remove and filter by row.
"""

from __future__ import annotations

from collections.abc import Sequence

import faiss
import numpy as np
import numpy.typing as npt

from .embedding import Embeddings
from .words import Rows, Scores, grown

# Searches are too short for several, which would wait for each other in a busy loop.
faiss.omp_set_num_threads(1)

CODED_FROM = 10_000  # Vectors; to compare fewer one by one takes less than a millisecond.


class Vectors:
    """Vectors of length 1 by their rows."""

    def __init__(self, dimensions: int) -> None:
        # Half of the precision changes no order that matters.
        self._vectors = np.zeros((0, dimensions), np.float16)
        self._halves = faiss.ScalarQuantizer(dimensions, faiss.ScalarQuantizer.QT_fp16)  # Faster than numpy.
        self._has = np.zeros(0, np.bool_)
        self._index = faiss.IndexIDMap(faiss.IndexFlatIP(dimensions))
        self._is_coded = False

    def __len__(self) -> int:
        return int(self._index.ntotal)

    def add(self, rows: Sequence[int], vectors: Embeddings) -> None:
        """Add vectors of rows that have none."""
        if not rows:
            return
        self._vectors = grown(self._vectors, max(rows) + 1)
        self._has = grown(self._has, len(self._vectors))
        self._vectors[list(rows)] = vectors
        self._has[list(rows)] = True
        if not self._is_coded and len(self) + len(rows) > CODED_FROM:
            self._code()
        else:
            self._index.add_with_ids(vectors, np.array(rows, np.int64))

    def _code(self) -> None:
        """Replace the index by one of codes, for which the vectors have to be around 0."""
        rows = np.flatnonzero(self._has)
        index = faiss.IndexRaBitQ(self._vectors.shape[1], faiss.METRIC_INNER_PRODUCT)
        index.train(self._vectors[rows].astype(np.float32))
        self._index = faiss.IndexIDMap(index)
        self._index.add_with_ids(self._vectors[rows].astype(np.float32), rows)
        self._is_coded = True

    def remove(self, rows: Sequence[int]) -> None:
        """Remove the vectors that these rows have. A call passes over the whole index, however few they are."""
        if having := [row for row in rows if row < len(self._has) and self._has[row]]:
            self._index.remove_ids(np.array(having, np.int64))
            self._has[having] = False
            self._vectors[having] = 0

    def has(self, count: int) -> npt.NDArray[np.bool_]:
        """Which of the first rows have a vector."""
        return grown(self._has, count)[:count]

    def nearest(self, vector: Embeddings, count: int, allowed: npt.NDArray[np.bool_] | None = None) -> Rows:
        """The rows whose vectors are most alike, in no order. By codes: ask for 40 times as many as you want."""
        if not len(self):
            return np.empty(0, np.int32)
        parameters = None
        if allowed is not None:
            bits = np.packbits(allowed, bitorder="little")
            parameters = faiss.SearchParameters(sel=faiss.IDSelectorBitmap(bits))
        _, rows = self._index.search(vector[None], min(count, len(self)), params=parameters)
        return np.asarray(rows[0][rows[0] >= 0], np.int32)

    def likeness(self, vector: Embeddings, rows: Rows) -> Scores:
        """How alike the vectors of these rows are: 1 for the same, about 0 for unrelated ones and rows without a vector."""
        likeness = np.zeros(len(rows), np.float32)
        known = rows < len(self._vectors)
        likeness[known] = self._halves.decode(self._vectors.take(rows[known], 0).view(np.uint8)) @ vector
        return likeness
