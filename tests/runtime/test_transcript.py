"""The entries of a transcript, and requests to models that are stored as what they add."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, strategies as st

from aip.errors import Corrupt
from aip.runtime import codec
from aip.runtime.transcripts.transcript import (
    Request,
    StepBegun,
    Transcript,
    decode_entry,
    encode_entry,
    party,
)

values = st.none() | st.integers(0, 3) | st.sampled_from(["a", "b"]) | st.lists(st.integers(0, 2), max_size=4)
requests = st.dictionaries(st.sampled_from(["messages", "tools", "limit"]), values)
RUN = "r-01marn7dhwx2zcw960"


@given(st.lists(requests, max_size=6))
def test_any_requests_are_read_back_whole(sent: list[dict]) -> None:
    entries, base = [], Request()
    for number, arguments in enumerate(sent, 1):
        request = Request.of(number, codec.encode(arguments))
        entries.append(
            encode_entry(StepBegun(number, 0.0, "model", "m", b"", request=request.added_to(base)))
        )
        base = request
    transcript = Transcript(map(decode_entry, entries))
    assert [transcript.request(step) for step in transcript.steps.values()] == sent


@given(st.binary(max_size=40))
def test_other_bytes_are_an_entry_or_corrupt(data: bytes) -> None:
    with contextlib.suppress(Corrupt):
        entry = decode_entry(data)
        assert type(decode_entry(encode_entry(entry))) is type(entry)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (f"desk@{'a' * 12}/{RUN}.help.0", f"desk.1a2b3c4d@{'b' * 12}/{RUN}.help.1", True),
        (f"desk@{'a' * 12}/ada", f"desk@{'b' * 12}/ada", True),
        (f"desk@{'a' * 12}/ada", f"desk@{'a' * 12}/bob", False),
        (f"desk@{'a' * 12}/{RUN}.help:ada", f"desk@{'a' * 12}/{RUN}.help:bob", False),
    ],
)
def test_work_belongs_to_an_agent_in_any_replica_and_version(one: str, other: str, is_same: bool) -> None:
    assert (party(one) == party(other)) is is_same
