"""The door of the extra scenarios on AIP."""

from __future__ import annotations

import aip_extra
from aip_door import approve, deploy, message_of, platform, remember, resolve, retry, start, status

__all__ = ["approve", "enqueue", "launch", "read_again", "resolve", "retry", "start", "status"]


async def launch() -> object:
    return await deploy({"agents": aip_extra.AGENTS})


async def enqueue(key: str, to: str, amount: int, is_urgent: bool) -> None:
    arguments = {"to": to, "amount": amount}
    sent = platform.send(
        f"office.cashier/{key}", arguments, idempotency_key=key, priority="high" if is_urgent else "normal"
    )
    remember(key, await sent)


async def read_again(key: str) -> None:
    failed = await message_of(key)
    (item,) = (await platform.redo_messages("statement", [failed["message"]]))["items"]
    if not item["done"]:
        raise RuntimeError(item["error"])
    remember(key, item["continues"])
