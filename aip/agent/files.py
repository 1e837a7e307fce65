"""Handles the files in a capability's arguments and result. Both cells and sandboxes use this module."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ..errors import AIPError, InvalidPayload
from ..file import LEFT_OUT, File, from_base64, is_link, load, opened, with_links
from ..runtime import codec
from .context import Context, Turn
from .folders import workspace_of

BARE_BYTES_MIN = (
    # Unnamed byte strings below this size are not files but keys or digests, which approvers can compare directly.
    256
)
LINE_CHARS_MAX = 480  # `ctx.progress` truncates its text after 500 characters.


def _linked(value: Any) -> tuple[bytes, list[File]]:
    """Encode a value with each file replaced by its link. Return the encoded bytes and the files."""
    files = []

    def plain(item: Any) -> Any:
        if not isinstance(item, File):
            return codec.plain(item)
        files.append(item)
        return item.link

    try:
        return msgspec.msgpack.encode(value, enc_hook=plain), files
    except TypeError as error:
        raise InvalidPayload(f"cannot be sent beside a file: {error}") from None


def files_in(value: Any) -> list[File]:
    return _linked(value)[1]


def bytes_as_links(arguments: Any) -> tuple[Any, list[File]]:
    """Replace each file that was sent as bytes with a link. Return the new arguments and the files.

    This is used for recipients whose parameter types are unknown here. All other values stay visible, including extra fields
    next to a file's bytes.
    """
    files: list[File] = []

    def link(file: File) -> str:
        files.append(file)
        return file.link

    def shown(value: Any, name: str) -> Any:
        match value:
            case {"type": "blob" | "image" as kind, "data": str() | bytes() as data}:
                name = str(value.get("name") or value.get("uri") or kind)
                with suppress(InvalidPayload):  # Invalid data is not treated as a file.
                    file = from_base64(name, data) if isinstance(data, str) else File(name, data)
                    if value == file.model_dump():
                        return link(file)
                    return {
                        key: link(file) if key == "data" else shown(item, str(key))
                        for key, item in value.items()
                    }
            case bytes() if len(value) >= BARE_BYTES_MIN:
                return link(File(name, value))
            case list():
                return [shown(item, name) for item in value]
        return (
            {key: shown(item, str(key)) for key, item in value.items()} if isinstance(value, dict) else value
        )

    return shown(arguments, "file"), files


async def load_files(turn: Turn, value: Any) -> None:
    """Load the content of the files in `value` that arrived as links. All files count as untrusted input."""
    for file in files_in(value):
        if is_link(file):
            load(file, *(await turn.read_file(file.link, True))[:2])
        else:
            await turn.reads_untrusted()


async def answer_with_files(turn: Turn, answer: Any, is_effect: bool = False) -> Any:
    """Replace the answer's files with links if the caller is an agent, so that no record holds their bytes.

    Other callers get the files themselves.
    """
    encoded, files = _linked(answer)
    try:
        if not await turn.is_called_by_agent():
            await load_files(turn, list(filter(is_link, files)))
            return answer
        for file in files:
            if not is_link(file):
                await turn.store_file(file.name, file.data, False)
    except AIPError:
        if not is_effect:
            raise
        return answer  # The effect has already happened, so its record keeps the bytes instead.
    return codec.decode(encoded)


async def attached(turn: Turn, prompt: str, files: Sequence[File], agent: Any) -> str:
    """Store a prompt's files, and append their links to it.

    An unreadable file raises `Unreadable`, unless the agent has a workspace.
    """
    for file in opened(files):
        has_workspace = workspace_of(
            type(agent), agent.config.model_dump(include={"workspace"}, exclude_unset=True)
        )
        await turn.store_file(file.name, file.data, not has_workspace)
    return with_links(prompt, (file.link for file in files))


def report_left_out(ctx: Context, gaps: Iterable[str]) -> None:
    """Report, as progress lines, which content was not passed to the model. The broker stores these lines with the message."""
    for gap in gaps:
        ctx.log.warning("left out: %s", gap)
        for line in textwrap.wrap(gap, LINE_CHARS_MAX, subsequent_indent="… "):
            ctx.progress(None, LEFT_OUT + line)
