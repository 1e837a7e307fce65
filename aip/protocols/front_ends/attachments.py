"""Uploads the pictures and files attached to the messages of front ends. Each becomes a link in its message's text.

Clients resend all earlier attachments with every request. So an invalid attachment fails the request only if it is in the
newest message. In older messages it is replaced by a placeholder.

If a user types a file link, the link is turned into plain text. The users of a front end share one API key. With working links,
they could read each other's files by typing a file's hash.

Some file content may not reach the model. A note at the end of the answer lists that content, since front ends show only an
answer's text. Clients send the note back in their history. It is stripped there, because a conversation is looked up by the
original text of its turns.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from ...errors import InvalidPayload, UsageError
from ...file import FILES_MAX, SCHEME, File, from_base64, in_utf8, sent_as, with_links
from .host import Host, Json, Part, text_in

ATTACHED_MAX = 200  # The maximum number of attachments processed per request, newest first.
NOTE = "[Left out of the attachments: "

_NOTE = re.compile(rf"(?:\n\n)?{re.escape(NOTE)}[^\[\]\n]*\]")
# Replaces markup characters in the note that lists omitted file content. The note may quote a file, and front ends would render
# any Markdown or HTML in it.
_NO_MARKUP = str.maketrans("[]<>", "()‹›")


def note_of(end: Json) -> str:
    """Return a note that lists the file content omitted from the model's input. `end` is the turn's last event.

    Return "" if nothing was omitted, or if the turn's answer is not text.
    """
    if not end.get("left_out") or not isinstance(end["answer"], str):
        return ""
    return f"{NOTE}{' '.join(' '.join(end['left_out']).translate(_NO_MARKUP).split())}]"


def without_note(text: str) -> str:
    return _NOTE.sub("", text)


async def texts_with_files(host: Host, contents: Sequence[Any], is_last_new: bool) -> list[str]:
    """Upload the attachments of the user messages in `contents`. Return each message's text, with links to its files.

    `is_last_new` means that the last message is sent for the first time. An invalid attachment in it then raises `UsageError`.
    Any other invalid attachment becomes a placeholder.
    """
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
        # AG-UI before 1.0, and the AI SDK.
        case {"type": "binary", "data": str(data)} | {"type": "binary" | "file", "url": str(data)}:
            named = fields
        case _:
            raise InvalidPayload(
                f"content of the type {part.type[:50]!r} is not supported, or lacks its data",
                hint="send text, or the content of a picture or a document",
            )
    name = named.get("filename") or named.get("name") or part.type.removesuffix("_url")
    source = fields["source"] if isinstance(fields.get("source"), dict) else fields
    media_type = source.get("mimeType") or source.get("mediaType")
    return in_utf8(sent_as(from_base64(str(name), data), str(media_type)))
