"""Maps chat completion requests onto conversation turns.

**The conversation** is looked up by the request's message history and its `user` field (`aip/messaging/chat_branches.py`).

**Retries.** OpenAI's SDKs send no idempotency key, but they number their attempts. The first attempt creates a new turn, keyed
by a hash of the request. A retry gets that same turn. A request with attempt number 0, or with no number, is not a retry. It
gets a new answer even if it equals an earlier request.

**Regenerating.** When an answer is regenerated, the model is told which effects were performed for the earlier answers.
Regenerating a chat's first answer begins a new conversation, but the model is still told. If the model repeats an effect, a
note at the end of the answer says so.

**Waits.** The protocol cannot pause a response. If a turn waits for a person or sleeps, the answer says so and ends with a
`Bookmark`. The client sends the bookmark back in its history, and the next answer continues from there.

If the agent asked a question, the user's next message answers that question and starts no new turn. A message never counts as
an approval.

The chat can continue while turns wait in the background. Each answer then ends with one bookmark per such turn, until the
client has received that turn's outcome.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from ...errors import NotFound
from ...models.input.chat_history import CUT_MARK
from .attachments import note_of, texts_with_files, without_note
from .completions import Request, unknown_model
from .host import (
    IN_DOUBT,
    OPEN,
    RECENT_TURNS,
    REPEATED,
    Host,
    Json,
    answer_question,
    approval_in_words,
    carried_out_in_words,
    digest,
    error_in,
    history_of,
    in_words,
    question_in_words,
    repeated_in_words,
    text_in,
    turns_by_answer,
    turns_from,
)

# The maximum age of a retried request. OpenAI's SDKs make three attempts of at most ten minutes.
RETRY_WITHIN_S = 3_600.0
BREAK = "\n\n"
ANEW = f"{BREAK}[The answer was interrupted, and begins again.]{BREAK}"

_REPEATED = re.compile(rf"(?:{BREAK})?{re.escape(REPEATED)}[^\]\n]{{1,2000}}\]")
_BOOKMARK = re.compile(
    r"\(aip:([\w.:-]{1,128})/(m-[0-9a-z]{1,40})/([0-9]{1,9})(?:/([0-9a-f]{8}))?(/only)?\)", re.ASCII
)


@dataclass(frozen=True, slots=True)
class Bookmark:
    """A marker at the end of an answer. It names a waiting turn, and counts the characters of that turn already sent."""

    conversation: str
    turn: str
    shown_chars: int
    question: str = ""  # The short id (`_short`) of the question that the answer asked.
    # If true, the next response continues only the turn that this bookmark names. Otherwise it also includes all later turns.
    is_alone: bool = False

    def __str__(self) -> str:
        ending = (self.question and f"/{self.question}") + ("/only" if self.is_alone else "")
        return f"(aip:{self.conversation}/{self.turn}/{self.shown_chars}{ending})"

    @staticmethod
    def ending(text: str) -> Bookmark | None:
        match = _BOOKMARK.fullmatch(text.rstrip().rpartition("\n")[2].strip())
        return match and Bookmark(match[1], match[2], int(match[3]), match[4] or "", bool(match[5]))

    @staticmethod
    def all_ending(text: str) -> list[Bookmark]:
        """Return the bookmarks that make up the last line of a text."""
        words = text.rstrip().rpartition("\n")[2].split(maxsplit=RECENT_TURNS)
        marks = [mark for word in words if (mark := Bookmark.ending(word))]
        return marks if len(marks) == len(words) else []


@dataclass(slots=True)
class Reply:
    """The answer to one request: first the unsent output of earlier turns that had paused, then the request's own turn."""

    host: Host
    turns: Sequence[Json]
    marks: Sequence[Bookmark] = ()  # The bookmarks at the end of the previous answer.
    usages: list[Json] = field(default_factory=list)  # The usage of each turn that has ended.
    # Descriptions of file content that the model did not get.
    left_out: list[str] = field(default_factory=list)
    has_failed: bool = False
    finish_reason: str = "stop"

    async def whole(self) -> str:
        pieces = [piece async for piece in self.pieces()]
        last_start = max((index + 1 for index, piece in enumerate(pieces) if piece is ANEW), default=0)
        return "".join(pieces[last_start:] if len(self.turns) == 1 else pieces)

    async def pieces(self) -> AsyncGenerator[str]:
        """Yield the answer's text as it arrives. Raise the error of the request's own turn if that turn fails."""
        gap, has_text = "", False
        async with aclosing(self._pieces()) as pieces:
            async for piece in pieces:
                if piece is None:
                    gap = BREAK if has_text else ""
                elif piece is ANEW:
                    yield piece
                    gap = ""
                elif piece:
                    yield gap + piece
                    gap, has_text = "", True

    async def _pieces(self) -> AsyncGenerator[str | None]:
        """Yield pieces of text, with None marking a paragraph break."""
        shown_chars = {mark.turn: mark.shown_chars for mark in self.marks}
        unread, waiting = list(self.turns), list[Json]()
        while unread:
            turn = unread.pop(0)
            skipped, read_chars = shown_chars.get(turn["turn"], 0), 0
            async with aclosing(self.host.events(turn["conversation"], turn["turn"])) as events:
                async for event in events:
                    if event["type"] == "text":
                        yield event["text"][max(0, skipped - read_chars) :]
                        read_chars += len(event["text"])
                    elif event["type"] == "tool_call":
                        yield None
                    elif event["type"] == "reset":
                        yield ANEW
                        skipped = read_chars = 0
            yield None
            if event["state"] in OPEN:
                shown_chars[turn["turn"]] = read_chars
                waiting.append(event)
                if event.get("in_background"):
                    continue
                break
            self.usages.append(event["usage"])
            self.left_out += event.get("left_out", ())
            if turn is self.turns[-1] and str(event.get("answer")).endswith(CUT_MARK):
                self.finish_reason = "length"
            yield note_of(event)
            yield None
            note = repeated_in_words(event)
            if note:
                yield note
                yield None
            if event["state"] == "done":
                continue
            if turn is self.turns[-1]:
                self.has_failed = True
                error = error_in(event)
                # A failed response that is not streamed has nothing but the error, so that says what the turn has done.
                error.message = " ".join(filter(None, (error.message, carried_out_in_words(event), note)))
                raise error
            yield f"The earlier request has ended without an answer: {in_words(error_in(event))}"
            yield None
            yield carried_out_in_words(event)
            yield None
        if waiting:
            yield self._last_paragraphs(waiting, unread, shown_chars)

    def _last_paragraphs(
        self, ends: Sequence[Json], unread: Sequence[Json], shown_chars: Mapping[str, int]
    ) -> str:
        """Return the closing text of an answer. It says what each unfinished turn waits for, and ends with the bookmarks.

        `ends` holds the last event of each waiting turn. `unread` holds the turns that are queued behind the waiting turns.
        `shown_chars` maps each turn id to the number of characters that the client has received.
        """
        paragraphs = [
            turn["notice"] for turn in (*ends, *unread)[-1:] if turn.get("notice", IN_DOUBT) != IN_DOUBT
        ]
        questions = dict.fromkeys((turn["turn"] for turn in (*ends, *unread)), "")
        for end in ends:
            words, questions[end["turn"]] = _waiting(end)
            paragraphs.append(words)
        is_overtaken = any(turn.get("overtaken") for turn in self.turns) or (
            "in_background" in ends[0] and ends[0]["turn"] != self.turns[-1]["turn"]
        )
        marks = [
            str(Bookmark(self.turns[-1]["conversation"], id, shown_chars.get(id, 0), question, is_overtaken))
            for id, question in questions.items()
        ]
        return BREAK.join((*dict.fromkeys(paragraphs), " ".join(marks) if is_overtaken else marks[0]))


