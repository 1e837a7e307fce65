"""Matches the history that a client sends to a position in one of the person's stored conversations.

Clients reproduce a conversation loosely: they change white space, keep only the beginning of a stopped answer, and omit failed
or old turns. OpenAI's API has no conversation id, so for its clients the history must also identify the conversation:

    conversations that match the history                 what the new turn does
    exactly one                                          continues that conversation
    several, and the newest just received this prompt    regenerates the turn that has this prompt
    several, but only the newest ends with the history   continues the newest, if it began after the others last changed
    any other case                                       starts a new conversation, since wrong state is worse than none

A match that ends in a turn which a client supplied, such as an example exchange, is not continued.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..models.input.chat_history import Exchange
from ..runtime.new_message import IN_BACKGROUND
from .chat_log import DONE, GIVEN, OPEN, WAITS, Chat, Output, Turn, squeezed
from .chats import TAGGED_MAX, TEMPORARY_S, Chats, answer_tag, prompt_tag
from .turn_log import Event, text_of

SEARCHED_TURNS = 4  # The number of turns at the end of a history that are looked up in the index.
COMPARED_MAX = 20  # The maximum number of conversations that are read for one request, newest first.
REGENERATED_WITHIN_S = 3_600.0
NOTICED_WITHIN_S = TEMPORARY_S  # Repeats of an earlier chat's effects are detected for this long.
# The maximum number of earlier answers to the same first message whose effects the model is shown.
CARRIED_MAX = 5


class Place(NamedTuple):
    """The position up to which a client's history matches the stored `chat`.

    `known` is the number of matching turns, and `after` is the index in `chat` of the last matching turn.
    """

    chat: Chat
    after: int = -1
    known: int = 0
    reach: int = 0  # If the client omitted the oldest turns: the number of turns that it did send.

    @property
    def is_last(self) -> bool:
        """Whether only failed and stopped turns follow this position."""
        return all(
            turn.state != DONE and turn.state not in OPEN for turn in self.chat.turns[self.after + 1 :]
        )

    def repeats(self, prompt: str) -> bool:
        """Return whether the conversation's last turn comes directly after this position, and its prompt equals `prompt`."""
        last = self.chat.turns[-1]
        return len(self.chat.turns) - 1 - last.back == self.after and squeezed(last.prompt) == squeezed(
            prompt
        )


def place_in(chat: Chat, given: Sequence[Exchange]) -> Place:
    """Find the branch that matches the longest prefix of a history. The latest branch wins a tie."""
    shown = [(squeezed(exchange.prompt), squeezed(exchange.answer)) for exchange in given]
    # Maps a turn's index to the partial matches that end there, each as (history exchanges matched, stored turns spanned).
    reached: dict[int, list[tuple[int, int]]] = {}
    best = 0, -1, 0
    for place, turn in enumerate(chat.turns):
        before, prompt, here = place - turn.back, squeezed(turn.prompt), []
        # Compare only the prompt if the client may have altered the answer. Clients add a notice to the answer of a turn that
        # waited, and may prefix the next answer with the outcome of that wait.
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
        (chats.tagged(sender, prompt_tag(user, agent, turn.prompt)) for turn in last), key=len
    )
    for other_ids in others:
        ids = [id for id in ids if id in other_ids] if len(other_ids) < TAGGED_MAX else ids
    answered = {id for turn in last for id in chats.tagged(sender, answer_tag(turn.answer))}
    ids = sorted(ids, key=lambda id: id not in answered)[:COMPARED_MAX]
    places = [place_in(chats.get(sender, id), given) for id in ids]
    # If no conversation matches the client's whole history, the user may have edited an answer. Fall back to the conversations
    # that share at least one answer with that history.
    matches = [place for place in places if place.known == len(given)] or [
        place for place in places if place.chat.id in answered
    ]
    matches = [place for place in matches if place.chat.id in answered] or matches
    if len(matches) == 1 and not matches[0].chat.turns[max(matches[0].after, 0)].is_given:
        return matches[0]
    matches = sorted(
        (place for place in matches if place.known == len(given)), key=lambda place: -place.chat.changed_at
    )
    if not matches:
        return None
    newest, *older = matches
    is_alone = all(place.chat.changed_at < newest.chat.created_at and not place.is_last for place in older)
    # If the history ends in an unanswered turn, older conversations match it only by its prompt. So prefer the newest.
    is_abandoned = newest.chat.turns[newest.after].state != DONE
    if newest.is_last and not newest.chat.turns[newest.after].is_given and (is_alone or is_abandoned):
        return newest
    is_recent = newest.chat.first_open() or now - newest.chat.changed_at < REGENERATED_WITHIN_S
    return newest if is_recent and newest.repeats(prompt) else None


