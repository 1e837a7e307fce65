"""A state that changes in one place is journaled as that place, and comes back as it was."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from aip.errors import Corrupt
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import EditRecord, StateRecord, decode_record, encode_record

AGENT = "worker/a"
PIECES = st.lists(st.sampled_from([b"a" * 200, b"b" * 150, b"ab" * 90, b"", b"c"]), max_size=6).map(b"".join)


def opened() -> CheckpointTable:
    table = CheckpointTable()
    _, record = table.decide_activate(AGENT, "cell-0", 1, False)
    assert record is not None
    table.apply(record)
    return table


@given(st.lists(PIECES, min_size=1, max_size=8))
def test_journal_replay_restores_every_saved_state(states: list[bytes]) -> None:
    table, replayed = opened(), opened()
    for state in states:
        data = encode_record(table.decide_save(AGENT, 1, state))
        assert len(data) < len(state) + 64
        table.apply(decode_record(data))
        replayed.apply(decode_record(data))
        assert table.state(AGENT) == replayed.state(AGENT) == state


@pytest.mark.parametrize("added", [(b"", b"new"), (b"new", b"")])
def test_appending_to_a_state_journals_only_the_addition(added: tuple[bytes, bytes]) -> None:
    table, state = opened(), bytes(range(256)) * 40
    table.apply(table.decide_save(AGENT, 1, state))
    record = table.decide_save(AGENT, 1, added[0] + state + added[1])
    assert isinstance(record, EditRecord)
    assert record.middle == b"new"


def test_unrelated_state_is_written_whole() -> None:
    table = opened()
    table.apply(table.decide_save(AGENT, 1, b"a" * 1_000))
    assert table.decide_save(AGENT, 1, b"b" * 1_000) == StateRecord(AGENT, b"b" * 1_000)


def test_edit_of_a_missing_state_is_corrupt() -> None:
    with pytest.raises(Corrupt):
        opened().apply(EditRecord(AGENT, 10, b"x", 0))
