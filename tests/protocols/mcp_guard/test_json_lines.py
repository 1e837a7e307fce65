"""Lines of JSON-RPC: however a stream is cut into chunks, the same lines come out, and none takes more memory than it may."""

from __future__ import annotations

import json

from hypothesis import example, given, strategies as st

from aip.protocols.mcp.lines import EDGE_BYTES, LineSplitter, LongLine, answered_id

BYTES = st.binary(max_size=40) | st.sampled_from([b"\n", b"\n\n", b'{"id":1}\n', b"\r\n"])


@given(st.lists(BYTES, max_size=12), st.integers(1, 60))
@example([b"a" * 40, b"b" * 40 + b"\n"], 60)
def test_lines_do_not_depend_on_how_the_stream_is_cut(chunks: list[bytes], size_bytes_max: int) -> None:
    splitter = LineSplitter(size_bytes_max)
    found = [line for chunk in chunks for line in splitter.feed(chunk)]
    found.append(splitter.rest())
    lines = b"".join(chunks).split(b"\n")
    assert found == [
        line if len(line) <= size_bytes_max else LongLine(line[:EDGE_BYTES], line[-EDGE_BYTES:], len(line))
        for line in lines
    ]


@given(st.integers(1, 9), st.integers(1, 9), st.integers(1, 5))
def test_a_line_that_is_too_long_is_not_kept(chunks: int, size_kb: int, lines: int) -> None:
    splitter = LineSplitter(1_000)
    for _ in range(lines):
        for _ in range(chunks):
            splitter.feed(b"x" * 1_000 * size_kb)
            assert sum(map(len, splitter._parts)) <= max(1_000, 2 * EDGE_BYTES)
        splitter.feed(b"\n")


@given(
    st.integers(0, 10**15 - 1) | st.from_regex(r"[ !#-\[\]-~]{0,40}", fullmatch=True),
    st.permutations(["jsonrpc", "id", "result"]),
)
def test_the_call_that_a_long_answer_belongs_to_is_known_from_its_ends(
    id: int | str, order: list[str]
) -> None:
    fields = {"jsonrpc": "2.0", "id": id, "result": {"id": 77, "text": "x" * 1_000}}
    line = json.dumps({name: fields[name] for name in order}).encode()
    expected = id if order[1] != "id" or order[0] == "jsonrpc" or order[2] == "jsonrpc" else None
    assert answered_id(line[:EDGE_BYTES], line[-EDGE_BYTES:]) == expected
