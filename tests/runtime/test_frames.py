"""Acks that wait for the replies to their frames, and items that wait for the next frame."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from aip.runtime.delivery import frames
from aip.runtime.delivery.frames import ACK_HOLD_S, FrameSender, OpenAck
from aip.runtime.envelope import Ack, Part, Reply, decode_frame, encode
from aip.runtime.executor import Tasks
from aip.storage.settings import DEFAULT_LIMITS


@pytest.mark.parametrize(("passed_s", "timers"), [(0.3 * ACK_HOLD_S, 2), (ACK_HOLD_S, 1), (-5.0, 1)])
async def test_ack_keeps_waiting_if_its_timer_fires_early(
    passed_s: float, timers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "call_later", set_timer := Mock(wraps=loop.call_later))
    await OpenAck({"call-1"}).hold(iter([10.0, 10.0 + passed_s]).__next__)
    assert set_timer.call_count == timers


async def test_an_ack_takes_only_the_replies_to_its_own_frame() -> None:
    ack, own = OpenAck({"call-1"}), Reply("call-1")
    assert not ack.add(Reply("call-2"))
    assert not ack.done.done()
    assert ack.add(own)
    assert (ack.items, ack.done.done()) == ([own], True)


@pytest.mark.parametrize("trigger", ["a later item", "its timer", "a flush"])
async def test_a_deferred_item_leaves_with_the_next_frame(trigger, monkeypatch):
    sent = asyncio.Queue()

    async def transmit(cell, frame):
        sent.put_nowait(list(decode_frame(frame).items))
        return encode(Ack())

    monkeypatch.setattr(frames, "DEFERRED_S", 0.001 if trigger == "its timer" else 3_600.0)
    tasks, items = Tasks("a", Mock()), [Part("call-1", 0, b"x")]
    sender = FrameSender(
        "a", 1, Mock(transmit=transmit), Mock(epoch=1), DEFAULT_LIMITS, tasks, Mock(), Mock()
    )
    sender.send("b", items[0], is_deferred=True)
    assert not tasks.running
    if trigger == "a later item":
        items.append(Reply("call-1"))
        sender.send("b", items[1])
    elif trigger == "a flush":
        await sender.flush()
    assert await sent.get() == items
    await sender.flush()
    assert (sender.frames_sent, sender.outboxes["b"].timer) == (1, None)
