# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""LanceDB: its hybrid search of the same texts and vectors, with both indexes built."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import lancedb
import numpy as np
import pyarrow as pa
from measurement import say


def main(folder: Path) -> None:
    vectors = np.load(folder / "vectors.npy")
    data = json.loads((folder / "texts.json").read_text())
    texts, questions = data["texts"], data["questions"]
    column = pa.FixedSizeListArray.from_arrays(pa.array(vectors[: len(texts)].ravel()), vectors.shape[1])
    table = lancedb.connect(folder / "lance").create_table(
        "texts", pa.table({"id": range(len(texts)), "text": texts, "vector": column})
    )
    table.create_fts_index("text")
    table.create_index(metric="dot", vector_column_name="vector")
    times = []
    for question, vector in zip(questions, vectors[len(texts) :], strict=True):
        began_s = time.perf_counter()
        table.search(query_type="hybrid").vector(vector).text(question).limit(10).to_list()
        times.append((time.perf_counter() - began_s) * 1e3)
    say(
        "hybrid search",
        times,
        "ms",
        "lancedb",
        "IVF_PQ and full-text index; in the client's process, the question's vector made beforehand",
    )


main(Path(sys.argv[1]))
