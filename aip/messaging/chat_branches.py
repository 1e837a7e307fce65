"""Finds the place in a person's conversations at which a client's history ends. Pure.

Clients show a conversation loosely: they change white space, keep only the beginning of a stopped answer, and leave out failed
turns or the oldest ones. OpenAI's API names no conversation, so there the history must also tell which one it is:

    conversations that have the history                            the new turn
    one                                                            goes there
    several, and one has just had this prompt at that place        goes there: it is regenerated
    several, and only the newest ends there, after the others      goes there
    else, or if the history ends in an example of the client       begins a conversation: another's state would be worse than none
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..models.input.chat_history import Exchange
from ..runtime.new_message import IN_BACKGROUND
from .chat_log import DONE, GIVEN, OPEN, WAITS, Chat, Output, Turn, squeezed
from .chats import TAGGED_MAX, TEMPORARY_S, Chats, answer_tag, prompt_tag
from .turn_log import Event, text_of

SEARCHED_TURNS = 4  # The last ones of a history are looked up in the index.
COMPARED_MAX = 20  # Conversations that are read for one request, the newest.
REGENERATED_WITHIN_S = 3_600.0
NOTICED_WITHIN_S = TEMPORARY_S  # A repeated effect is reported as long as the earlier chat is kept.
CARRIED_MAX = 5  # Earlier answers to a first message whose effects the next one is told of.


class Place(NamedTuple):
    """The first `known` turns of a history are in `chat`, the last of them at `after`."""

    chat: Chat
    after: int = -1
    known: int = 0
    reach: int = 0  # As that of `Turn`.

    @property
    def is_last(self) -> bool:
        """Whether only failed and stopped turns follow."""
        return all(one.state != DONE and one.state not in OPEN for one in self.chat.turns[self.after + 1 :])

    def repeats(self, prompt: str) -> bool:
        """Whether the conversation's last turn has this prompt, at this place."""
        last = self.chat.turns[-1]
        return len(self.chat.turns) - 1 - last.back == self.after and squeezed(last.prompt) == squeezed(
            prompt
        )


def place_in(chat: Chat, given: Sequence[Exchange]) -> Place:
    """The branch that has the longest beginning of a history; of several, the latest."""
    shown = [(squeezed(one.prompt), squeezed(one.answer)) for one in given]
    # By place: how much of the history leads there, and over how many turns.
    reached: dict[int, list[tuple[int, int]]] = {}
    best = 0, -1, 0
    for place, turn in enumerate(chat.turns):
        before, prompt, here = place - turn.back, squeezed(turn.prompt), []
        # The answer to a turn that has waited has a note on that, and the next answer may begin with the outcome.
        is_noted = turn.state != DONE or turn.has_waited or (before >= 0 and chat.turns[before].has_waited)
        for count, length in (*reached.get(before, ())[:SEARCHED_TURNS], (0, 0)):
            if (
                count < len(shown)
                and shown[count][0] == prompt
                and (is_noted or _begins(turn, shown[count][1]))
            ):
                here.append((count + 1, length + 1))
                best = max(best, (count + 1, place, length + 1))
            elif count and turn.state != DONE and turn.state not in OPEN:
                here.append((count, length + 1))
        reached[place] = here
    count, after, length = best
    hidden = chat.branch(after)[:-length]
    return Place(chat, after, count, length if any(chat.turns[at].state == DONE for at in hidden) else 0)


def _begins(turn: Turn, shown: str) -> bool:
    return squeezed(text_of(turn.output.events)).startswith(shown) or squeezed(turn.said) == shown


def find(
    chats: Chats, sender: str, user: str, agent: str, given: Sequence[Exchange], prompt: str, now: float
) -> Place | None:
    last = given[-SEARCHED_TURNS:]
    ids, *others = sorted(
        (chats.tagged(sender, prompt_tag(user, agent, one.prompt)) for one in last), key=len
    )
    for some in others:
        ids = [id for id in ids if id in some] if len(some) < TAGGED_MAX else ids
    answered = {id for one in last for id in chats.tagged(sender, answer_tag(one.answer))}
    ids = sorted(ids, key=lambda id: id not in answered)[:COMPARED_MAX]
    places = [place_in(chats.get(sender, id), given) for id in ids]
    # Else the user has edited an answer, and the others show which conversation it is.
    found = [one for one in places if one.known == len(given)] or [
        one for one in places if one.chat.id in answered
    ]
    found = [one for one in found if one.chat.id in answered] or found
    if len(found) == 1 and not found[0].chat.turns[max(found[0].after, 0)].is_given:
        return found[0]
    found = sorted((one for one in found if one.known == len(given)), key=lambda one: -one.chat.changed_at)
    if not found:
        return None
    newest, *older = found
    is_alone = all(one.chat.changed_at < newest.chat.created_at and not one.is_last for one in older)
    is_abandoned = newest.chat.turns[newest.after].state != DONE  # Older ones match by their prompts alone.
    if newest.is_last and not newest.chat.turns[newest.after].is_given and (is_alone or is_abandoned):
        return newest
    is_recent = newest.chat.first_open() or now - newest.chat.changed_at < REGENERATED_WITHIN_S
    return newest if is_recent and newest.repeats(prompt) else None


