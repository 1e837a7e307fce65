"""An endpoint of chat completions on loopback that answers at once, streamed or not.

It prints its port, and ends with its standard input. Uses only the standard library.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from typing import Any

WORDS = [*(f"w{number} " for number in range(19)), "finis"]
USAGE = {"prompt_tokens": 1_000, "completion_tokens": 20, "total_tokens": 1_020}


def document(kind: str, *choices: dict[str, Any], **more: Any) -> bytes:
    head = {"id": "chatcmpl-1", "object": kind, "created": 1, "model": "gpt-4o-mini"}
    return json.dumps({**head, "choices": [{"index": 0, **one} for one in choices], **more}).encode()


CHUNK = "chat.completion.chunk"
EVENTS = [
    *(document(CHUNK, {"delta": {"content": word}, "finish_reason": None}) for word in WORDS),
    document(CHUNK, {"delta": {}, "finish_reason": "stop"}),
    document(CHUNK, usage=USAGE),
    b"[DONE]",
]
STREAMED = [
    b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n",
    *(b"%x\r\ndata: %s\n\n\r\n" % (len(event) + 8, event) for event in EVENTS),
    b"0\r\n\r\n",
]
MESSAGE = {"role": "assistant", "content": "".join(WORDS)}
BODY = document("chat.completion", {"message": MESSAGE, "finish_reason": "stop"}, usage=USAGE)
WHOLE = [
    b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(BODY), BODY)
]


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    ends = asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError
    with contextlib.suppress(*ends), contextlib.closing(writer):
        while (head := (await reader.readuntil(b"\r\n\r\n")).lower()).startswith(b"post"):
            body = await reader.readexactly(int(head.partition(b"content-length:")[2].partition(b"\r\n")[0]))
            for part in STREAMED if json.loads(body).get("stream") else WHOLE:
                writer.write(part)


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
