"""Records stay as long as their message (W9), and the upkeep of work in progress costs the same at any size."""

from __future__ import annotations

import pytest
from step_kit import RUN, Shard, work

from aip.actors.records.in_use import InUse
from aip.actors.shard import step_store
from aip.base.ids import CLIENT_CALL
from aip.runtime import codec
from aip.runtime.new_message import NewMessage
from aip.runtime.settlement import Open
from aip.runtime.transcripts import lifetime
from aip.runtime.transcripts.client_calls import CallEnded, ClientCall


@pytest.fixture
async def shard(tmp_path):
    shard = Shard(tmp_path)
    shard.run_is("serving")
    yield shard
    shard.kill()


@pytest.mark.parametrize(
    ("labels", "name", "state"),
    [
        *(({"message": "m-1"}, "m-1", state) for state in ("interrupted", "failed", "succeeded")),
        ({CLIENT_CALL: "m-2 call-1"}, "call-1", "failed"),
        *(({"attempt": f"{RUN}/pay/0/1.1"}, RUN, state) for state in ("running", "failed")),
    ],
)
async def test_records_stay_until_their_work_is_decided(shard, labels, name, state):
    one, used = work("stopped", keep="off", run=RUN), InUse()
    one.labels.update(labels)
    used.add(Open.STRANDED if name == RUN else Open.DEAD_LETTER, [name])

    async def all_in_use():
        return used

    shard.store._all_in_use = all_in_use
    await shard.attempt(one, state=state)
    shard.run_is("failed" if name == RUN else "serving")
    for _ in range(2):
        await shard.after(100 * lifetime.DAY_S)
        assert shard.store.files.read(one.id).entries
    used.names.clear()
    await shard.after(2 * lifetime.DAY_S)
    assert shard.store.files.read(one.id) is None


@pytest.mark.parametrize("count", [100, 1_000])
async def test_work_in_progress_is_neither_searched_nor_written_again(shard, count, monkeypatch):
    class Unlisted(dict):
        __iter__ = values = items = None

    monkeypatch.setattr(step_store, "COMPACT_BYTES", 1)
    await shard.store.file()
    for number in range(count):
        await shard.attempt(work(str(number), task="ask"), state="running")
    await shard.attempt(work("done", task="ask"))
    shard.store.table.logs = Unlisted(shard.store.table.logs)
    for upkeep in (shard.store.file, shard.store.sweep, shard.store._compact_if_due):
        await upkeep()
    assert len(shard.store.table.logs) == count


async def test_large_arguments_of_an_abandoned_call_wait_on_disk_until_it_ends(shard):
    message = NewMessage("client/ada", "till/a", codec.encode({"note": "x" * 100_000 + "its end"}), "pay")
    call = ClientCall("c-1", "a-1", message, "till/a", "", "", "", 0.0, 0.0, is_listed=True)
    shard.store.keep_calls([call])
    shard.store.compact_soon()
    await shard.after(step_store.COMPACT_AFTER_S)
    shard.restart()
    table = shard.store.table
    (stub,) = table.calls.by_id.values()
    assert len(table.snapshot()) < 3_000
    assert (stub.stranded(), table.calls.whole(stub, table.map)) == (call.stranded(), call)
    shard.store.keep_calls([CallEnded("a-1")])
    await shard.after(step_store.COMPACT_AFTER_S)
    assert not shard.on_disk("its end")
