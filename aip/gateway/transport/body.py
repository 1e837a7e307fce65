"""Reads complete request bodies, with limits on size, time and nesting."""

from __future__ import annotations

import asyncio

from starlette.requests import Request

from ...errors import UsageError
from ...protocols.bodies import structure_of
from .problem import MediaType, TooDeep, TooLarge

BODY_S = 60.0  # The time limit for a body. A slower client is assumed to be tying up the connection.

_BRACKETS = bytes.maketrans(b"[]{}", b"()()")


async def read_bytes(request: Request, most: int, within_s: float = BODY_S) -> bytes:
    """Read the request body. Raises `TooLarge`, `MediaType`, `UsageError`, or `ClientDisconnect` if the body is cut off."""
    coding = request.headers.get("content-encoding", "identity")
    if coding.lower() != "identity":
        raise MediaType(f"the body is compressed: {coding[:50]}", hint="send the body uncompressed")
    length = request.headers.get("content-length", "")
    if length.isdecimal() and int(length) > most:
        # Refuse now, so that a client that waits for 100 Continue never sends the body.
        raise TooLarge(f"the body has {length} bytes; the limit is {most}")
    data = bytearray()
    try:
        async with asyncio.timeout(within_s):
            async for part in request.stream():
                data += part
                if len(data) > most:
                    raise TooLarge(f"the body has more than {most} bytes")
    except TimeoutError:
        raise UsageError(f"the request took longer than {within_s:g} s to arrive") from None
    return bytes(data)


def check_nesting(data: bytes, levels: int) -> None:
    """Raise `TooDeep` if JSON has more than `levels` nested lists and objects. Call this before a recursive parser.

    The text is not parsed: each pass removes the innermost level with one `replace`. Invalid JSON may pass the check.
    """
    if data.count(b"[") + data.count(b"{") <= levels:
        return
    brackets = structure_of(data).translate(_BRACKETS, b",")
    for _ in range(levels):
        inner = brackets
        brackets = inner.replace(b"()", b"")
        if len(brackets) == len(inner):
            break
    if brackets.count(b"(") > levels or b"()" in brackets:
        raise TooDeep(f"the body has more than {levels} levels of lists and objects", hint="flatten it")