def first_again(chat: Chat, turn: Turn, is_left: bool, now: float) -> Place | None:
    """The same first message is a new chat, unless its turn has called a tool and is unfinished: then it is regenerated."""
    has_calls = any(event.kind == "tool_call" for one in chat.turns for event in one.output.events)
    is_cut = (is_left or turn.state not in (DONE, *OPEN)) and now - turn.at < REGENERATED_WITHIN_S
    return (
        Place(chat)
        if has_calls and chat.turns[-1].id == turn.id and (is_cut or turn.state == "held")
        else None
    )


def effects_before(chat: Chat, prompt: str, now: float) -> list[Turn]:
    """The recent effects of a first message, as replaced turns for a new conversation that begins with the same one.

    It may be regenerated, or another person's behind the same key. So it gets neither the agent nor later turns of this one.
    """
    found = [
        turn
        for place, turn in enumerate(chat.turns)
        if place < turn.back and turn.prompt == prompt and now - turn.at < NOTICED_WITHIN_S and _names(turn)
    ]
    return [
        Turn(
            f"{GIVEN}{number}",
            prompt,
            turn.at,
            DONE,
            # Later the model is not told: a daily request must not be talked out of its work.
            Output(_effects(turn) if now - turn.at < REGENERATED_WITHIN_S else ()),
            back=number,
            effects={name: name for name in _names(turn)},
        )
        for number, turn in enumerate(found[-CARRIED_MAX:], 1)
    ]


def repeated(chat: Chat, turn: Turn) -> list[str]:
    """The effects that a turn has had, and an answer to the same message at the same place had had before.

    Work that a turn has only started may do anything, so it matches every effect of the other turn.
    """
    if not (called := _names(turn)):
        return []
    place = next(at for at, one in enumerate(chat.turns) if one is turn)
    replaced = (
        one
        for at, one in enumerate(chat.turns[:place])
        if at - one.back == place - turn.back and squeezed(one.prompt) == squeezed(turn.prompt)
    )
    before = {name for one in replaced for name in _names(one)}
    if any(name.endswith(IN_BACKGROUND) for name in called - before):
        return sorted(before)
    return sorted(name for name in before if name in called or name.endswith(IN_BACKGROUND))


def _names(turn: Turn) -> set[str]:
    """Those of a turn's effects, whichever agent has done them."""
    return set(turn.effects.values()) or {one.name for one in _effects(turn)}


def _effects(turn: Turn) -> tuple[Event, ...]:
    """The calls of effects that a turn has made or may have made, with their results."""
    events = turn.output.events
    ids = {one.id for one in events if one.is_effect}
    if not {one.name for one in events if one.is_effect}.issuperset(turn.effects.values()):
        ids = {one.id for one in events}  # Any of its calls may have led to them.
    ids -= {one.tool_call for one in turn.decisions if one.decision != "approved"}
    ids -= {one.id for one in events if one.kind == "tool_result" and one.text.startswith("error: ")}
    if turn.state in WAITS:
        ids &= {one.id for one in events if one.kind == "tool_result"}
    return tuple(one for one in events if one.kind != "text" and one.id in ids)


def origins(chats: Chats, sender: str, given: Sequence[Exchange]) -> list[set[str]]:
    """For each answer in a client's history that is known, the addresses of the person's conversations that have it."""
    tags = {answer_tag(one.answer) for one in given if one.answer.strip()}
    tags |= {answer_tag(one.prompt, has_waited=True) for one in given}
    found = (chats.tagged(sender, tag)[:COMPARED_MAX] for tag in tags)
    return [{head.address for id in ids if (head := chats.head(sender, id))} for ids in found if ids]
