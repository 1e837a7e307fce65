"""Extracts the text of a transcript for previews and searches. Does no I/O.

The extracted text is never stored or indexed. It always comes from the transcript's own file, so the transcript's access
rights, encryption, expiry and erasure apply.

The model's instructions and the conversation's earlier turns are left out. Otherwise a word in them would match every later
turn of the conversation.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from typing import Any

import msgspec

from ...errors import InvalidPayload, UsageError
from ...runtime import codec
from ...runtime.transcripts.transcript import Transcript
from .transcript_view import result_of

PREVIEW_CHARS = 160
SEARCH_CHARS_MAX = 200


def preview(transcript: Transcript) -> str:
    """Return the start of the prompt, or else of the arguments, as one line."""
    try:
        prompt = next(_prompts(transcript), "")
        text = prompt if isinstance(prompt, str) else msgspec.json.encode(codec.as_json(prompt)).decode()
    except InvalidPayload:  # Arguments that are not JSON must not break the listing.
        return ""
    line = " ".join(text.split(maxsplit=PREVIEW_CHARS))
    return line if len(line) <= PREVIEW_CHARS else f"{line[: PREVIEW_CHARS - 1]}…"


def words_of(search: str) -> set[str]:
    if len(search) > SEARCH_CHARS_MAX:
        raise UsageError(f"search too long: {len(search):,} characters, limit {SEARCH_CHARS_MAX}")
    return set(_folded(search).split())


def has_words(transcript: Transcript, words: set[str]) -> bool:
    """Return whether every word occurs in a prompt, an answer, an error message, or a tool's name, arguments or result."""
    for value in _said(transcript):
        text = _folded(" ".join(_texts(value)))
        if not (words := {word for word in words if word not in text}):
            return True
    return False


def _prompts(transcript: Transcript) -> Iterator[Any]:
    encoded = transcript.attempts[0].arguments if transcript.attempts else None
    arguments = codec.decode(encoded) if encoded else None
    if isinstance(arguments, dict):
        if arguments.get("prompt"):
            yield arguments["prompt"]
        arguments = {name: value for name, value in arguments.items() if name not in ("history", "continues")}
    if arguments:
        yield arguments
        return
    # No call arguments were recorded, as in the transcript of an external program. Take the prompts from the user messages in
    # the recorded model requests.
    for step in transcript.steps.values():
        for raw in reversed(transcript.addition(step).messages if step.begun.kind == "model" else ()):
            match codec.decode(bytes(raw)):
                case {"role": "user", "content": str(text) | [{"text": str(text)}, *_]}:
                    yield text


def _said(transcript: Transcript) -> Iterator[Any]:
    yield from _prompts(transcript)
    for step in transcript.steps.values():
        begun, ended = step.begun, step.ended
        result = result_of(begun, ended) if ended else None
        if begun.kind != "model":
            yield [begun.capability or begun.name, transcript.request(step), result]
        elif isinstance(result, dict):
            yield [result.get("text"), result.get("tool_calls")]
        if ended and ended.error:
            yield ended.error.message
    if outcome := transcript.outcome:
        yield [outcome.result and codec.decode(outcome.result), outcome.error and outcome.error.message]


def _texts(value: Any) -> Iterator[str]:
    left = [value]
    while left:
        if isinstance(item := left.pop(), dict | list | tuple):
            left.extend(item.values() if isinstance(item, dict) else item)
        elif item is not None and not isinstance(item, bytes):
            yield str(item)


def _folded(text: str) -> str:
    return unicodedata.normalize("NFKC", text).casefold()
