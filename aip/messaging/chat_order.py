"""Decides the order of a conversation's turns and of their answers.

Turns begin in the order in which they were sent. They share a delivery queue, so only one runs at a time. A turn begins when
every earlier turn has ended or waits *in the background*.

A turn can wait in the background only for approvals. Its plan must allow that, and its agent must not have asked to keep the
order. Any other wait blocks later turns. A question blocks them because the user's next message may be the answer. An effect
with an unknown outcome blocks them because a later turn could repeat the effect.

A turn in the background is *overtaken* when another turn runs. The overtaken turn then gets a `Pause`, which is a copy of its
output so far. After it resumes, its answer is placed behind the latest turn that has begun:

    turn   prompt               the history that this turn receives
    1      Refund A17           empty
    2      When are you open?   the prompt and the `Pause` of turn 1
           (turn 1 is approved)
    3      Thanks               the prompt of turn 1, all of turn 2, and then the answer of turn 1

Each pause and each answer has a `Position` in the conversation. A turn's history contains only the pauses and finished answers
that are positioned before that turn. Once a turn has begun, nothing more is positioned before it, so all its attempts get the
same history. Pauses and positions are not journaled, but derived from the turns' journaled states.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from .chat_log import HELD, OPEN, WORKING, Chat, Pause, Position, Turn
from .states import Wait

# The maximum number of turns per conversation that await approval while later turns run. Beyond it, later turns are queued.
BACKGROUND_MAX = 10


def blocker(chat: Chat, turn: Turn) -> Turn | None:
    """Return the earlier turn that keeps an open turn from beginning."""
    if turn.has_begun or turn.state not in OPEN:
        return None
    open_turns = chat.open_turns()
    for count, earlier in enumerate(open_turns):
        if earlier.is_in_background:
            continue
        if count and not earlier.has_begun and (count >= BACKGROUND_MAX or not earlier.allows_background):
            return open_turns[0]
        return None if earlier is turn else earlier
    return None


def advance(chat: Chat, turn: Turn, waits: Sequence[Wait]) -> Iterator[Turn]:
    """Update the order of the turns in `chat` after `turn` has changed its state.

    `waits` are the things that `turn` is waiting for. Yield each waiting turn that has just been overtaken, and so got a new
    `Pause`.
    """
    turn.has_begun |= turn.state == WORKING
    turn.is_in_background = turn.state == HELD and _may_be_overtaken(turn, waits)
    if turn.pauses:
        latest = max(place for place, other in enumerate(chat.turns) if other.has_begun)
        turn.moved_to = Position(latest, 1 + max(_ranks(chat, latest), default=0))
    elif turn.state != WORKING:
        return
    for place, other in enumerate(chat.turns):
        if other.is_in_background and other is not turn:
            position = position_of(other, place)
            if not other.pauses or other.pauses[-1].position != position:
                other.pauses += (Pause(position, other.output),)
                yield other


def _ranks(chat: Chat, place: int) -> Iterator[int]:
    return (turn.moved_to.rank for turn in chat.turns if turn.moved_to and turn.moved_to.place == place)


def _may_be_overtaken(turn: Turn, waits: Sequence[Wait]) -> bool:
    if not turn.allows_background or turn.output.keeps_order or not waits:
        return False
    # The prompt itself may be what awaits approval. Later turns must then wait, or their history would show the unapproved
    # prompt to the agent.
    return all(
        (asked := wait.approval) is not None and (asked.goes_on or turn.output.events) for wait in waits
    )


def position_of(turn: Turn, place: int) -> Position:
    """Return the present position of a turn's answer."""
    return turn.moved_to or Position(place, 0)


def seen_from(chat: Chat, place: int, reader: int) -> tuple[Position, Turn]:
    """Return the position of a turn's answer, and the turn itself, as a later turn saw them.

    `place` is the index of the earlier turn, and `reader` is the index of the later turn. The earlier turn may still have been
    waiting when the later one began. It is then returned in that waiting state.
    """
    turn = chat.turns[place]
    position = position_of(turn, place)
    if not turn.pauses or (turn.state not in OPEN and position.place < reader):
        return position, turn
    pause = next(pause for pause in reversed(turn.pauses) if pause.position.place < reader)
    return pause.position, msgspec.structs.replace(turn, state=HELD, output=pause.output, decisions=())


def agent_state(chat: Chat, reader: int) -> bytes:
    """Return the agent's state for the turn at `reader`. A turn that finishes late never overwrites a later turn's state."""
    states = (seen_from(chat, place, reader)[1].output.state for place in reversed(range(reader)))
    return next(filter(None, states), b"")
