"""The model and the bank that the work in the home of b1c29a8d talks to, before and after its upgrade."""

from __future__ import annotations

import errno
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from ray_kit import until
from scripted_server import Entry, Reply, Say, Status, scripted

PORT = 28_451  # The stored plans and code name it. Below the ports that systems hand out by themselves.
URL = f"http://127.0.0.1:{PORT}/v1"


class World:
    """The bank pays whatever it is asked, also twice. The model refunds 12 dollars, then 80, and repeats the receipts."""

    def __init__(self, ledger: list[str], declines_cards: bool) -> None:
        self.ledger = ledger
        self.asked: list[list[dict[str, Any]]] = []
        self._declines_cards = declines_cards

    def answer(self, request: dict[str, Any]) -> Entry:
        if "pay" in request:
            if self._declines_cards and request["pay"].endswith("card"):
                return Status(402)
            self.ledger.append(request["pay"])
            return Reply(f"paid {request['pay']}")
        messages = request["messages"]
        self.asked.append(messages)
        verb, _, order = [one["content"] for one in messages if one["role"] == "user"][-1].partition(" ")
        if verb != "Refund":
            return Say("Noted.")
        receipts = [one["content"] for one in messages if one["role"] == "tool"]
        if len(receipts) == 2:
            return Say(json.dumps(receipts))
        (tool,) = (one["function"]["name"] for one in request["tools"] if "refund" in one["function"]["name"])
        arguments = {"order": order, "usd": 80 if receipts else 12}
        return Say(calls=((tool, arguments),), first_call=len(receipts))


@contextmanager
def outside_world(ledger: list[str], *, declines_cards: bool = False) -> Iterator[World]:
    world = World(ledger, declines_cards)
    with ExitStack() as stack:

        def listens() -> bool:
            try:
                return bool(stack.enter_context(scripted(world.answer, port=PORT)))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:  # Another checkout runs this test.
                    raise
                return False

        until(listens)
        yield world