def first_again(chat: Chat, turn: Turn, is_left: bool, now: float) -> Place | None:
    """Decide what to do when a client resends the first message of `chat`, which started `turn`.

    If the conversation has called a tool and `turn` is unfinished, return the position at which to regenerate the turn.
    Otherwise return None, which starts a new chat. `is_left` means that the client that sent `turn` has disconnected.
    """
    has_calls = any(event.kind == "tool_call" for other in chat.turns for event in other.output.events)
    is_cut = (is_left or turn.state not in (DONE, *OPEN)) and now - turn.at < REGENERATED_WITHIN_S
    return (
        Place(chat)
        if has_calls and chat.turns[-1].id == turn.id and (is_cut or turn.state == "held")
        else None
    )


def effects_before(chat: Chat, prompt: str, now: float) -> list[Turn]:
    """Return a copy of each recent turn that began `chat` with `prompt` and caused effects. Regenerating creates several.

    A new conversation with the same first message stores the copies as earlier answers to that message. It gets nothing else
    from `chat`, neither the agent nor later turns, since `chat` may belong to another person who shares the API key.
    """
    acted = [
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
            # Show the model only recent effects. It might otherwise treat a daily request as already done.
            Output(_effects(turn) if now - turn.at < REGENERATED_WITHIN_S else ()),
            back=number,
            effects={name: name for name in _names(turn)},
        )
        for number, turn in enumerate(acted[-CARRIED_MAX:], 1)
    ]


def repeated(chat: Chat, turn: Turn) -> list[str]:
    """Return the names of the effects that `turn` repeats from an earlier answer to the same message.

    Only answers at the same position in the conversation count. The effects of background work are unknown, so if one of the
    two turns started such work, that work is assumed to perform every effect of the other turn.
    """
    if not (called := _names(turn)):
        return []
    place = next(at for at, other in enumerate(chat.turns) if other is turn)
    replaced = (
        other
        for at, other in enumerate(chat.turns[:place])
        if at - other.back == place - turn.back and squeezed(other.prompt) == squeezed(turn.prompt)
    )
    before = {name for other in replaced for name in _names(other)}
    if any(name.endswith(IN_BACKGROUND) for name in called - before):
        return sorted(before)
    return sorted(name for name in before if name in called or name.endswith(IN_BACKGROUND))


def _names(turn: Turn) -> set[str]:
    """Return the names of a turn's effects, whichever agent performed them."""
    return set(turn.effects.values()) or {event.name for event in _effects(turn)}


def _effects(turn: Turn) -> tuple[Event, ...]:
    """Return the tool calls of a turn that performed or may have performed an effect, with their results."""
    events = turn.output.events
    ids = {event.id for event in events if event.is_effect}
    if not {event.name for event in events if event.is_effect}.issuperset(turn.effects.values()):
        # The turn has an effect that cannot be traced to a particular tool call, so any call may have caused it.
        ids = {event.id for event in events}
    ids -= {verdict.tool_call for verdict in turn.decisions if verdict.decision != "approved"}
    ids -= {event.id for event in events if event.kind == "tool_result" and event.text.startswith("error: ")}
    if turn.state in WAITS:
        ids &= {event.id for event in events if event.kind == "tool_result"}
    return tuple(event for event in events if event.kind != "text" and event.id in ids)


def origins(chats: Chats, sender: str, given: Sequence[Exchange]) -> list[set[str]]:
    """Find the conversations of `sender` from which the answers in the client's history `given` may have come.

    Return one set for each answer that is found, with the agent addresses of the conversations that contain that answer.
    """
    tags = {answer_tag(turn.answer) for turn in given if turn.answer.strip()}
    tags |= {answer_tag(turn.prompt, has_waited=True) for turn in given}
    matches = (chats.tagged(sender, tag)[:COMPARED_MAX] for tag in tags)
    return [{head.address for id in ids if (head := chats.head(sender, id))} for ids in matches if ids]
