"""`fleet_endpoint.py [HOST]`: the model of a fleet, in chat completions. It prints its URL, and ends with its stdin.

An answer takes 2 s and has 200 words; the first three of a conversation call the tool `look`. `GET /v1/seen` returns its counts.
`GET /v1/reset/N` clears them, and allows N tokens a minute from then on, in a bucket of that size; 0 allows all.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import resource
import sys
import time
from collections import Counter
from contextlib import closing, suppress
from typing import Any

STEPS, WORDS, TAKES_S = 4, 200, 2.0
_TEXT = "The parcel with the lamp is late, and the customer asks for a refund of the invoice. " * 100
INSTRUCTIONS, QUESTION, RECORD = _TEXT[:7_000], _TEXT[:600], _TEXT[:1_000]
AGENT = f'''
import aip


class Clerk(aip.LLMAgent):
    model = "writer"
    instructions = {INSTRUCTIONS!r}

    @aip.capability
    async def look(self, n: int) -> str:
        """Look a record up."""
        return f"{{n}} {RECORD}"
'''


def plan(url: str, agents: int, capability: str = "ask", **model: Any) -> str:
    """A plan with an item for each of so many `AGENT`s, whose module is `clerk`."""
    task = {
        "for_each": "${{ inputs.items }}",
        "agent": "clerk",
        "capability": capability,
        "allow_failures": "100%",
    }
    return json.dumps(
        {
            "apiVersion": "aip/v3",
            "kind": "Plan",
            "metadata": {"name": "fleet"},
            "inputs": {"items": {"type": "array"}},
            "limits": {"budget": {"usd": 100_000}},
            "models": {
                "writer": {"base_url": url, "model": "m", "prices": {"input": 3, "output": 15}, **model}
            },
            "agents": {"clerk": {"use": "clerk:Clerk", "replicas": agents}},
            "tasks": {"work": {**task, "with": {"prompt": "Case ${{ item }}: " + QUESTION}}},
        }
    )


def _whole(document: Any, status: str = "200 OK") -> bytes:
    body = json.dumps(document)
    return f"HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


def _completion(kind: str, choice: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {
        "id": "c",
        "object": kind,
        "created": 1,
        "model": "m",
        "choices": [{"index": 0, **choice}],
        **more,
    }


def _event(data: str) -> bytes:
    return f"{len(data) + 8:x}\r\ndata: {data}\n\n\r\n".encode()


_WORD = _event(
    json.dumps(_completion("chat.completion.chunk", {"delta": {"content": "lamp "}, "finish_reason": None}))
)


class Model:
    def __init__(self) -> None:
        self._reset(0)

    def _reset(self, per_minute: int) -> None:
        self._seen: Counter[str] = Counter()
        self._per_minute, self._full_at, self._first_at = per_minute, 0.0, 0.0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError), closing(writer):
            while head := await reader.readuntil(b"\r\n\r\n"):
                if size := re.search(rb"(?i)content-length: *(\d+)", head):
                    await self._answer(await reader.readexactly(int(size[1])), writer)
                    continue
                if reset := re.search(rb"/reset/(\d+)", head):
                    self._reset(int(reset[1]))
                writer.write(_whole(self._seen))

    def _wait_s(self, tokens: int) -> float:
        now = time.monotonic()
        self._first_at = self._first_at or now
        if self._per_minute:
            full_at = max(self._full_at, now) + 60 * tokens / self._per_minute
            if full_at > now + 60:
                return full_at - now - 60
            self._full_at = full_at
            self._seen["allowed"] = int(self._per_minute * (1 + (now - self._first_at) / 60))
        return 0.0

    async def _answer(self, body: bytes, writer: asyncio.StreamWriter) -> None:
        prompt, step = len(body) // 4, body.count(b'"tool_call_id"') + 1
        if wait_s := self._wait_s(prompt + WORDS):
            self._seen["refused"] += 1
            error = {"message": "Rate limit reached.", "type": "tokens", "code": "rate_limit_exceeded"}
            writer.write(
                _whole({"error": error}, f"429 Too Many Requests\r\nretry-after: {math.ceil(wait_s)}")
            )
            return
        self._seen.update({"steps": 1, "tokens": prompt + WORDS, writer.get_extra_info("peername")[0]: 1})
        usage = {"prompt_tokens": prompt, "completion_tokens": WORDS, "total_tokens": prompt + WORDS}
        function = {"name": "look", "arguments": json.dumps({"n": step})}
        call = {"index": 0, "id": f"call_{step}", "type": "function", "function": function}
        calls, finish = ({"tool_calls": [call]}, "tool_calls") if step < STEPS else ({}, "stop")
        if b'"stream":true' not in body:
            await asyncio.sleep(TAKES_S)
            message = {"role": "assistant", "content": "lamp " * WORDS, **calls}
            writer.write(
                _whole(
                    _completion("chat.completion", {"message": message, "finish_reason": finish}, usage=usage)
                )
            )
            return
        writer.write(
            b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
        )
        began, sent = time.monotonic(), 0
        while sent < WORDS and not writer.is_closing():
            await asyncio.sleep(TAKES_S / WORDS)
            before, sent = sent, min(WORDS, int((time.monotonic() - began) / TAKES_S * WORDS))
            writer.write(_WORD * (sent - before))
        last = _completion("chat.completion.chunk", {"delta": calls, "finish_reason": finish}, usage=usage)
        writer.write(_event(json.dumps(last)) + _event("[DONE]") + b"0\r\n\r\n")


async def main(host: str = "127.0.0.1") -> None:
    with suppress(ValueError):  # macOS has a lower limit than it shows.
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    server = await asyncio.start_server(Model().serve, host, 0, backlog=4_096)
    print(f"http://{host}:{server.sockets[0].getsockname()[1]}/v1", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
