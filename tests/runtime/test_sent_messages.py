"""`ctx.send`: an agent has messages delivered."""

from typing import Any

import aip
from aip import testing
from aip.testing.ports import LocalResolver


class Writer(aip.Agent):
    @aip.capability
    async def write(self, text: str, ctx: aip.Context) -> list[str]:
        careful = ctx.only("reader.*")
        return [await ctx.send("reader/1", text), await careful.send("reader/1", {"text": text}, "read")]


async def test_a_repeated_attempt_sends_nothing_again_and_another_call_sends_new_ones(
    monkeypatch: Any,
) -> None:
    keys: list[str] = []

    async def send(self: LocalResolver, message: Any) -> str:
        keys.append(message.key)
        return await done(self, message)

    done = LocalResolver.send
    monkeypatch.setattr(LocalResolver, "send", send)
    async with testing.platform(Writer) as platform:
        for key in ("a", "a", "b"):
            await platform.call("writer/1", "write", fields={"idempotency_key": key}, text="hello")
        assert platform.sent[:2] == [("reader/1", "", "hello"), ("reader/1", "read", {"text": "hello"})]
    assert len(keys) == len(set(keys)) == 4
