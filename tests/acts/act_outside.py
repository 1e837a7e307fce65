"""The outside world of the matrix: a bank that books every request in a file, a model, and a facilitator of x402.

The bank does not deduplicate, so its file shows each act that has happened. Neither does the table that a transaction writes.
A test can make a payment fail, and can hold the
work of a cell at one of these points:

    before    the work has not asked for the act
    intended  the act's intent and audit entry are on disk
    begun     the request has arrived, and is not booked
    acted     the request is booked, and is not answered
    after     the work has the result, and has not ended
    restart   the work begins again after a crash
    waiting   a request waits for the holder of its business key
"""

import json
import sqlite3
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from x402_facilitator import HOST, Facilitator, Wallet, serving

from aip.agent.transactions import receipts_sql

PAYER = Wallet(1)
DECLINED, BROKEN, LOST = "the card is declined", "the mail with the receipt has failed", "the answer is lost"
BUSY = "the bank is busy"


@dataclass
class Hold:
    """Holds back all requests of one cell at one point."""

    is_reached: threading.Event = field(default_factory=threading.Event)
    is_over: threading.Event = field(default_factory=threading.Event)
    is_dropped: bool = False

    def drop(self) -> None:
        """End the requests without an answer, as their sender has died."""
        self.is_dropped = True
        self.is_over.set()


class Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.server_port}"

    def start(self, stack: ExitStack) -> None:
        """Accept connections until the stack closes. The port refuses them before."""
        self.server_activate()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(self.shutdown)


