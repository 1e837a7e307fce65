"""Finds where in a person's stored conversations a client's new prompt belongs, from the history that the client sends.

Clients reproduce a conversation loosely. They change white space, keep only the beginning of a stopped answer, and omit failed
or old turns. OpenAI's API has no conversation id, so for its clients the history must also identify the conversation:

    conversations that match the history                 what the new turn does
    exactly one                                          continues that conversation
    several; the newest just got the same new prompt     regenerates the answer to that prompt
    several; all but the newest go on past the history   continues the newest, if the others were idle since it began
    any other case                                       starts a new conversation, which is safer than a wrong one

A client may also supply turns that the agent never ran, such as an example exchange. If the match ends in such a turn, the
conversation is not continued.

A client need not know of the turns that the agent has opened. Its history may lack them, or have their text in the answer before.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..errors import Refused, from_record
from ..models.input.chat_history import Exchange
from ..runtime.new_message import IN_BACKGROUND, OUTSIDE_CALL
from .chat_log import DONE, GIVEN, OPEN, WAITS, Chat, Output, Turn, squeezed
from .chats import TAGGED_MAX, TEMPORARY_S, Chats, answer_tag, prompt_tag
from .turn_log import Event, text_of

SEARCHED_TURNS = 4  # The number of turns at the end of a history that are looked up in the index.
COMPARED_MAX = 20  # The maximum number of conversations that are read for one request, newest first.
REGENERATED_WITHIN_S = 3_600.0
NOTICED_WITHIN_S = TEMPORARY_S  # Repeats of an earlier chat's effects are detected for this long.
# A client may start a new conversation by resending a first message. The model is then shown the effects of earlier answers to
# that message, from at most this many answers.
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
        """Return whether `prompt` repeats the prompt of the conversation's last turn, at the same point in the conversation."""
        last = self.chat.turns[-1]
        return len(self.chat.turns) - 1 - last.back == self.after and squeezed(last.prompt) == squeezed(
            prompt
        )


def place_in(chat: Chat, given: Sequence[Exchange], *, is_earliest: bool = False) -> Place:
    """Find the branch that matches the longest prefix of a history. The latest branch wins a tie, or else the earliest."""
    shown = [(squeezed(exchange.prompt), squeezed(exchange.answer)) for exchange in given]
    # Maps a stored turn's index to the partial matches that end at that turn. Each match is a pair: the number of exchanges
    # matched in `given`, and the number of stored turns that they span.
    reached: dict[int, list[tuple[int, int]]] = {}
    matches, waited = [(0, -1, 0)], set[int]()
    interrupted = {place - turn.back for place, turn in enumerate(chat.turns) if turn.opened_by}
    for place, turn in enumerate(chat.turns):
        before, prompt, here = place - turn.back, squeezed(turn.prompt), []
        if turn.has_waited or (turn.opened_by and before in waited):
            waited.add(place)
        if turn.opened_by:
            reached[place] = [(count, length + 1) for count, length in reached.get(before, ())]
            matches += ((count, place, length) for count, length in reached[place])
            continue
        # Compare only the prompt if the client may have altered the answer. When a turn waits, as for an approval, clients add
        # a notice to its answer. They may also put the outcome of that wait before the next turn's answer.
        is_noted = turn.state != DONE or turn.has_waited or before in waited
        for count, length in (*reached.get(before, ())[:SEARCHED_TURNS], (0, 0)):
            if (
                count < len(shown)
                and shown[count][0] == prompt
                and (is_noted or _begins(turn, shown[count][1], place in interrupted))
            ):
                here.append((count + 1, length + 1))
                matches.append((count + 1, place, length + 1))
            elif count and turn.state != DONE and turn.state not in OPEN:
                here.append((count, length + 1))
        reached[place] = here
    count, after, length = max(matches, key=(lambda match: (match[0], -match[1])) if is_earliest else None)
    hidden = chat.branch(after)[:-length]
    return Place(chat, after, count, length if any(chat.turns[at].state == DONE for at in hidden) else 0)


def _begins(turn: Turn, shown: str, may_go_on: bool) -> bool:
    text, said = squeezed(text_of(turn.output.events)), squeezed(turn.said)
    return text.startswith(shown) or said == shown or (may_go_on and shown.startswith((text or said, said)))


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
    # If the client's history ends in an unanswered turn, there is no answer to tell the matching conversations apart. So prefer
    # the newest conversation.
    is_abandoned = newest.chat.turns[newest.after].state != DONE
    if newest.is_last and not newest.chat.turns[newest.after].is_given and (is_alone or is_abandoned):
        return newest
    is_recent = newest.chat.first_open() or now - newest.chat.changed_at < REGENERATED_WITHIN_S
    return newest if is_recent and newest.repeats(prompt) else None


def first_again(chat: Chat, turn: Turn, is_left: bool, now: float) -> Place | None:
    """Decide whether to regenerate `turn`, the first turn of `chat`, because a client has sent its prompt again.

    Return the position at which to regenerate it, or None to start a new conversation. Regenerating requires that `chat` has
    called a tool, and that `turn` is its last turn. `turn` must also be in the state `held`, or be a recent turn that was
    interrupted. `is_left` means that the original client has disconnected, which counts as an interruption.
    """
    has_calls = any(event.kind == "tool_call" for other in chat.turns for event in other.output.events)
    is_cut = (is_left or turn.state not in (DONE, *OPEN)) and now - turn.at < REGENERATED_WITHIN_S
    return (
        Place(chat)
        if has_calls and chat.turns[-1].id == turn.id and (is_cut or turn.state == "held")
        else None
    )


