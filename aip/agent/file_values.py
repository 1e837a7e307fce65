"""Finds the files within a value, and loads those that are only links."""

from typing import Any

import msgspec

from ..errors import InvalidPayload
from ..file import File, is_link, load
from ..runtime import codec, marks
from .turn import Turn


def linked(value: Any) -> tuple[bytes, list[File]]:
    """Encode a value with each file replaced by its link. Return the encoded bytes and the files."""
    files = []

    def plain(item: Any) -> Any:
        if not isinstance(item, File):
            return codec.plain(item)
        files.append(item)
        return item.link

    try:
        return msgspec.msgpack.encode(marks.marked(value, plain), enc_hook=plain), files
    except TypeError as error:
        raise InvalidPayload(f"a value that may contain files cannot be serialised: {error}") from None


def files_in(value: Any) -> list[File]:
    return linked(value)[1]


async def load_files(turn: Turn, value: Any) -> None:
    """Load the content of the files in `value` that are so far just links.

    Files count as untrusted input. So any file in `value`, linked or inline, marks the turn as having read untrusted input.
    """
    for file in files_in(value):
        if is_link(file):
            load(file, *(await turn.read_file(file.link, True))[:2])
        else:
            await turn.reads_untrusted()
