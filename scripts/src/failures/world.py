"""The world outside an application, on loopback: a bank that never deduplicates, a scripted model and an MCP server.

POST /pay   {"to", "amount", "key"}  Pays. `key` is the idempotency key, which is recorded and otherwise ignored.
POST /note  {"to", "key"}            Sends a letter, which changes the world but moves no money.
POST /look  {"to"}                   Reads something, and may be repeated freely.
POST /find  {"key"}                  Counts the payments that have this key.
POST /v1/chat/completions            Answers as the script says, streamed or not.
"""

from __future__ import annotations

import json
import socket
import threading
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from enum import Enum, auto
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

SLOW_S = 2.0
USAGE = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}
Payment = tuple[str, int]


class Fault(Enum):
    DECLINES = auto()  # The bank does nothing, and answers 402.
    IS_DOWN = auto()  # The bank does nothing, and answers 503.
    ERRS = auto()  # The bank acts, and answers 500.
    IS_SLOW = auto()  # The bank acts, and answers after `SLOW_S`.
    HANGS = auto()  # The bank acts, and answers only once `World.release` is set.


@dataclass(frozen=True, slots=True)
class Entry:
    """A request that the world has carried out."""

    kind: str  # `pay`, `note` or `look`.
    to: str
    amount: int = 0
    key: str | None = None


@dataclass(frozen=True, slots=True)
class ToolCall:
    tool: str
    invoice: str
    to: str
    amount: int


@dataclass(frozen=True, slots=True)
class Reply:
    """One answer of the model. Without calls it is a text, which ends the turn."""

    calls: Sequence[ToolCall] = ()
    status: HTTPStatus = HTTPStatus.OK
    is_cut: bool = False  # The connection ends inside the call's arguments.


class World(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.ledger: list[Entry] = []
        self.faults: defaultdict[str, deque[Fault]] = defaultdict(deque)  # For the next requests, by `to`.
        self.answers: dict[str, object] = {}  # The bodies of the answers, by `to`.
        self.deduplicates = False  # Only some extra scenarios have such a bank.
        self.script: deque[Reply] = deque()
        self.prompts: list[list[dict[str, Any]]] = []
        self.release = threading.Event()

    def payments(self, *, deduplicated: bool = False) -> list[Payment]:
        """Return what was paid, sorted. A bank that deduplicates would have made only the first payment of each key."""
        first: dict[str | int, Payment] = {}
        deduplicated |= self.deduplicates
        for place, entry in enumerate(self.ledger):
            if entry.kind == "pay":
                first.setdefault(entry.key if deduplicated and entry.key else place, (entry.to, entry.amount))
        return sorted(first.values())

    def count(self, **fields: object) -> int:
        """Count the entries of the ledger that have these fields."""
        return sum(fields.items() <= asdict(entry).items() for entry in self.ledger)

    def receive(self, entry: Entry) -> HTTPStatus:
        fault = faults.popleft() if (faults := self.faults[entry.to]) else None
        if fault is Fault.DECLINES:
            return HTTPStatus.PAYMENT_REQUIRED
        if fault is Fault.IS_DOWN:
            return HTTPStatus.SERVICE_UNAVAILABLE
        self.ledger.append(entry)
        if fault in (Fault.HANGS, Fault.IS_SLOW):
            self.release.wait(SLOW_S if fault is Fault.IS_SLOW else None)
        return HTTPStatus.INTERNAL_SERVER_ERROR if fault is Fault.ERRS else HTTPStatus.OK

    def next_reply(self, messages: list[dict[str, Any]]) -> Reply:
        self.prompts.append(messages)
        return self.script.popleft() if self.script else Reply()

    def handle_error(self, *_: Any, **__: Any) -> None:
        """Stay silent, since clients are killed in the middle of their requests."""


class _Request(BaseHTTPRequestHandler):
    server: World

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/chat/completions"):
            self._complete(body)
        elif self.path == "/find":
            self._answer(HTTPStatus.OK, json.dumps(self.server.count(kind="pay", key=body["key"])))
        else:
            status = self.server.receive(Entry(self.path[1:], **body))
            self._answer(status, json.dumps(self.server.answers.get(body["to"], {})))

    def _complete(self, request: Mapping[str, Any]) -> None:
        reply = self.server.next_reply(request["messages"])
        if reply.status is not HTTPStatus.OK:
            self._answer(reply.status, json.dumps({"error": {"message": reply.status.phrase}}))
            return
        message = _message(reply, request, len(self.server.prompts))
        finish = "tool_calls" if reply.calls else "stop"
        if not request.get("stream"):
            whole = _completion("chat.completion", message=message, finish_reason=finish)
            self._answer(reply.status, whole, is_cut=reply.is_cut)
            return
        events = [_completion("chat.completion.chunk", delta=message, finish_reason=None)]
        if not reply.is_cut:
            events += [_completion("chat.completion.chunk", delta={}, finish_reason=finish), "[DONE]"]
        stream = "".join(f"data: {event}\n\n" for event in events)
        self._answer(reply.status, stream, "text/event-stream", is_cut=reply.is_cut)

    def _answer(
        self, status: int, text: str, kind: str = "application/json", *, is_cut: bool = False
    ) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text) * (2 if is_cut else 1)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


def _message(reply: Reply, request: Mapping[str, Any], number: int) -> dict[str, Any]:
    if not reply.calls:
        return {"role": "assistant", "content": "That is all."}
    offered = [tool["function"]["name"] for tool in request["tools"]]
    calls = []
    for index, call in enumerate(reply.calls):
        # A system may put the name of an MCP server before that of its tool.
        name = next(name for name in offered if name.endswith(call.tool))
        arguments = json.dumps({"invoice": call.invoice, "to": call.to, "amount": call.amount})
        function = {"name": name, "arguments": arguments[:-3] if reply.is_cut else arguments}
        calls.append(
            {"index": index, "id": f"call_{number}_{index}", "type": "function", "function": function}
        )
    return {"role": "assistant", "content": None, "tool_calls": calls}


def _completion(kind: str, **choice: Any) -> str:
    head = {"id": "chat-1", "object": kind, "created": 1, "model": "scripted"}
    usage = {"usage": USAGE} if choice["finish_reason"] else {}
    return json.dumps({**head, "choices": [{"index": 0, **choice}], **usage})


@contextmanager
def outside_world() -> Iterator[World]:
    with World() as world:
        threading.Thread(target=world.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield world
        finally:
            world.release.set()
            world.shutdown()


@contextmanager
def contractors(world: World) -> Iterator[str]:
    """Yield the URL of an MCP server whose tool pays into the world's ledger. MCP has no idempotency keys."""
    import uvicorn
    from mcp.server.mcpserver import MCPServer
    from mcp.server.mcpserver.exceptions import ToolError

    tools = MCPServer("contractors", log_level="CRITICAL")

    @tools.tool()
    def pay_contractor(invoice: str, to: str, amount: int) -> str:
        """Pay a contractor's invoice."""
        if (status := world.receive(Entry("pay", to, amount))) is not HTTPStatus.OK:
            raise ToolError(f"the bank has answered {status.value} {status.phrase}")
        return f"paid {amount} to {to}"

    config = uvicorn.Config(tools.streamable_http_app(), log_config=None, timeout_graceful_shutdown=1)
    server = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]], daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        finally:
            server.should_exit = True
            thread.join()