async def begin(host: Host, asked: Request, key: str, is_retry: bool, now_s: float) -> Reply:
    """Start a turn for the request `asked`, or find the turn if it is a repeat. `key` is the client's idempotency key or ""."""
    users = [msg for msg in asked.messages if msg.role == "user"]
    for message, text in zip(
        users, await texts_with_files(host, [msg.content for msg in users], True), strict=True
    ):
        message.content = text
    for message in asked.messages:
        # Strip the notes that AIP appended to its answers, since conversations are looked up by their original text.
        if message.role == "assistant":
            message.content = without_note(_REPEATED.sub("", text_in(message.content)))
    *history, last = history_of((msg.role, text_in(msg.content)) for msg in asked.messages)
    text = last["content"]
    marks = Bookmark.all_ending(
        next((msg["content"] for msg in history[::-1] if msg["role"] == "assistant"), "")
    )
    user = digest(named) if (named := asked.safety_identifier or asked.user) else ""
    tool_choice = "none" if "none" in (asked.tool_choice, asked.function_call) else ""
    waited = await _marked(host, asked.model, marks, user)
    questions = {mark.turn: mark.question for mark in marks if mark.question}
    if asking := next((turn for turn in waited if turn["turn"] in questions), None):
        was_open = await _answer(host, asking, questions[asking["turn"]], text)
        if was_open or (history[-1]["role"] == "assistant" and asking["state"] in (*OPEN, "done")):
            # The user's message answered an agent's question, so it starts no new turn. Reply with the bookmarked turns
            # (`waited`) instead. If later turns have overtaken some of them, put the finished ones first.
            return Reply(
                host,
                sorted(waited, key=lambda turn: turn["state"] in OPEN) if marks[0].is_alone else waited,
                marks,
            )
    options: dict[str, Any] = {
        "agent": asked.model,
        "history": _without_answers(history),
        "context": asked.context,
        "key": f"openai/{digest(key) if key else digest(asked.model, asked.context, history, text)}{user}{tool_choice}",
        "temporary": True,
        "branch": True,
        "user": user,
        "tool_choice": tool_choice,
        "conversation": marks[0].conversation if waited else "",
    }
    if (asked.stream or user) and not (key or is_retry or waited):
        options["run"] = digest(now_s)  # A unique value tells a click on "regenerate" from a resend.
    try:
        # Force a new turn unless the request may be a repeat. `waited` is non-empty if the history has bookmarks of paused
        # turns. Bookmarks are unique to one chat. So an identical request with bookmarks is a repeat, and must get the same
        # turn.
        turn = await host.send(text, fresh=not (key or is_retry or waited), **options)
        is_old = is_retry and not waited and turn["at_s"] < now_s - RETRY_WITHIN_S
        if not key and (is_old or (waited and not is_retry and turn["state"] == "cancelled")):
            turn = await host.send(text, fresh=True, **options)
    except NotFound:
        raise unknown_model(asked.model) from None
    ids = [earlier["turn"] for earlier in waited]
    if turn["turn"] in ids:
        waited = waited[: ids.index(turn["turn"])]
    elif waited and turn["conversation"] != waited[0]["conversation"]:
        # The new turn is in a different conversation than the previously paused turns (`waited`). Report the first paused turn
        # if it has ended, and drop all others.
        waited = [] if waited[0]["state"] in OPEN else waited[:1]
    elif len(waited) > 1:  # Look up the paused turns again: the new turn may have replaced some.
        waited = [
            other for other in await _marked(host, asked.model, marks, user) if other["turn"] != turn["turn"]
        ]
    return Reply(host, [*waited, turn], marks)


