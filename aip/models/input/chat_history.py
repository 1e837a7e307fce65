"""The earlier turns of a conversation, in the format that clients send and `ask_stream(prompt, history)` receives.

    [{"role": "user", "content": "Where is A17?"}, {"role": "assistant", "content": "On its way.", "extra": {…}}]

`extra` holds vendor-specific fields of an answer, which later requests must send back (docs/guides/models.md).

For `LLMAgent` and agents of other frameworks, an answer also has the key `turn`. It holds a `Details` record from the
conversation's log, with that turn's number and tool calls (`aip/messaging/chat_context.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any, Literal, NamedTuple

import msgspec

from ...errors import InvalidPayload

History = list[dict[str, Any]]

# This notice is appended to the answer's text, because only the text reaches every client, calling agent and later turn.
CUT_MARK = (
    "\n\n[The answer is cut off here: the model's context window is full, or its output limit is reached.]"
)
# This notice ends the prompt of a turn that an agent has opened.
NOT_OF_USER = (
    "\n\n[This comes from a timer or background work. The user has not seen it, and gets only your answer.]"
)
SHORTENED = "aip.history_shortened"  # A turn has this label if its history lacks the oldest turns.
# A turn has this label if a front end has named its user in the field `user`, which does not make that user a person.
UNNAMED_USER = "aip.front_end_user"


class Details(msgspec.Struct, frozen=True, omit_defaults=True):
    # The turn's position in the chat, from 1. It is 0 if a later turn has replaced this turn.
    number: int = 0
    at_s: float = 0.0
    work: list[dict[str, Any]] = []  # The turn's tool calls and their results, as chat completions messages.
    state: dict[str, Any] = {}  # The latest state that the agent yielded. Only the last turn has it.


class Exchange(NamedTuple):
    """A prompt and its answer. Either may be missing."""

    prompt: str
    answer: str
    extra: dict[str, Any]
    details: Details = Details()


def exchanges(history: Iterable[Mapping[str, Any]]) -> list[Exchange]:
    """Group a history into pairs of a user message and the answers after it. Raises `InvalidPayload`."""
    pairs: list[tuple[str, list[str], dict[str, Any], list[Details]]] = []
    for place, message in enumerate(history):
        role, content, extra = message.get("role"), message.get("content"), message.get("extra") or {}
        if role not in ("user", "assistant") or not isinstance(content, str) or not isinstance(extra, dict):
            raise InvalidPayload(
                f"message {place} of the history is not a text from the user or the assistant",
                hint='write {"role": "user" or "assistant", "content": TEXT}',
            )
        if role == "user" or not pairs:
            pairs.append((content if role == "user" else "", [], {}, []))
        if role == "assistant":
            pairs[-1][1].append(content)
            pairs[-1][2].update(extra)
            pairs[-1][3].append(_details(message))
    return [Exchange(prompt, _joined(answers), extra, *more[-1:]) for prompt, answers, extra, more in pairs]


class _Worked(msgspec.Struct):
    role: Literal["assistant", "tool"]
    content: str | None
    tool_calls: list[dict[str, Any]] = []


def _details(message: Mapping[str, Any]) -> Details:
    """Parse a message's `turn` field, and return empty `Details` if the field is invalid.

    The field lists the turn's tool calls and results. Without validation, a caller could hide a system message in that list.
    """
    try:
        details = msgspec.convert(message.get("turn", {}), Details)
        msgspec.convert(details.work, list[_Worked])
    except msgspec.ValidationError:
        return Details()
    return details


def state_of(history: Sequence[Mapping[str, Any]] | None) -> dict[str, Any]:
    """Return the latest `{"state": …}` that the agent yielded in any branch of this conversation."""
    return _details(history[-1]).state if history else {}


def alternating(history: Iterable[Mapping[str, Any]], prompt: str) -> tuple[list[Exchange], str]:
    """Normalize a history and prompt for all endpoints: the user begins, the roles alternate, and no text is empty.

    A prompt without an answer is merged into the next prompt. `greeting_in` handles an assistant's greeting before the first
    prompt.
    """
    pairs, unanswered = [], []
    for pair in exchanges(history):
        unanswered.append(pair.prompt)
        if pair.answer.strip():
            if merged := _joined(unanswered):
                pairs.append(pair._replace(prompt=merged))
            unanswered = []
    return pairs, _joined([*unanswered, prompt]) if unanswered else prompt


def greeting_in(history: Iterable[Mapping[str, Any]] | None) -> str:
    """Return the assistant's text before the first prompt. `Window` shows it to the model."""
    return _joined(message["content"] for message in takewhile(_is_before_prompt, history or ()))


def _is_before_prompt(message: Mapping[str, Any]) -> bool:
    content = message.get("content")
    return isinstance(content, str) and (message.get("role") == "assistant" or not content.strip())


def model_messages(earlier: Iterable[Exchange]) -> History:
    """Convert exchanges to chat completions messages, with their tool calls, full results and extra fields."""
    return [
        message
        for turn in earlier
        for message in (
            {"role": "user", "content": turn.prompt},
            *turn.details.work,
            {"role": "assistant", "content": turn.answer, **turn.extra},
        )
    ]


def without_chat(part: dict[str, Any]) -> dict[str, Any]:
    """Return `part`, an item that `ask_stream` yields, without the fields that only a chat needs. The result may be empty."""
    if "delta" in part:
        return part
    return {
        name: value
        for name, value in part.items()
        if name not in ("call", "spent", "id", "extra", "state", "effect")
    }


def _joined(texts: Iterable[str]) -> str:
    return "\n\n".join(text for text in texts if text.strip())
