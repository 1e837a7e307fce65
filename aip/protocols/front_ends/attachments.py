"""Pictures and files in the messages of OpenAI's API and AG-UI. Each is stored, and becomes a link in its message's text.

Clients send all earlier attachments again. So a bad one fails only the message that is new, and is a note afterwards. A link that
a user has typed is made plain text: the users of a front end share its key, and must not reach each other's files by digest.

Front ends show only the text of an answer, so a note at its end says what the model has not got of the files. Clients send that
note back, and it is removed: it is no part of the turn, by whose text a conversation is found.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from ...errors import InvalidPayload, UsageError
from ...file import FILES_MAX, SCHEME, File, from_base64, with_links
from .host import Host, Json, Part, text_in

ATTACHED_MAX = 200  # Of one request: the newest.
NOTE = "[Left out of the attachments: "

_NOTE = re.compile(rf"(?:\n\n)?{re.escape(NOTE)}[^\[\]\n]*\]")
_NO_MARKUP = str.maketrans(
    "[]<>", "()‹›"
)  # A sentence may quote a file, and front ends draw Markdown and HTML.


def note_of(end: Json) -> str:
    """The note for the event `end` of a turn, or "". An answer that is a value gets none: a program parses its text."""
    if not end.get("left_out") or not isinstance(end["answer"], str):
        return ""
    return f"{NOTE}{' '.join(' '.join(end['left_out']).translate(_NO_MARKUP).split())}]"


def without_note(text: str) -> str:
    return _NOTE.sub("", text)


async def texts_with_files(host: Host, contents: Sequence[Any], is_last_new: bool) -> list[str]:
    """The text of each of a user's messages. Raises `UsageError`."""
    texts, left = list[str](), ATTACHED_MAX
    for content in reversed(contents):
        parts = [one for one in content if one.type != "text"] if isinstance(content, list) else []
        links = []
        for number, part in enumerate(parts):
            try:
                if number >= FILES_MAX or (left := left - 1) < 0:
                    raise InvalidPayload(f"too many files: the limit is {FILES_MAX} in a message")
                links.append(await host.upload(await asyncio.to_thread(_file_in, part)))
            except InvalidPayload as error:
                if is_last_new and not texts:
                    raise UsageError(error.message, hint=error.hint, param="messages") from None
                links.append("(An attachment that cannot be shown.)")
        typed = "" if isinstance(content, dict) else text_in(content)
        texts.append(with_links(typed.replace(SCHEME, "file:"), links))
    return texts[::-1]


def _file_in(part: Part) -> File:
    named: Any = {}
    match given := part.model_dump():
        case {"file": {"file_data": str(data)}}:  # OpenAI's.
            named = given["file"]
        case {"image_url": {"url": str(data)} | str(data)}:
            pass
        case {"type": "image" | "document", "source": {"value": str(data)}}:  # AG-UI's.
            named = given["metadata"] if isinstance(given.get("metadata"), dict) else {}
        case {"type": "binary", "data": str(data)} | {"type": "binary", "url": str(data)}:  # Before its 1.0.
            named = given
        case _:
            raise InvalidPayload(
                f"content of the type {part.type[:50]!r} is not supported in this form",
                hint="send text, or the content of a picture or a document",
            )
    name = named.get("filename") or named.get("name") or part.type.removesuffix("_url")
    return from_base64(str(name), data)
