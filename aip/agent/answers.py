"""Gives the answer of another agent the `result_type` that the calling agent has asked for."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

from ..runtime.codec import unmarked
from .turn import Turn

Read = Callable[[Any], Awaitable[Any]]


async def _plain(answer: Any) -> Any:
    return unmarked(answer)


def answer_reader(turn: Turn, result_type: Any, capability: str) -> Read:
    """Return the function that converts an answer. Raises `UsageError` for an unusable type, before any call is made."""
    if result_type is None:
        return _plain
    from ..runtime.transcripts.result_types import has_files, reader
    from .file_values import load_files

    convert = reader(result_type, capability)

    async def read(answer: Any) -> Any:
        value = convert(answer)
        if has_files(result_type):  # An agent gets only the links of the files in an answer.
            await load_files(turn, value)
        return value

    return read


async def each_read(parts: Any, read: Read) -> AsyncIterator[Any]:
    async with aclosing(parts):
        async for part in parts:
            yield await read(part)
