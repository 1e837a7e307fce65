"""The model, bank, MCP server and webhook sender that the work in stored homes talks to, before and after its upgrade."""

from __future__ import annotations

import errno
import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import uvicorn
from mcp.server import MCPServer
from mcp.server.auth.provider import AccessToken
from mcp.server.auth.settings import AuthSettings, ClientRegistrationOptions
from ray_kit import CommandLine, until
from scripted_server import Entry, Reply, Say, Status, scripted

from aip.actors.launch.ray_head import free_port
from aip.client import Place, RemotePlatform
from aip.client.chat import ChatAPI
from aip.governance.effects.webhook import signatures

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("protocols", "protocols/mcp_client")]
from test_server_login import Accounts

PORT = 28_451  # The stored plans and code name it. Below the ports that systems hand out by themselves.
URL = f"http://127.0.0.1:{PORT}/v1"
NOTES_PORT = PORT + 1
NOTES_URL = f"http://127.0.0.1:{NOTES_PORT}/mcp"
HOOK_SECRET = "whsec_" + "c3RvcmVk" * 4


class World:
    """The bank pays whatever it is asked, also twice. The model refunds 12 dollars, then 80, and repeats the receipts.

    The model also writes and reads a file of its workspace.
    """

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
        receipts = [one["content"] for one in messages if one["role"] == "tool"]
        if verb in ("Write", "Read"):
            if messages[-1]["role"] == "tool":
                return Say(receipts[-1])
            arguments = {"path": "notes.txt"} | ({"text": order} if verb == "Write" else {})
            return Say(calls=((verb.lower(), arguments),), first_call=len(receipts))
        if verb != "Refund":
            return Say("Noted.")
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


@contextmanager
def notes_server(tokens: list[str], port: int = NOTES_PORT) -> Iterator[Accounts]:
    """An MCP server that needs a login, and knows these tokens. Enter it within `outside_world`, which waits for the ports."""
    accounts, url = Accounts(), f"http://127.0.0.1:{port}/mcp"
    accounts.valid = {one: AccessToken(token=one, client_id="stored", scopes=["read"]) for one in tokens}
    settings = AuthSettings(
        issuer_url=url.removesuffix("/mcp"),
        resource_server_url=url,
        required_scopes=["read"],
        validate_token_resource=False,
        client_registration_options=ClientRegistrationOptions(enabled=True),
    )
    notes = MCPServer("notes", auth_server_provider=accounts, auth=settings, log_level="WARNING")
    notes.add_tool(lambda: "Buy stamps.", "read")
    app = notes.streamable_http_app()
    server = uvicorn.Server(uvicorn.Config(app, port=port, log_level="error", timeout_graceful_shutdown=1))
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        until(lambda: server.started)
        yield accounts
    finally:
        server.should_exit = True
        thread.join()


@contextmanager
def chats_of_people(aip: CommandLine, people: Sequence[str]) -> Iterator[dict[str, ChatAPI]]:
    """Start the gateway, and give each person's chat with a new key."""
    aip("gateway", "up", "--port", port := free_port())
    with ExitStack() as stack:
        stack.callback(aip, "gateway", "down")
        keys = {person: aip.json("project", "key", "default", "--for", person)["key"] for person in people}
        yield {
            person: stack.enter_context(RemotePlatform(Place(f"http://127.0.0.1:{port}", key))).chat
            for person, key in keys.items()
        }


def deliver(gateway: Any, id: str, body: bytes = b"{}") -> str:
    """Send a signed event to the trigger `orders` of the service `office`. Returns its message."""
    at = int(time.time())
    signature = signatures(HOOK_SECRET, id, at, body)
    headers = {"webhook-id": id, "webhook-timestamp": str(at), "webhook-signature": signature}
    answer = gateway.post("/hooks/office/orders", content=body, headers=headers)
    return str(answer.raise_for_status().json()["message"])
