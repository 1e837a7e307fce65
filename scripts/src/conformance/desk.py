"""A support desk for the clients of chat front ends: services on a platform, and a server for their model and their tools.

The model goes by the last prompt, and numbers its answers, so that no two are the same:

    order X, refund X, renew X, book X   says a word, calls that tool, and tells its result
    delegate X                           likewise; another agent orders it
    start HOW                            likewise; the tool only starts work, by `send`, `timer`, `tell` or `spawn`
    ship X                               likewise; the tool acts, and then waits for `POST /go/X`
    break X, stall X                     orders X; then the endpoint refuses, or waits for `POST /go/X`
    count X                              the words w1 to w40; after w20 it waits for `POST /go/X`
    same                                 always the same text
    anything else                        tells which messages it has read

Clients have `GET /effects`, what the tools have done, and `POST /kill`, which ends the gateway's replicas with SIGKILL.
"""

from __future__ import annotations

import itertools
import json
import shutil
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import msgspec

from aip.client import Platform
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

from .forwarder import HOST

AGENTS = Path(__file__).resolve().parents[3] / "tests" / "conformance" / "desk" / "desk_agents.py"
TOOLS = {
    "order": "order",
    "refund": "refund",
    "renew": "renew",
    "book": "book",
    "ship": "ship",
    "delegate": "delegate",
    "start": "start",
    "break": "order",
    "stall": "order",
}
USAGE = {"prompt_tokens": 12, "completion_tokens": 5, "total_tokens": 17}
WAIT_S = 240.0
# `broke` has no budget for an answer, `doomed` gets a kill order, and `staff` is not offered to end users.
SERVICES = {"shop": (1_000_000, ("support", "doomed", "doomed-too", "staff")), "broke": (1, ("support",))}
OFFERED = ("shop.support", "shop.doomed", "shop.doomed-too", "broke.support")


class Shop(ThreadingHTTPServer):
    def __init__(self, kill: Callable[[], None]) -> None:
        super().__init__((HOST, 0), _Handler)
        self.url = f"http://{HOST}:{self.server_address[1]}"
        self.kill = kill
        self.effects: list[str] = []
        self.gates: dict[str, threading.Event] = defaultdict(threading.Event)
        self.numbers = itertools.count(1)

    def deltas(self, messages: list[dict[str, Any]], may_call: bool) -> Iterator[dict[str, Any]]:
        prompt = next(one["content"] for one in reversed(messages) if one["role"] == "user")
        verb, _, item = (prompt if isinstance(prompt, str) else prompt[0]["text"]).partition(" ")
        if messages[-1]["role"] == "tool":
            if verb == "stall":
                self.gates[item].wait(WAIT_S)
            yield {"content": f"Answer {next(self.numbers)}: "}
            yield {"content": messages[-1]["content"]}
        elif verb in TOOLS and may_call:
            yield {"content": "One moment."}
            function = {"name": TOOLS[verb], "arguments": json.dumps({"item": item})}
            yield {"tool_calls": [{"index": 0, "id": "call_0", "type": "function", "function": function}]}
        elif verb == "count":
            for number in range(1, 41):
                if number == 21:
                    self.gates[item].wait(WAIT_S)
                yield {"content": f"w{number} "}
        elif verb == "same":
            yield {"content": "The same."}
        else:
            yield {"content": f"Answer {next(self.numbers)}: "}
            yield {"content": json.dumps([one["content"] for one in messages if one["role"] != "system"])}


class _Handler(BaseHTTPRequestHandler):
    server: Shop

    def do_GET(self) -> None:
        self._send(200, self.server.effects)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        _, verb, item = f"{self.path}/".split("/")[:3]
        if verb == "v1":
            with suppress(ConnectionError):  # A kill order has ended the call.
                self._complete(json.loads(body))
            return
        if verb == "go":
            self.server.gates[item].set()
        elif verb == "kill":
            self.server.kill()
        else:
            self.server.effects.append(f"{verb} {item}")
            if verb == "ship":
                self.server.gates[item].wait(WAIT_S)
        self._send(200, {})

    def _complete(self, request: dict[str, Any]) -> None:
        messages, may_call = request["messages"], "tools" in request and request.get("tool_choice") != "none"
        if messages[-1]["role"] == "tool" and messages[-3]["content"].startswith("break "):
            self._send(400, {"error": {"message": "Invalid request.", "type": "invalid_request_error"}})
            return
        self._begin(200, "text/event-stream")
        delta: dict[str, Any] = {}
        for delta in self.server.deltas(messages, may_call):
            self._chunk(choices=[{"index": 0, "delta": delta, "finish_reason": None}])
        finish = "tool_calls" if "tool_calls" in delta else "stop"
        self._chunk(choices=[{"index": 0, "delta": {}, "finish_reason": finish}])
        self._chunk(choices=[], usage=USAGE)
        self.wfile.write(b"data: [DONE]\n\n")

    def _chunk(self, **fields: Any) -> None:
        chunk = {
            "id": "chatcmpl-1",
            "object": "chat.completion.chunk",
            "created": 1,
            "model": "small",
            **fields,
        }
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    def _begin(self, status: int, media_type: str) -> None:
        self.send_response(status)
        self.send_header("content-type", media_type)
        self.end_headers()

    def _send(self, status: int, value: Any) -> None:
        self._begin(status, "application/json")
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Keep no access log."""


@contextmanager
def opened(platform: Platform, kill: Callable[[], None]) -> Iterator[dict[str, str]]:
    """The URL of the shop, and the keys of the end users Ada and Bob and of an admin."""
    roles = {"ada": Role.USER, "bob": Role.USER, "admin": Role.ADMIN}
    minted = {name: mint(DEFAULT, role, f"user:{name}", time.time()) for name, role in roles.items()}
    with ProjectStore(platform.home).changed(lambda changes: None) as page:
        for record, _ in minted.values():
            page.add_key(record)
        project = page.project(DEFAULT)
        page.put(msgspec.structs.replace(project, uses=(*project.uses, *(f"chat:{one}" for one in OFFERED))))
    with Shop(kill) as shop, tempfile.TemporaryDirectory() as folder:
        threading.Thread(target=shop.serve_forever, daemon=True).start()
        shutil.copy(AGENTS, folder)
        runs = [_submit(platform, Path(folder), name, shop.url) for name in SERVICES]
        try:
            for run in runs:
                list(platform.watch(run))
            yield {"shop": shop.url, **{name: key for name, (_, key) in minted.items()}}
        finally:
            for gate in list(shop.gates.values()):
                gate.set()
            for run in runs:
                platform.cancel(run)
            shop.shutdown()


def _submit(platform: Platform, folder: Path, name: str, url: str) -> str:
    tokens, agents = SERVICES[name]
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": name},
        "chat_approvals": "blocking",  # The clients check that a chat waits for its approval.
        "limits": {"budget": {"tokens": tokens}},
        "models": {"writer": {"base_url": f"{url}/v1", "model": "small"}},
        "agents": {one: {"use": "desk_agents:Support", "config": {"shop": url}} for one in agents},
    }
    (folder / "plan.yaml").write_text(json.dumps(plan))
    return platform.submit(folder / "plan.yaml", {})