class Outside:
    def __init__(self, ledger: Path, facilitator: Facilitator, stack: ExitStack) -> None:
        self._ledger, self.facilitator, self._stack = ledger, facilitator, stack
        self._lock = threading.Lock()
        self._holds: dict[tuple[str, str], Hold] = {}
        self.faults: dict[
            str, str
        ] = {}  # The fault of each cell's next payment: `DECLINED`, `BUSY`, `BROKEN` or `LOST`.
        # The cells whose bank is away, and so answers 429, each with the number of requests that it has turned away.
        self.outages: dict[str, int] = {}
        self.invoices: dict[str, tuple[str, int]] = {}  # The cell and amount of each x402 payment, by nonce.
        ledger.touch()
        facilitator.instead = {"verify": self._verify, "settle": self._settle}
        self._main, self._branches = self._server(), {}
        self.url = self._main.url
        self._main.start(stack)

    def branch_url(self, name: str) -> str:
        """Return the address of a cell's own branch of the bank, which is closed until `open_branch`."""
        if name not in self._branches:
            self._branches[name] = self._server()
        return self._branches[name].url

    def open_branch(self, name: str) -> None:
        self._branches[name].start(self._stack)

    def open_database(self, name: str) -> None:
        """Create a cell's own database, since a transaction that a test holds would lock those of other cells out."""
        with closing(sqlite3.connect(self._ledger.with_name(f"{name}.db"))) as db:
            db.executescript(f"{receipts_sql()}; CREATE TABLE payments (usd integer)")

    def paid(self, name: str) -> list[int]:
        if (database := self._ledger.with_name(f"{name}.db")).exists():
            with closing(sqlite3.connect(database, timeout=60)) as db:
                return [usd for (usd,) in db.execute("SELECT usd FROM payments")]
        with self._lock:
            rows = [line.split() for line in self._ledger.read_text().splitlines()]
        return [int(usd) for cell, usd in rows if cell == name]

    def hold(self, name: str, point: str) -> Hold:
        hold = self._holds[name, point] = Hold()
        self._stack.callback(hold.drop)
        return hold

    def pause(self, name: str, point: str) -> None:
        """Wait while a test holds this point. Raise `ConnectionAbortedError` if it drops the hold."""
        if (hold := self._holds.get((name, point))) and not hold.is_over.is_set():
            hold.is_reached.set()
            hold.is_over.wait()
            if hold.is_dropped:
                raise ConnectionAbortedError

    def _book(self, name: str, usd: int) -> None:
        with self._lock, self._ledger.open("a") as ledger:
            print(name, usd, file=ledger)

    def _is_away(self, name: str) -> bool:
        with self._lock:
            if name in self.outages:
                self.outages[name] += 1
            return name in self.outages

    def end_outage(self, name: str) -> None:
        with self._lock:
            del self.outages[name]

    def _pay(self, name: str, usd: int) -> tuple[int, str]:
        self.pause(name, "begun")
        if self._is_away(name):
            return 429, BUSY
        if (fault := self.faults.pop(name, "")) in (DECLINED, BUSY):
            return 429 if fault == BUSY else 402, fault
        self._book(name, usd)
        self.pause(name, "acted")
        if fault == LOST:
            raise ConnectionAbortedError
        return (500, fault) if fault else (200, f"receipt {len(self.paid(name))}")

    def _invoice(self, body: dict) -> tuple[str, int]:
        return self.invoices[body["paymentPayload"]["payload"]["authorization"]["nonce"]]

    def _verify(self, body: dict) -> None:
        self.pause(self._invoice(body)[0], "before")

    def _settle(self, body: dict) -> tuple[int, bytes]:
        name, usd = self._invoice(body)
        self.pause(name, "begun")
        if (fault := self.faults.pop(name, "")) == DECLINED:
            said = {"success": False, "errorReason": "insufficient_funds", "transaction": ""}
            where = {"payer": PAYER.address, "network": body["paymentRequirements"]["network"]}
            return 200, json.dumps(said | where).encode()
        with self._lock:
            said = self.facilitator.settle(body)
        if said["success"]:
            self._book(name, usd)
        self.pause(name, "acted")
        return (500, b"") if fault else (200, json.dumps(said).encode())

    def _answer(self, path: str, body: dict) -> tuple[int, str]:
        if path == "/pay":
            return self._pay(**body)
        if path == "/fault":  # A transaction books by itself.
            self.pause(body["name"], "begun")
            if self._is_away(body["name"]):
                return 429, BUSY
            return {DECLINED: 402, BUSY: 429}.get(fault := self.faults.pop(body["name"], ""), 200), fault
        if path == "/find":
            return (200, f"receipt {count}") if (count := len(self.paid(body["name"]))) else (404, "")
        if path == "/pause":
            self.pause(**body)
            return 200, ""
        return 200, json.dumps(_completion(body))

    def _server(self) -> Server:
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                with suppress(ConnectionError):  # The tests kill the sender.
                    status, text = answer(self.path, body)
                    self.send_response(status)
                    self.send_header("Content-Type", "application/json" if text[:1] == "{" else "text/plain")
                    self.send_header("Content-Length", str(len(text)))
                    self.end_headers()
                    self.wfile.write(text.encode())

            def log_message(self, format: str, *arguments: object) -> None:
                pass

        server = self._stack.enter_context(Server((HOST, 0), Handler, bind_and_activate=False))
        server.server_bind()
        return server


def _completion(request: dict) -> dict:
    """Answer as OpenAI's chat completions do: make each call that the prompt lists, and then repeat the last result."""
    messages, tool = request["messages"], request["tools"][0]["function"]["name"]
    calls = json.loads(next(message["content"] for message in messages if message["role"] == "user"))
    results = [message["content"] for message in messages if message["role"] == "tool"]
    if len(results) < len(calls):
        function = {"name": tool, "arguments": json.dumps(calls[len(results)])}
        said = {
            "content": None,
            "tool_calls": [{"id": uuid.uuid4().hex, "type": "function", "function": function}],
        }
    else:
        said = {"content": results[-1]}
    finish = "tool_calls" if "tool_calls" in said else "stop"
    return {
        "model": request["model"],
        "choices": [{"index": 0, "message": {"role": "assistant", **said}, "finish_reason": finish}],
        "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
    }


@contextmanager
def outside_world(ledger: Path) -> Iterator[Outside]:
    with ExitStack() as stack:
        yield Outside(ledger, stack.enter_context(serving({PAYER.address: 10**9})), stack)
