"""Puts the unfinished messages of a restored backup on hold, until each is released, resolved or cancelled (semantics H3).

A held message waits outside its delivery queue, without a time limit. Its `before` stores the progress that the message
had in the backup.

    action    effect on the message
    release   It resumes where the backup left it. The time on hold does not count towards any of its time limits.
    resolve   It is cancelled, and no `finally` blocks run. This is for work that was finished after the backup was made.
              A repeating timer is not cancelled: it resumes, and skips its past firings.
    cancel    It is cancelled like any other message, and its work's `finally` blocks run.
"""

from __future__ import annotations

import msgspec

from ..errors import AIPError, Cancelled, to_record
from ..runtime.guard.restore_record import Restore
from ..runtime.waits import RESTORED
from .message_limits import Written
from .messages import Messages
from .states import ENDED, MessageProgress, State, Wait, unheld


def hold(messages: Messages, restore: Restore, now: float) -> list[Written]:
    """Return the journal records that put the unfinished messages of a restored backup on hold.

    Messages that have changed since the restore are skipped.
    """
    if not restore.held_before_s:
        return []
    return [
        held(messages, message.id, progress, restore.error(), restore.taken_at_s, now)
        for message, progress in messages.listed()
        if progress.state not in ENDED and not progress.before and restore.holds(progress.at)
    ]


def held(
    messages: Messages, id: str, progress: MessageProgress, why: AIPError, since: float, now: float
) -> Written:
    """Return the journal record that puts a message on hold. A release gives it `progress`."""
    error = to_record(why)
    on_hold = msgspec.structs.replace(
        progress,
        state=State.HELD,
        at=now,
        due_at=0.0,
        error=error,
        lease="",
        waits=(Wait("restored", RESTORED, error, since, 0.0),),
        is_stalled=False,
        before=msgspec.msgpack.encode(progress),
    )
    return messages.continued(id, on_hold)


def release(messages: Messages, id: str, now: float, skipped_until_s: float = 0.0) -> Written:
    """Return the journal record that resumes a message that was put on hold when its backup was restored.

    If the message is a repeating timer, its firings up to the time `skipped_until_s` are skipped.
    """
    message, held = messages.get(id)
    progress, held_s = unheld(held), max(0.0, now - held.waits[0].asked_at)
    waits = tuple(
        wait if wait.kind == "sleep" else msgspec.structs.replace(wait, due_at=wait.due_at + held_s)
        for wait in progress.waits
    )
    due_at = min(wait.due_at for wait in waits) if waits and progress.due_at else progress.due_at
    if progress.state is State.HELD and not waits:  # Journals up to version 4 have no `waits`, only `due_at`.
        due_at += held_s
    if message.timer and message.timer.repeats and due_at <= skipped_until_s:
        due_at = message.timer.next_due_at(due_at, skipped_until_s)
    owed = tuple(at for at in progress.owed if at > skipped_until_s)
    return messages.released(
        id, msgspec.structs.replace(progress, at=now, due_at=due_at, waits=waits, owed=owed), held_s
    )


def resolve(messages: Messages, id: str, now: float, until_s: float) -> Written:
    """Return the journal record that cancels a restored message, because the backed-up platform already did its work.

    A repeating timer is resumed instead, and skips its firings up to the time `until_s`.
    """
    timer = messages.get(id)[0].timer
    if timer and timer.repeats:
        return release(messages, id, now, until_s)
    error = to_record(Cancelled("this work has ended elsewhere, so it is not done again"))
    return messages.move(id, State.CANCELLED, now, error=error)
