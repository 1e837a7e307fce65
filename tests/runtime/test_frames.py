"""Acks that wait for the replies to their frames."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from aip.runtime.delivery.frames import ACK_HOLD_S, OpenAck
from aip.runtime.envelope import Reply


@pytest.mark.parametrize(("passed_s", "timers"), [(0.3 * ACK_HOLD_S, 2), (ACK_HOLD_S, 1), (-5.0, 1)])
async def test_an_ack_waits_on_where_its_timer_goes_off_early(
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
