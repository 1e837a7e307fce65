"""An OpenAI-compatible endpoint on loopback that answers at once: nine calls of the tool `look`, then a text.

It prints its URL, and ends with its standard input. Uses only the standard library.
"""

from __future__ import annotations

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

STEPS = 10


class Endpoint(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1  # Head and body leave in one packet.

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        step = 1 + sum(message["role"] == "tool" for message in request["messages"])
        body = json.dumps(completion(step)).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Keep no access log."""


def completion(step: int) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": f"done after {step} steps"}
    if step < STEPS:
        function = {"name": "look", "arguments": json.dumps({"n": step})}
        calls = [{"id": f"call-{step}", "type": "function", "function": function}]
        message |= {"content": None, "tool_calls": calls}
    return {
        "id": f"chat-{step}",
        "object": "chat.completion",
        "created": 1,
        "model": "quick",
        "choices": [
            {"index": 0, "message": message, "finish_reason": "tool_calls" if step < STEPS else "stop"}
        ],
        "usage": {"prompt_tokens": 12, "completion_tokens": 5, "total_tokens": 17},
    }


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 0), Endpoint)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"http://127.0.0.1:{server.server_address[1]}/v1", flush=True)
    sys.stdin.read()
