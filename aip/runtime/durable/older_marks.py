"""Rebuilds a call's arguments as older releases sent them: without duplicate files, and without notices of omitted content.

A step is matched to its record by the digest of its arguments, so work that an older release recorded needs this form.
"""

from __future__ import annotations

import re

from ...file import links_in
from .. import codec

GAP = "[Earlier turns of this conversation are not shown.]\n\n"
GONE_PICTURE = "\n[not shown to you: picture {}. Only the turn whose tool returned it could see it]"
_GONE_PICTURES = re.compile(re.escape(GONE_PICTURE).replace(re.escape("{}"), r"\w+"))


def without_gone_pictures(payload: bytes) -> bytes:
    """Return a model request without the notes on the pictures of earlier turns."""
    if GONE_PICTURE.partition("{}")[2].encode() not in payload:
        return payload
    request = codec.decode(payload)
    for message in request.get("messages", ()):
        match message:
            case {"content": str(text)}:
                message["content"] = _GONE_PICTURES.sub("", text)
    return codec.encode(request)


def without_read_more(payload: bytes) -> bytes:
    """Return a model request without the tool `read_more`, which older releases added last, and only once a text was cut."""
    if b"read_more" not in payload:
        return payload
    match codec.decode(payload):
        case {"tools": [*tools, {"function": {"name": "read_more"}}]} as request:
            return codec.encode({**request, "tools": tools})
    return payload


def unmarked(capability: str, payload: bytes) -> bytes:
    """Return the arguments in `payload` as older AIP releases sent them, or b"" if there is nothing to convert."""
    if capability != "attach" and GAP.encode() not in payload:
        return b""
    match codec.decode(payload):
        case {"links": str(links)} as arguments if files := links_in(links):
            by_content = {file.sha256: file.link for file in files}
            return codec.encode({**arguments, "links": " ".join(by_content.values())})
        case {"messages": list(messages)} as arguments:
            for message in messages:
                match message:
                    case {"content": str(text)}:
                        message["content"] = text.removeprefix(GAP)
                    case {"content": [{"text": text}, *parts]} if text == GAP:
                        message["content"] = parts
            return codec.encode(arguments)
    return b""
