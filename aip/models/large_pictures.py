"""Scales the pictures that a request has in itself, such as a tool's screenshots, where vendors would refuse them.

Smaller ones stay as they are: a model may answer with their coordinates.
"""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..documents import mime_of
from ..documents.view import view_of
from .chat import Request

URL_CHARS_MAX = 5_000_000  # Anthropic and Bedrock take 5 MB of base64,
SIDE_PIXELS_MAX = 8_000  # and so many pixels.
PAGES_MAX = 8  # Of a tall picture.
_PNG = "data:image/png;base64,"


def data_url(data: bytes) -> str:
    return f"data:{mime_of(data)};base64,{base64.b64encode(data).decode()}"


def _is_large(part: Any) -> bool:
    match part:
        case {"type": "image_url", "image_url": {"url": str(url)}} if url.startswith("data:image/"):
            with suppress(ValueError):  # A screenshot of a whole page is tall, and has few bytes.
                sides = (
                    base64.b64decode(url[len(_PNG) : len(_PNG) + 32])[16:] if url.startswith(_PNG) else b""
                )
                return (
                    len(url) > URL_CHARS_MAX
                    or max(map(int.from_bytes, (sides[:4], sides[4:]))) > SIDE_PIXELS_MAX
                )
    return False


def has_large_pictures(request: Request) -> bool:
    return any(
        isinstance(parts := one.get("content"), list) and any(map(_is_large, parts))
        for one in request.messages
    )


async def with_scaled_pictures(request: Request) -> Request:
    def scaled(message: Any) -> Any:
        if not isinstance(message.get("content"), list):
            return message
        return {
            **message,
            "content": [
                new for one in message["content"] for new in (_scaled(one) if _is_large(one) else [one])
            ],
        }

    return replace(request, messages=await asyncio.to_thread(lambda: tuple(map(scaled, request.messages))))


def _scaled(part: dict[str, Any]) -> list[dict[str, Any]]:
    try:
        data = base64.b64decode(part["image_url"]["url"].partition(",")[2])
    except ValueError:
        data = b""
    first = view_of(data, "the picture", 1)
    views = [first, *(view_of(data, "the picture", page) for page in first.scans[1:PAGES_MAX])]
    parts = [
        {**part, "image_url": {**part["image_url"], "url": data_url(one.picture)}}
        for one in views
        if one.picture
    ]
    if len(parts) < len(first.scans) or not parts:
        why = first.problem or f"only its first {len(parts)} of {len(first.scans)} parts are shown"
        parts.append({"type": "text", "text": f"[A picture is too large: {why}. Tell the user.]"})
    return parts
