"""Writes one of the fixtures that `frozen.py` describes. It runs only under commit 251e56f4, which still has v1 and v2.

    RELEASE/.venv-dev/bin/python tests/migrations/write_frozen.py home-v1

RELEASE is a checkout of that commit. The other names are `home-v2`, `home-v3` and `database-v1`. No fixture is written twice.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "scripts" / "src"))

from frozen import (
    AT_APPROVALS,
    AT_EVENTS,
    CLIENT_KEY,
    HERE,
    V1_ONLY,
    Shop,
    installed,
    new_database,
    postgres_program,
    until,
)

from aip.client import Platform
from aip.orchestration.schedules import Schedule

OF_MODELS = ("clerk", "llm", "cashier", "graph")


def send_work(platform: Platform, version: str) -> dict[str, str]:
    """Send each kind of work except the chats, and return the ids."""
    messages = {}
    for kind in (*AT_EVENTS, *AT_APPROVALS, "sleeps", "dead"):
        orders, order = f"shop.orders/{kind}", {"order": kind}
        if kind == "chat" or (kind in V1_ONLY and version != "aip/v1"):
            continue
        if kind in OF_MODELS:
            messages[kind] = platform.send(f"shop.{kind}/{kind}", f"pay {kind} 1, wire {kind} 2")
        elif kind == "approval":
            messages[kind] = platform.send("shop.bank/approval", {"what": "approval 1"}, "wire")
        elif kind == "clientkey":
            messages[kind] = platform.send(orders, order, "keyless", idempotency_key=CLIENT_KEY)
        else:
            messages[kind] = platform.send(orders, order, kind)
    return messages | {"timer": platform.call("shop.orders/timer", "set_timer", {"order": "timer"})}


def converse(platform: Platform, agent: str, *turns: tuple[str, str]) -> dict[str, Any]:
    """Begin a chat. Each turn is a prompt, and the state that its message must reach."""
    conversation, ids = "", []
    for prompt, state in turns:
        sent = platform.chat.send(prompt, agent="" if conversation else agent, conversation=conversation)
        conversation = sent["conversation"]
        ids.append(sent["turn"])
        reach(platform, sent["turn"], state)
    return {"conversation": conversation, "turns": ids}


def reach(platform: Platform, message: str, state: str) -> None:
    try:
        until(lambda: platform.message(message)["state"] == state, 240)
    except AssertionError as error:
        error.add_note(f"expected {state}: {platform.message(message)}")
        raise


def fill(shop: Shop, platform: Platform, version: str) -> dict[str, Any]:
    for item in ("lamp", "mug"):
        platform.call("shop.cart/ada", "add", {"item": item})
    for amount in (5, 7):
        platform.call("shop.tally/ada", "add", {"amount": amount})
    child = platform.call("shop.branch/ada", "add", {"item": "coin"})
    (service,) = (row["run"] for row in platform.runs())
    run = platform.submit(shop.app / "batch.yaml", {})
    platform.create_schedule(shop.app / "nightly.yaml", {}, Schedule("nightly", "0 3 29 2 *", time.time()))
    platform.publish_plan(shop.app / "offer.yaml")
    messages = send_work(platform, version)
    turns = ("pay chat 0", "done"), ("pay chat 1", "done"), ("wire chat 2", "held")
    chats = {
        "chat": converse(platform, "shop.clerk", *turns),
        "contextchat": converse(platform, "shop.shopper", ("buy lamp", "done"), ("buy mug", "done")),
    }
    messages["chat"] = chats["chat"]["turns"][-1]
    for kind, message in messages.items():
        waiting = "held" if kind in AT_APPROVALS else "scheduled"
        reach(platform, message, "failed" if kind == "dead" else waiting)
    until(lambda: shop.paid("sends") and any(row["run"] == run for row in platform.approvals()))
    return {
        "version": version,
        "messages": messages,
        "states": {kind: platform.message(message)["state"] for kind, message in messages.items()},
        "runs": {"service": service, "run": run},
        "chats": chats,
        "child": child,
        "approvals": platform.approvals(),
    }


def portable(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out compiled code, and the owner of each file."""
    return (
        None
        if entry.name.endswith("__pycache__")
        else entry.replace(uid=0, gid=0, uname="", gname="", deep=False)
    )


def main(name: str) -> None:
    host, _, number = name.partition("-")
    version = f"aip/{number}"
    os.environ["SHOP_MAIL_IS_DOWN"] = "yes"
    with (
        tempfile.TemporaryDirectory(prefix="aip-frozen-") as folder,
        new_database() if host == "database" else nullcontext() as database,
        installed(Path(folder), version, database, {"ledger": []}) as shop,
    ):
        with shop.embed() as platform:
            record = fill(shop, platform, version)
        state = shop.home
        if database:  # Its data directory is only a cache.
            state = Path(folder, "dump.sql")
            options = ["--schema=aip", "--no-owner", "--no-privileges", f"--file={state}"]
            subprocess.run([postgres_program("pg_dump"), *options, database], check=True)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as packed:
            packed.add(state, state.name, filter=portable)
        record |= {"written_at_s": time.time(), "ledger": shop.lines()}
        (HERE / f"{name}.json").write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1])
