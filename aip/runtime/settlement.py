"""Decides what an ending does to the things that are still open. This is the place to learn what outlasts an ending.

Work rarely ends with nothing open. A cancelled service has a backlog, a failed run has charged two of its three customers, and a
run that is due for retention still waits for a person. Two rules hold for all of them: an ending loses nothing, and it pays
nothing unasked. So the code of an ending only finds its open things and names their kinds, and `settle` gives each its fate:

    for message in settle(Ending.CANCELLATION, messages, kind_of)[Fate.WITHDRAW]:
        refuse(message)

    withdraw     It will not happen. It ends visibly, before the ending returns.
    compensate   It has happened, and its author has said how to undo it.
    list         It stays, and is listed until a person continues or dismisses it.
    keep         It stays as it is, and goes on by itself or with the next submission.
    remove       Its data is deleted.

                        cancellation   failure      retention   deletion
    waiting message     withdraw       keep         keep        keep
    timer               withdraw       keep         keep        keep
    approval            withdraw       withdraw     list        list
    doubt               list           list         list        remove
    dead letter         list           list         list        remove
    stranded work       list           list         list        remove
    restored work       withdraw       list         list        list
    finished item       compensate     compensate   remove      remove
    unfinished item     withdraw       withdraw     remove      remove
    state               keep           keep         remove      remove
    state of a service  keep           keep         keep        remove
    result              keep           keep         remove      remove

`aip gc` is retention with an age of the operator's choice, and so it has no column. A deletion names its run or its states, and
that is a person's decision about the work in them which has stopped. Work that can still go on is cancelled first.

Records go together or not at all: a retry of a dead letter needs its steps, the records of its effects and its code, or it would
pay again. So `obstacle` lets an ending remove a run, a conversation or a transcript only if it may remove each thing that refers
to it.

Listed work is never too old. After `OVERDUE_S` it raises an alert, and a message among it moves to disk, so that it takes no room
from new work (`messaging/failures.py`). This module does no I/O.

Source: Garcia-Molina and Salem, "Sagas" (1987), on compensating exactly the steps that have finished.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, StrEnum, auto

OVERDUE_S = 30 * 86_400.0  # This outlasts an operator's holiday.


class Ending(Enum):
    CANCELLATION = auto()
    FAILURE = auto()
    RETENTION = auto()  # A retention time is over, or the age that `aip gc` was given.
    DELETION = auto()  # A person deletes a run or a service's states by name.


class Open(StrEnum):
    """The kinds of things that an ending finds. A value names its kind in messages and between processes."""

    MESSAGE = "a waiting message"  # It is queued, at work, or waits for its next attempt.
    TIMER = "a timer"  # Work that sleeps counts as one.
    APPROVAL = "an approval"  # A question to a person counts as one.
    DOUBT = "an effect in doubt"
    DEAD_LETTER = "a dead letter"
    STRANDED = "stranded work"  # A half-paid run, an abandoned call, or planned times that have not run.
    RESTORED = "restored work"  # A restore or a release has put it on hold.
    FINISHED_ITEM = (
        "a finished item"  # A task or an item of a `for_each` has succeeded, and has a compensation.
    )
    UNFINISHED_ITEM = "an unfinished item"
    STATE = "an agent's state"
    SERVICE_STATE = (
        "a service's state"  # It belongs to no single run, so the deletion of a run does not name it.
    )
    RESULT = "a result"  # The work has ended, and waits for neither a decision nor a time.


class Fate(Enum):
    WITHDRAW = auto()
    COMPENSATE = auto()
    LIST = auto()
    KEEP = auto()
    REMOVE = auto()


FATES: Mapping[Ending, Mapping[Fate, tuple[Open, ...]]] = {
    Ending.CANCELLATION: {
        Fate.WITHDRAW: (Open.MESSAGE, Open.TIMER, Open.APPROVAL, Open.RESTORED, Open.UNFINISHED_ITEM),
        Fate.COMPENSATE: (Open.FINISHED_ITEM,),
        Fate.LIST: (Open.DOUBT, Open.DEAD_LETTER, Open.STRANDED),
        Fate.KEEP: (Open.STATE, Open.SERVICE_STATE, Open.RESULT),
    },
    Ending.FAILURE: {
        Fate.WITHDRAW: (Open.APPROVAL, Open.UNFINISHED_ITEM),
        Fate.COMPENSATE: (Open.FINISHED_ITEM,),
        Fate.LIST: (Open.DOUBT, Open.DEAD_LETTER, Open.STRANDED, Open.RESTORED),
        Fate.KEEP: (Open.MESSAGE, Open.TIMER, Open.STATE, Open.SERVICE_STATE, Open.RESULT),
    },
    Ending.RETENTION: {
        Fate.LIST: (Open.APPROVAL, Open.DOUBT, Open.DEAD_LETTER, Open.STRANDED, Open.RESTORED),
        Fate.KEEP: (Open.MESSAGE, Open.TIMER, Open.SERVICE_STATE),
        Fate.REMOVE: (Open.FINISHED_ITEM, Open.UNFINISHED_ITEM, Open.STATE, Open.RESULT),
    },
    Ending.DELETION: {
        Fate.LIST: (Open.APPROVAL, Open.RESTORED),
        Fate.KEEP: (Open.MESSAGE, Open.TIMER),
        Fate.REMOVE: (
            *(Open.DOUBT, Open.DEAD_LETTER, Open.STRANDED, Open.SERVICE_STATE),
            *(Open.FINISHED_ITEM, Open.UNFINISHED_ITEM, Open.STATE, Open.RESULT),
        ),
    },
}
_FATES = {
    (ending, kind): fate for ending, row in FATES.items() for fate, kinds in row.items() for kind in kinds
}


def fate(ending: Ending, kind: Open) -> Fate:
    return _FATES[ending, kind]


def settle[T](ending: Ending, things: Iterable[T], kind_of: Callable[[T], Open]) -> dict[Fate, list[T]]:
    """Return the things by their fates, in their order. Each fate has a list, which may be empty."""
    settled: dict[Fate, list[T]] = {fate: [] for fate in Fate}
    for thing in things:
        settled[fate(ending, kind_of(thing))].append(thing)
    return settled


def obstacle(ending: Ending, kinds: Iterable[Open]) -> Open | None:
    """Return the first of `kinds` that outlasts the ending, or None if the records that they refer to may be removed."""
    return next((kind for kind in kinds if fate(ending, kind) is not Fate.REMOVE), None)
