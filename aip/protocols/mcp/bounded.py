"""Limits the size of HTTP responses from tool servers and their authorization servers."""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx2

from .lines import MESSAGE_BYTES_MAX


class _Bounded(httpx2.AsyncByteStream):
    def __init__(self, inner: httpx2.AsyncByteStream) -> None:
        self._inner = inner

    async def __aiter__(self) -> AsyncIterator[bytes]:
        size = 0
        async for chunk in self._inner:
            size += len(chunk)
            if size > MESSAGE_BYTES_MAX:
                raise httpx2.StreamError(f"the answer has more than {MESSAGE_BYTES_MAX} bytes")
            yield chunk

    async def aclose(self) -> None:
        await self._inner.aclose()


async def bound_response(response: httpx2.Response) -> None:
    """Limit a response's size before its body is read, and refuse compressed bodies. Event streams have no limit."""
    if response.headers.get("content-encoding", "identity") != "identity":
        await response.aclose()
        raise httpx2.DecodingError(
            "the answer is compressed, and only uncompressed answers are accepted", request=response.request
        )
    events = response.headers.get("content-type", "").lower().startswith("text/event-stream")
    if not events and isinstance(response.stream, httpx2.AsyncByteStream):
        response.stream = _Bounded(response.stream)
