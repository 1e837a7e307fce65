"""Scales down pictures embedded in a request, such as a tool's screenshots, if vendors would refuse their size.

Smaller pictures are not changed, because a model may answer with coordinates in them.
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

URL_CHARS_MAX = 5_000_000  # Anthropic and Bedrock accept 5 MB of base64 per picture.
SIDE_PIXELS_MAX = 8_000  # Anthropic and Bedrock accept this many pixels per side.
PAGES_MAX = 8  # A tall picture is cut into slices, and the model is shown at most this many.
_PNG = "data:image/png;base64,"


def data_url(data: bytes) -> str:
    return f"data:{mime_of(data)};base64,{base64.b64encode(data).decode()}"


def _is_large(part: Any) -> bool:
    match part:
        case {"type": "image_url", "image_url": {"url": str(url)}} if url.startswith("data:image/"):
            # Check the dimensions too: a full-page screenshot is tall, but has few bytes.
            with suppress(ValueError):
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
        isinstance(parts := message.get("content"), list) and any(map(_is_large, parts))
        for message in request.messages
    )


async def with_scaled_pictures(request: Request) -> Request:
    def scaled(message: Any) -> Any:
        if not isinstance(message.get("content"), list):
            return message
        return {
            **message,
            "content": [
                new for part in message["content"] for new in (_scaled(part) if _is_large(part) else [part])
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
        {**part, "image_url": {**part["image_url"], "url": data_url(view.picture)}}
        for view in views
        if view.picture
    ]
    if len(parts) < len(first.scans) or not parts:
        why = first.problem or f"only its first {len(parts)} of {len(first.scans)} parts are shown"
        parts.append({"type": "text", "text": f"[A picture is too large: {why}. Tell the user.]"})
    return parts