async def _marked(host: Host, agent: str, marks: Sequence[Bookmark], user: str) -> list[Json]:
    """Return the turns that the bookmarks in `marks` refer to. The client has not received their outcomes yet."""
    if not marks:
        return []
    if not marks[0].is_alone:
        return list(await turns_from(host, agent, marks[0].conversation, marks[0].turn, user))
    ids = {mark.turn for mark in marks}
    return [
        turn
        for turn in await turns_by_answer(host, agent, marks[0].conversation, user)
        if turn["turn"] in ids
    ]


def _without_answers(history: Sequence[dict[str, str]]) -> list[dict[str, str]]:
    """Convert a client's history to the form that is stored with turns.

    A user's reply to an agent's question starts no turn. So each such reply becomes a quotation inside the agent's message.
    """
    entries: list[tuple[str, str]] = []
    for before, msg in zip([None, *history], history, strict=False):
        marks = Bookmark.all_ending(before["content"]) if before and before["role"] == "assistant" else []
        entries.append(
            ("assistant", f"> {msg['content']}")
            if any(mark.question for mark in marks)
            else (msg["role"], msg["content"])
        )
    return history_of(entries)


async def _answer(host: Host, turn: Json, question: str, text: str) -> bool:
    """Answer a question, and return whether it was still open."""
    for wait in turn["interrupts"]:
        if wait["kind"] == "question" and _short(wait) == question:
            await answer_question(host, turn, wait, text)
            return True
    return False


def _short(question: Json) -> str:
    return digest(question["id"])[:8]


def _waiting(end: Json) -> tuple[str, str]:
    """Return a description of what a turn waits for, and the short id of the question that it asks, if any."""
    first, question = next(iter(end["interrupts"]), None), ""
    if first is None and end["error"]:
        words = f"{IN_DOUBT} Ask here for the outcome."
    elif first is None:
        words = "This work waits, and continues by itself. Write again later for the outcome."
    elif first["kind"] == "question":
        words, question = question_in_words(first), _short(first)
    else:
        held = (_held(wait) for wait in end["interrupts"] if wait["kind"] != "question")
        words = f"{BREAK.join(held)} Write again afterwards for the outcome."
    return words, question


def _held(asked: Json) -> str:
    return f"{approval_in_words(asked)}{BREAK}An approver decides in the console, or with `aip approve {asked['id']}`."
