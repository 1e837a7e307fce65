"""Reading an author's source must not fail because another thread parses at the same time."""

import ast
import gc

from aip.runtime.durable.introspection import parse

SOURCE = "x = [" + "f(g(1)), " * 2_000 + "]"


def test_a_parse_within_a_parse_fails_neither() -> None:
    """A thread can take over only while the collector runs Python code, so this parses from there."""
    left = [1]

    def meanwhile(*_: object) -> None:
        if left:
            left.pop()
            ast.parse("y = 1")

    thresholds = gc.get_threshold()
    gc.set_threshold(700)
    gc.collect()
    gc.callbacks.append(meanwhile)
    try:
        assert len(parse(SOURCE).body) == 1
    finally:
        gc.callbacks.remove(meanwhile)
        gc.set_threshold(*thresholds)
    assert not left
