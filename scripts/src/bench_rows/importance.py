"""Retention: the share of the evidence for later questions that is left in a memory that can hold half of a conversation.

Turns come one by one, without an importance. The reference gives all the same importance, so that the oldest go.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterator, Sequence

from aip.memory.contents import Contents
from aip.memory.items import Item

from .row import Row

GOAL = 0.8

Conversation = tuple[Sequence[Item], Sequence[Collection[int]]]
"""The turns, and for each question the ids of the turns that answer it."""


def retention_row(bench: str, conversations: Sequence[Conversation]) -> Row:
    kept, newest = (
        [share for one in conversations for share in _kept(one, estimated=estimated)]
        for estimated in (True, False)
    )
    return Row(
        bench,
        "evidence kept by a memory that holds half",
        statistics.fmean(kept),
        "share",
        "the newest half",
        statistics.fmean(newest),
        goal=GOAL,
        more_is_better=True,
        note=f"{len(kept)} questions about {len(conversations)} conversations",
    )


def _kept(conversation: Conversation, *, estimated: bool) -> Iterator[float]:
    turns, questions = conversation
    contents = Contents(items_max=len(turns) // 2)
    ids = {}
    for turn in turns:
        (ids[turn.id],), records = contents.decide_remember([turn.text], turn, estimated=estimated)
        for record in records:
            contents.fold(record)
    for evidence in filter(None, questions):
        yield statistics.fmean(ids[turn] in contents.items for turn in evidence)
