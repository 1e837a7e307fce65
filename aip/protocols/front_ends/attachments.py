"""Handles pictures and files in OpenAI API and AG-UI messages. Each is stored, and becomes a link in its message's text.

Clients resend all earlier attachments. So a bad attachment fails the request only while its message is new; later it is
replaced by a placeholder. A file link typed by a user is turned into plain text. Otherwise the users of a front end, who share
one API key, could read each other's files by typing a file's hash.

Front ends show only the text of an answer, so a note at its end lists the file content that did not reach the model. Clients
send that note back, and it is stripped, because a conversation is looked up by the original text of its turns.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from ...errors import InvalidPayload, UsageError
from ...file import FILES_MAX, SCHEME, File, from_base64, with_links
from .host import Host, Json, Part, text_in

ATTACHED_MAX = 200  # The maximum number of attachments processed per request, newest first.
NOTE = "[Left out of the attachments: "

_NOTE = re.compile(rf"(?:\n\n)?{re.escape(NOTE)}[^\[\]\n]*\]")
# Replaces markup characters in the note on omitted content: it may quote a file, and front ends render Markdown and HTML.
_NO_MARKUP = str.maketrans("[]<>", "()‹›")


def note_of(end: Json) -> str:
    """Return a note on the file content that the model did not get, given a turn's `end` event. It is "" for non-text answers."""
    if not end.get("left_out") or not isinstance(end["answer"], str):
        return ""
    return f"{NOTE}{' '.join(' '.join(end['left_out']).translate(_NO_MARKUP).split())}]"


def without_note(text: str) -> str:
    return _NOTE.sub("", text)


async def texts_with_files(host: Host, contents: Sequence[Any], is_last_new: bool) -> list[str]:
    """Return the text of each user message, with links to its uploaded files. Raise `UsageError` for a bad new attachment."""
    texts, left = list[str](), ATTACHED_MAX
    for content in reversed(contents):
        parts = [item for item in content if item.type != "text"] if isinstance(content, list) else []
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
    match fields := part.model_dump():
        case {"file": {"file_data": str(data)}}:  # OpenAI's format.
            named = fields["file"]
        case {"image_url": {"url": str(data)} | str(data)}:
            pass
        case {"type": "image" | "document", "source": {"value": str(data)}}:  # AG-UI's format.
            named = fields["metadata"] if isinstance(fields.get("metadata"), dict) else {}
        # AG-UI before 1.0.
        case {"type": "binary", "data": str(data)} | {"type": "binary", "url": str(data)}:
            named = fields
        case _:
            raise InvalidPayload(
                f"content of the type {part.type[:50]!r} is not supported, or lacks its data",
                hint="send text, or the content of a picture or a document",
            )
    name = named.get("filename") or named.get("name") or part.type.removesuffix("_url")
    return from_base64(str(name), data)
