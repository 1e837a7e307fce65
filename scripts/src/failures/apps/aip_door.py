"""The property manager's web layer on AIP, which `door.py` calls. It embeds the platform, unless `ON_RAY` is set."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import aip_manager

import aip
from aip.results.messages import MessageView

PARAMETERS = {
    "payment": ["to", "amount"],
    "payout": ["day", "to", "amount"],
    "deposit": ["amount"],
    "batch": ["day", "owners"],
}
STATES = {
    "done": "done",
    "cancelled": "cancelled",
    "failed": "failed",
    "refused": "failed",
    "expired": "failed",
}
TABLE = Path("../messages")  # It stands for the application's own table, with the message of each key.
platform = aip.AsyncPlatform(lazy=True)
lifespan = AsyncExitStack()
buttons: dict[str, str] = {}  # The approval that an open page shows for each key.


async def launch() -> str | None:
    return await deploy(aip_manager.plan())


async def deploy(keys: dict[str, Any]) -> str | None:
    """Start the service `office` with these keys of a plan, or update it. Return the text of a refusal."""
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "office"}, **keys}
    if "ON_RAY" not in os.environ:
        embedded = aip.embed(plan)
        await lifespan.enter_async_context(embedded)
        while "still starting" in str(embedded.problem):  # noqa: ASYNC110 - AIP has no event for it.
            await asyncio.sleep(0.1)
        return str(embedded.problem) if embedded.problem else None
    return await asyncio.to_thread(submit, plan)


def submit(plan: dict[str, Any]) -> str | None:
    settings = {name: value for name, value in os.environ.items() if name.startswith("BANK_")}
    (path := Path("plan.yaml")).write_text(json.dumps(plan | {"env": settings}))
    with aip.connect(start=True) as ray:
        try:
            ray.submit(path, {}, update=True)
        except aip.AIPError as refusal:
            return str(refusal)
    return None


def remember(key: str, message: str) -> None:
    TABLE.mkdir(exist_ok=True)
    (TABLE / key).write_text(message)


async def message_of(key: str) -> MessageView:
    message = await platform.message((TABLE / key).read_text())
    while "retried_as" in message:  # A release may have retried it.
        message = await platform.message(message["retried_as"])
    return message


async def start(flow: str, key: str, *arguments: Any) -> None:
    if flow == "chat":
        turn = await platform.as_user("ada", app="office").chat.send(
            *arguments, agent="office.assistant", key=key
        )
        remember(key, turn["turn"])
        return
    named = dict(zip(PARAMETERS.get(flow, ()), arguments, strict=True))
    # A business key gives its result only to requests at one address, so all batches of a day go to that day's manager.
    manager = named.pop("day") if flow == "batch" else key
    remember(key, await platform.send(f"office.manager/{manager}", named, flow, idempotency_key=key))


async def status(key: str) -> dict[str, Any]:
    message = await message_of(key)
    if slow := [
        step for step in message.get("slow_steps", ()) if (step["timeout_s"] or 0) > step["age_s"] + 60
    ]:
        return {"state": "held", "reason": f"the step {slow[0]['step']} is listed as slow"}
    if message["state"] != "held":
        error = message["error"] and f"{message['error']['code']}: {message['error']['message']}"
        return {
            "state": STATES.get(message["state"], "working"),
            "result": message["answer"],
            "reason": error,
        }
    for row in await platform.approvals(id=message["message"], all=True):
        if row["kind"] == "approval" and row["capability"] == "approved":
            return {"state": "waiting"}
        return {"state": "held", "reason": row["question"], "act": act_of(row)}
    return {"state": "working"}


def act_of(row: Any) -> dict[str, Any]:
    """Name the payment of a held row. A doubt of `ctx.effect` has no arguments, but its key has the reference."""
    if row["arguments"]:
        return {name: row["arguments"][name] for name in ("to", "amount")}
    return {"key": row["key"].split()[0].rpartition("/")[2]}


async def resolve(key: str, has_happened: bool) -> None:
    row, *_ = await platform.approvals(id=(await message_of(key))["message"], all=True)
    if row["kind"] == "doubt":
        await platform.resolve_effect(row["id"], has_happened, "paid" if has_happened else None)
    else:
        await platform.decide_approval(
            row["id"], not has_happened, comment="The bank's statement was checked."
        )


async def retry(key: str) -> None:
    message = await message_of(key)
    if message["state"] == "working":
        await platform.cancel_message(message["message"])
        if clean_up := (await message_of(key)).get("clean_up"):
            with suppress(aip.AIPError):
                await platform.wait(clean_up["message"])
    remember(key, (await platform.retry_message(message["message"]))["message"])


async def approve(key: str) -> None:
    for row in await platform.approvals(id=(await message_of(key))["message"]):
        buttons[key] = row["id"]
    await platform.decide_approval(buttons[key])


async def cancel(key: str) -> None:
    await platform.cancel_message((await message_of(key))["message"])


async def open_account(tenant: str, amount: int) -> None:
    await platform.call(f"office.tenant/{tenant}", "open", {"amount": amount})


async def refund(tenant: str, amount: int) -> Any:
    return await platform.call(f"office.tenant/{tenant}", "refund", {"amount": amount})


async def schedule_rent(times: list[int]) -> None:
    await platform.call("office.manager/lease", "schedule_rent", {"times": times})


async def retry_batch(key: str, day: str, owners: list[str]) -> str:
    await start("batch", again := f"{key}-again", day, owners)
    return again
