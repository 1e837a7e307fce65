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
    # A `bytes` argument of at least this size is shown to approvers as a file. Shorter ones, such as keys and digests, are
    # shown as they are.
    256
)
# The length of a progress line, with a margin: `ctx.progress` truncates at 500 characters.
LINE_CHARS_MAX = 480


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
        raise InvalidPayload(f"a value that may contain files cannot be serialised: {error}") from None


def files_in(value: Any) -> list[File]:
    return _linked(value)[1]


def bytes_as_links(arguments: Any) -> tuple[Any, list[File]]:
    """Replace each file whose bytes are inline in `arguments` with a link. Return the new arguments and the replaced files.

    An approver is shown the result if the receiver's parameter types are unknown. All other values are kept, including any
    extra fields of the dict that held a file's bytes.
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
    """Load the content of each file in `value` that is only a link. Any file marks the turn as having read untrusted input."""
    for file in files_in(value):
        if is_link(file):
            load(file, *(await turn.read_file(file.link, True))[:2])
        else:
            await turn.reads_untrusted()


async def answer_with_files(turn: Turn, answer: Any, is_effect: bool = False) -> Any:
    """If the caller is an agent, store the files in `answer` and replace them with links, to keep their bytes out of journals.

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
        return answer  # Storing the files failed, but the effect has happened. Keep the bytes in its result.
    return codec.decode(encoded)


async def attached(turn: Turn, prompt: str, files: Sequence[File], agent: Any) -> str:
    """Store `files`, and return `prompt` with their links appended.

    A file whose content cannot be extracted for a model raises `Unreadable`, unless `agent` has a workspace to open it in.
    """
    for file in opened(files):
        has_workspace = workspace_of(
            type(agent), agent.config.model_dump(include={"workspace"}, exclude_unset=True)
        )
        await turn.store_file(file.name, file.data, not has_workspace)
    return with_links(prompt, (file.link for file in files))


def report_left_out(ctx: Context, gaps: Iterable[str]) -> None:
    """Report each notice in `gaps`, about content that did not reach the model, as progress lines that the broker stores."""
    for gap in gaps:
        ctx.log.warning("left out: %s", gap)
        for line in textwrap.wrap(gap, LINE_CHARS_MAX, subsequent_indent="… "):
            ctx.progress(None, LEFT_OUT + line)
