"""Streams of a model share a connection, since each new one costs a handshake before its first token."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import Any

import pytest
from model_kit import model

from aip.models import endpoint
from aip.testing import platform

PART = {"choices": [{"index": 0, "delta": {"content": "Hi"}, "finish_reason": "stop"}]}
EVENTS = f"data: {json.dumps(PART)}\n\ndata: [DONE]\n\n".encode()
HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(("end", "end_s_max", "count"), [(b"0\r\n\r\n", 60.0, 1), (b"", 0.01, 2)])
async def test_a_connection_is_kept_if_the_body_of_its_stream_ends(
    end: bytes, end_s_max: float, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "END_S_MAX", end_s_max)
    connections = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        with suppress(asyncio.IncompleteReadError, ConnectionError), closing(writer):
            while head := (await reader.readuntil(b"\r\n\r\n")).lower():
                await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
                writer.write(b"%s%x\r\n%s\r\n%s" % (HEAD, len(EVENTS), EVENTS, end))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        at: Any = SimpleNamespace(url=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1")
        async with platform(model(at, api_key="")) as p:
            for _ in range(2):
                asked = [{"role": "user", "content": "Hello"}]
                parts = [one async for one in p.stream("models.writer/any", "chat_stream", messages=asked)]
                assert parts[-1]["text"] == "Hi"
    assert len(connections) == count
