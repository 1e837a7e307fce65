"""`AuditFeed`: entries of a process on their way to the log."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from aip.errors import PlatformUnavailable
from aip.governance.audit import Batch, feed as feeding
from aip.governance.audit.feed import ROWS_MAX, AuditFeed
from aip.runtime.envelope import Envelope, Kind


class Log:
    def __init__(self) -> None:
        self.entries: list[Any] = []

    async def append(self, batch: Batch) -> None:
        self.entries += batch.notes

    def of(self, kind: str) -> list[Any]:
        return [entry for entry in self.entries if entry.kind == kind]


def call(number: int, run: str) -> Envelope:
    return Envelope(
        id=f"c.{number}",
        kind=Kind.CALL,
        sender="a/x",
        recipient="b/y",
        capability="do",
        payload=b"",
        run=run,
        causation="c.0",
        labels=(("task", "t"), ("attempt", f"{run}/t/0/1.1")),
    )


async def test_finished_calls_become_one_entry_per_run() -> None:
    log = Log()
    feed = AuditFeed("cell-1#1", log.append, lambda: 9.0)
    feed.settled(call(1, "r-1"), 1.0, 2.0, "")
    feed.settled(call(2, "r-2"), 1.5, 2.5, "agent.failed")
    feed.settled(call(3, "r-1"), 3.0, 4.0, "")
    await feed.flush()
    one, two = log.of("messages")
    assert (one.subject, [row[0] for row in one.detail["rows"]]) == ("r-1", ["c.1", "c.3"])
    assert two.detail == {
        "run": "r-2",
        "rows": [["c.2", "c.0", "r-2/t/0/1.1", "a/x", "b/y", "do", 1.5, 2.5, "agent.failed"]],
    }


async def test_an_entry_has_a_bounded_number_of_rows() -> None:
    log = Log()
    feed = AuditFeed("cell-1#1", log.append, lambda: 9.0)
    for number in range(ROWS_MAX + 1):
        feed.settled(call(number, "r-1"), 1.0, 2.0, "")
    await feed.flush()
    assert [len(entry.detail["rows"]) for entry in log.of("messages")] == [ROWS_MAX, 1]


async def test_concurrent_records_share_one_batch() -> None:
    log, messages = Log(), []

    async def send(batch: Batch) -> None:
        messages.append((len(batch.notes), batch.durable))
        await asyncio.sleep(0.001)
        await log.append(batch)

    feed = AuditFeed("effects#1", send, lambda: 9.0)
    await asyncio.gather(*(feed.record("effect.begun", f"a/{n}", {}) for n in range(100)))
    assert [entry.subject for entry in log.entries] == [f"a/{n}" for n in range(100)]
    assert messages == [(100, True)]


async def test_record_is_not_delayed_by_later_notes() -> None:
    log = Log()

    async def send(batch: Batch) -> None:
        feed.note("chatter", "a/1", {})
        await log.append(batch)

    feed = AuditFeed("effects#1", send, lambda: 9.0)
    async with asyncio.timeout(60):
        await feed.record("effect.begun", "a/1", {})


async def test_entry_dropped_from_a_full_buffer_is_never_reported_as_recorded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(feeding, "NOTES_MAX", 1)
    log = Log()
    feed = AuditFeed("effects#1", log.append, lambda: 9.0)
    feed.note("first", "a/1", {})
    with pytest.raises(PlatformUnavailable):
        await feed.record("effect.begun", "a/1", {})
    await feed.flush()
    await feed.record("effect.begun", "a/2", {})
    assert [(entry.kind, entry.number) for entry in log.entries] == [("first", 1), ("effect.begun", 3)]


async def test_hanging_log_is_treated_as_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeding, "RECORD_TIMEOUT_S", 0.05)
    log, hangs = Log(), True

    async def send(batch: Batch) -> None:
        if hangs:
            await asyncio.Event().wait()
        await log.append(batch)

    feed = AuditFeed("effects#1", send, lambda: 9.0)
    with pytest.raises(PlatformUnavailable):
        await feed.record("effect.begun", "a/1", {})
    hangs = False
    await feed.record("effect.begun", "a/2", {})
    assert [entry.subject for entry in log.entries] == ["a/1", "a/2"]


async def test_permanent_send_error_is_raised_by_record() -> None:
    async def send(batch: Batch) -> None:
        raise TypeError("no such type on the wire")

    with pytest.raises(TypeError):
        async with asyncio.timeout(60):
            await AuditFeed("effects#1", send, lambda: 9.0).record("effect.begun", "a/1", {})


@pytest.mark.parametrize("value", ["caf\udce9", 2**70, object()])
async def test_an_entry_that_cannot_be_sent_holds_no_other_back(value: Any) -> None:
    log = Log()

    async def append(batch: Batch) -> None:
        msgspec.msgpack.encode(batch)  # As every process sends it.
        await log.append(batch)

    feed = AuditFeed("cell-1#1", append, lambda: 9.0)
    feed.note("before", "a/x", {})
    feed.note("odd", "a/x", {"said": value})
    feed.note("after", "a/x", {"n": 1})
    assert await feed.flush()
    assert [(entry.kind, list(entry.detail)) for entry in log.entries] == [
        ("before", []),
        ("odd", ["illegible"]),
        ("after", ["n"]),
    ]
