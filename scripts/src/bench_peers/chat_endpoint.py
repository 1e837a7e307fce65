"""An OpenAI-compatible endpoint on loopback that streams numbered words, of which the first comes at once.

The prompt begins with `WORDS PAUSE_S TOGETHER`: the other words follow with this pause, and only when so many streams are
open together. It prints its port, and ends with its standard input. Uses only the standard library.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from typing import Any

HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
BARRIERS: dict[int, asyncio.Barrier] = {}


def chunk(data: str) -> bytes:
    event = f"data: {data}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(event), event)


def part(delta: dict[str, str], finish: str | None = None, **more: Any) -> bytes:
    choices = [{"index": 0, "delta": delta, "finish_reason": finish}]
    head = {"id": "chat-1", "object": "chat.completion.chunk", "created": 1, "model": "quick"}
    return chunk(json.dumps({**head, "choices": choices, **more}))


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    ends = asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError
    with contextlib.suppress(*ends), contextlib.closing(writer):
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            body = await reader.readexactly(int(head.partition(b"content-length:")[2].partition(b"\r\n")[0]))
            words, pause_s, together, *_ = json.loads(body)["messages"][-1]["content"].split()
            writer.write(HEAD + part({"role": "assistant", "content": "w0 "}))
            await BARRIERS.setdefault(int(together), asyncio.Barrier(int(together))).wait()
            for number in range(1, int(words)):
                await asyncio.sleep(float(pause_s))
                writer.write(part({"content": f"w{number} "}))
            usage = {"prompt_tokens": 12, "completion_tokens": int(words), "total_tokens": 12 + int(words)}
            writer.write(part({}, "stop", usage=usage) + chunk("[DONE]") + b"0\r\n\r\n")


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", 0, backlog=4_096)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