def request_again(place: Place, prompt: str, given: Sequence[Exchange] = ()) -> str:
    """Return the `request` of a new turn at `place`, or "" if its prompt is a new one.

    The turn answers a request again if it replaces a turn with the same prompt, or else one at its own position, as an edit does.
    A history `given` that seems to lack its oldest turns may also be the whole beginning of a conversation that repeats itself.
    """
    turns = place.chat.turns
    kept = {turns[at].request or turns[at].id for at in place.chat.branch(place.after)}
    replaced = [
        (squeezed(turn.prompt) == squeezed(prompt), at - turn.back == place.after, at, request)
        for at, turn in enumerate(turns)
        if (request := turn.request or turn.id) not in kept and not (turn.is_given or turn.opened_by)
    ]
    is_equal, is_sibling, _, request = max(replaced, default=(False, False, 0, ""))
    if is_equal or is_sibling:
        return request
    return (
        request_again(place_in(place.chat, given, is_earliest=True), prompt) if given and place.reach else ""
    )


def request_before(earlier: Turn, now: float) -> str:
    """Return the `request` of a turn that begins a conversation with the same history and prompt as `earlier`.

    A client without conversation ids sends the same for a new chat as for "regenerate", so only the time tells them apart.
    """
    return earlier.request or earlier.id if now - earlier.at < REGENERATED_WITHIN_S else ""


def effects_before(chat: Chat, prompt: str, now: float) -> list[Turn]:
    """Return copies of the recent first turns of `chat` that had this `prompt` and caused effects.

    A conversation has several first turns if its first answer was regenerated.

    The caller starts a new conversation with the same `prompt`, and stores the copies there as earlier answers. Nothing else is
    taken from `chat`, neither its agent nor its later turns. The reason is that `chat` may belong to another person who shares
    the API key.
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
            # Show the model only recent effects. If a user sends the same request daily, the model might otherwise see
            # yesterday's effects and skip today's.
            Output(_effects(turn) if now - turn.at < REGENERATED_WITHIN_S else ()),
            back=number,
            effects={name: name for name in _names(turn)},
        )
        for number, turn in enumerate(acted[-CARRIED_MAX:], 1)
    ]


def repeated(chat: Chat, turn: Turn) -> list[str]:
    """Return the names of the effects that both `turn` and an earlier answer to the same prompt performed.

    Only answers at the same position in the conversation count. A turn may have started background work, whose effects are
    unknown. Such work is assumed to perform every effect of the other answer.
    """
    if not turn.effects:  # A record or a business key has answered its calls.
        return []
    called = _names(turn)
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


def may_have_acted(turn: Turn) -> bool:
    """Return whether any agent has begun an effect or a call to the outside for a turn, or one of its tool calls was cut off."""
    results = {event.id: event.text for event in turn.output.events if event.kind == "tool_result"}
    denied = {verdict.tool_call for verdict in turn.decisions if verdict.decision != "approved"}
    calls = [event for event in turn.output.events if event.kind == "tool_call" and event.id not in denied]
    # If the guard has ended the turn, its unanswered call was not dispatched, or has reported its effects.
    is_refused = turn.error is not None and isinstance(from_record(turn.error), Refused)
    return bool(turn.effects) or any(
        call.is_effect and not results[call.id].startswith(("error: ", "refused: "))
        if call.id in results
        else not is_refused
        for call in calls
    )


def _names(turn: Turn) -> set[str]:
    """Return the names of a turn's effects, whichever agent performed them."""
    return set(turn.effects.values()) - {OUTSIDE_CALL} or {event.name for event in _effects(turn)}


def _effects(turn: Turn) -> tuple[Event, ...]:
    """Return the tool calls of a turn that performed or may have performed an effect, with their results."""
    events = turn.output.events
    ids = {event.id for event in events if event.is_effect}
    if not {OUTSIDE_CALL, *(event.name for event in events if event.is_effect)}.issuperset(
        turn.effects.values()
    ):
        # The turn has an effect that matches none of its tool calls by name. Any call may have caused that effect, so start
        # from all calls.
        ids = {event.id for event in events}
    ids -= {verdict.tool_call for verdict in turn.decisions if verdict.decision != "approved"}
    ids -= {event.id for event in events if event.kind == "tool_result" and event.text.startswith("error: ")}
    if turn.state in WAITS:
        ids &= {event.id for event in events if event.kind == "tool_result"}
    return tuple(event for event in events if event.kind != "text" and event.id in ids)


def origins(chats: Chats, sender: str, given: Sequence[Exchange]) -> list[set[str]]:
    """Find the stored conversations of `sender` that contain answers from `given`, the history that a client sent.

    Return one set per answer, skipping answers that no conversation contains. A set holds the agent address of each
    conversation with that answer.
    """
    tags = {answer_tag(turn.answer) for turn in given if turn.answer.strip()}
    tags |= {answer_tag(turn.prompt, has_waited=True) for turn in given}
    matches = (chats.tagged(sender, tag)[:COMPARED_MAX] for tag in tags)
    return [{head.address for id in ids if (head := chats.head(sender, id))} for ids in matches if ids]
