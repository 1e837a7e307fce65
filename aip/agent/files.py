"""Handles the files in a capability's arguments and result. Both cells and sandboxes use this module."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from ..errors import AIPError, InvalidPayload
from ..file import LEFT_OUT, File, from_base64, in_utf8, is_link, opened, with_links
from ..runtime import codec
from .context import Context, Turn
from .file_values import linked, load_files
from .folders import workspace_of

BARE_BYTES_MIN = (
    # A `bytes` argument of at least this size is shown to approvers as a file. Shorter ones, such as keys and digests, are
    # shown as they are.
    256
)
# The maximum length of one line of progress text. It leaves a margin below the 500 characters at which `ctx.progress`
# truncates.
LINE_CHARS_MAX = 480


def bytes_as_links(arguments: Any) -> tuple[Any, list[File]]:
    """Replace each inline file in `arguments` with a link. Return the new arguments and the replaced files.

    An approver is shown the new arguments if the types of the called capability's parameters are unknown. Nothing else in the
    arguments changes. For example, a dict may hold a file's bytes next to other fields, and those fields are kept.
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


async def answer_with_files(turn: Turn, answer: Any, is_effect: bool = False) -> Any:
    """If the caller is an agent, store the files in `answer` and replace them with links, to keep their bytes out of journals.

    Other callers get the files themselves.
    """
    encoded, files = linked(answer)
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
    return codec.decode_exact(encoded)


async def attached(turn: Turn, prompt: str, files: Sequence[File], agent: Any) -> str:
    """Store `files`, and return `prompt` with their links appended.

    Raise `Unreadable` if a file's content cannot be extracted for a model. This check is skipped if `agent` has a workspace,
    since the agent can open the file there.
    """
    files = [in_utf8(file) for file in opened(files)]
    for file in files:
        has_workspace = workspace_of(
            type(agent), agent.config.model_dump(include={"workspace"}, exclude_unset=True)
        )
        await turn.store_file(file.name, file.data, not has_workspace)
    return with_links(prompt, (file.link for file in files))


def report_left_out(ctx: Context, gaps: Iterable[str]) -> None:
    """Tell the caller which content did not reach the model. Each notice in `gaps` describes one omission.

    The notices are sent as progress reports with the prefix `LEFT_OUT`. The broker stores reports that have this prefix.
    """
    for gap in gaps:
        ctx.log.warning("left out: %s", gap)
        for line in textwrap.wrap(gap, LINE_CHARS_MAX, subsequent_indent="… "):
            ctx.progress(None, LEFT_OUT + line)
