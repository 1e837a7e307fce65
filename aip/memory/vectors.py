"""Vector similarity search with faiss.

A small index is searched exhaustively (`IndexFlatIP`). A large index uses codes of one bit per dimension (`IndexRaBitQ`), which
find candidates several times as fast; the candidates are then reranked by their full vectors. Both can add, remove and filter
by row.
"""

from __future__ import annotations

from collections.abc import Sequence

import faiss
import numpy as np
import numpy.typing as npt

from .embedding import Embeddings
from .words import Rows, Scores, grown

# Searches are too short to benefit from several threads, which would busy-wait for each other.
faiss.omp_set_num_threads(1)

CODED_FROM = 10_000  # Up to this many vectors, an exhaustive search takes under a millisecond.


class Vectors:
    """A searchable set of unit vectors, keyed by row number."""

    def __init__(self, dimensions: int) -> None:
        # Half precision does not change the ranking in any way that matters.
        self._vectors = np.zeros((0, dimensions), np.float16)
        # faiss converts half-precision values faster than numpy does.
        self._halves = faiss.ScalarQuantizer(dimensions, faiss.ScalarQuantizer.QT_fp16)
        self._has = np.zeros(0, np.bool_)
        self._index = faiss.IndexIDMap(faiss.IndexFlatIP(dimensions))
        self._is_coded = False

    def __len__(self) -> int:
        return int(self._index.ntotal)

    def add(self, rows: Sequence[int], vectors: Embeddings) -> None:
        """Add vectors for rows that have no vector yet."""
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
        """Switch to the quantized index, which is trained first because it needs vectors centred on 0."""
        rows = np.flatnonzero(self._has)
        index = faiss.IndexRaBitQ(self._vectors.shape[1], faiss.METRIC_INNER_PRODUCT)
        index.train(self._vectors[rows].astype(np.float32))
        self._index = faiss.IndexIDMap(index)
        self._index.add_with_ids(self._vectors[rows].astype(np.float32), rows)
        self._is_coded = True

    def remove(self, rows: Sequence[int]) -> None:
        """Remove the vectors of these rows. Each call scans the entire index, however few rows it removes."""
        if having := [row for row in rows if row < len(self._has) and self._has[row]]:
            self._index.remove_ids(np.array(having, np.int64))
            self._has[having] = False
            self._vectors[having] = 0

    def has(self, count: int) -> npt.NDArray[np.bool_]:
        """Return a mask of which of the first `count` rows have a vector."""
        return grown(self._has, count)[:count]

    def nearest(self, vector: Embeddings, count: int, allowed: npt.NDArray[np.bool_] | None = None) -> Rows:
        """Return the `count` rows nearest to `vector`, in no particular order.

        A large index gives only approximate results. So callers should request about 40 times as many rows as they need.
        """
        if not len(self):
            return np.empty(0, np.int32)
        parameters = None
        if allowed is not None:
            bits = np.packbits(allowed, bitorder="little")
            parameters = faiss.SearchParameters(sel=faiss.IDSelectorBitmap(bits))
        _, rows = self._index.search(vector[None], min(count, len(self)), params=parameters)
        return np.asarray(rows[0][rows[0] >= 0], np.int32)

    def likeness(self, vector: Embeddings, rows: Rows) -> Scores:
        """Return each row's similarity to `vector`: 1 if identical, about 0 if unrelated, and 0 for a row without a vector."""
        likeness = np.zeros(len(rows), np.float32)
        stored = rows < len(self._vectors)
        likeness[stored] = self._halves.decode(self._vectors.take(rows[stored], 0).view(np.uint8)) @ vector
        return likeness
