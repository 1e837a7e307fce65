"""Facts: short statements that a model has made of a person's exchanges with an agent (`consolidation.py`).

A fact is an item whose `speaker` is `FACT`. Its `sources` are the person's message and the agent's reply, and it has the time and
session of that message. A newer fact replaces the one that it contradicts or repeats, so each subject is a chain of items with
one current end. The exchanges stay as they are, since a fact may omit their details. `outdated_by` tells which of them state
what no longer holds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NotRequired

from msgspec.structs import replace
from typing_extensions import TypedDict

from ..runtime.guard.conversations import conversation_mark
from .contents import Contents, ItemsRecord, Record, RelationRecord, check_item, digest_of
from .items import FACT, Found, Item, Relation

IMPORTANCE = 0.85  # This is above every estimate, so a full memory evicts exchanges before facts.
FACTS_SHARE = 0.6  # Facts take at most this share of the places in a recall, so that details are found too.
ITEMS_BACK_MAX = 200  # This many earlier items are searched for the reply that a message answers.


class NewFact(TypedDict):
    """A fact to store. `replaces` has the ids of the facts that it contradicts."""

    text: str
    replaces: NotRequired[list[int]]


def facts_in(contents: Contents) -> Iterator[Item]:
    return (item for item in contents.items.values() if item.speaker == FACT)


def current_facts(contents: Contents, person: str) -> Iterator[Item]:
    return (fact for fact in facts_in(contents) if fact.person == person and not fact.replaced_by)


def newest(contents: Contents, fact: Item) -> Item | None:
    """Return the current end of a fact's chain, or None if that was forgotten."""
    current: Item | None = fact
    while current is not None and current.replaced_by:
        current = contents.items.get(current.replaced_by)
    return current


def pending(contents: Contents, id: int, session: str) -> Item | None:
    """Return the message `id` as it was last said in `session`, or None if that was forgotten or has its facts already."""
    said = contents.items.get(id)
    times = [at_s for at_s, said_in in said.times if said_in == session] if said else []
    if said is None or not times:
        return None
    if any(
        id in fact.sources and (fact.at_s, fact.session) == (times[-1], session)
        for fact in facts_in(contents)
    ):
        return None
    return replace(said, at_s=times[-1], session=session, earlier=())


def reply_before(contents: Contents, said: Item) -> Item | None:
    """Return the agent's last reply before `said` in the same session. It may be the question that `said` answers."""
    earlier = filter(
        None, map(contents.items.get, range(max(0, said.id - ITEMS_BACK_MAX), contents.last_id + 1))
    )
    replies = [
        (at_s, item.id)
        for item in earlier
        if item.speaker not in ("", FACT) and item.person == said.person
        for at_s, session in item.times
        if session == said.session and at_s < said.at_s
    ]
    return contents.items[max(replies)[1]] if replies else None


def decide_facts(
    contents: Contents, facts: Sequence[NewFact], id: int, reply: int, session: str, labels: Collection[str]
) -> tuple[list[int], list[Record]]:
    """Return the ids of the facts that the message `id` states, and the records that store them all at once.

    Nothing is stored unless the message is `pending`. So a retry changes nothing, and a deleted conversation gets no facts.
    """
    if (said := pending(contents, id, session)) is None:
        return [], []
    # A reply that is given often, such as "Noted.", says nothing about this exchange.
    sources = [said, *(item for item in [contents.items.get(reply)] if item and not item.earlier)]
    current = list(current_facts(contents, said.person))
    like = Item(0, "", said.at_s, said.person, FACT, session, said.run, IMPORTANCE)
    like = replace(like, sources=tuple(item.id for item in sources))
    like = replace(like, labels=tuple(sorted(set(labels).union(*(item.labels for item in sources)))))
    new, changed = dict[bytes, Item](), dict[int, Item]()
    for fact in facts:
        check_item(item := replace(like, id=contents.last_id + len(new) + 1, text=fact["text"].strip()))
        if (digest := digest_of(item)) in new:
            continue
        rivals = [old for old in current if old.id in fact.get("replaces", ()) or digest_of(old) == digest]
        # Consolidation can run late, such as after a spent budget. What was said last holds all the same.
        if later := [old for old in rivals if old.at_s > item.at_s]:
            item = replace(item, replaced_by=later[0].id)
        else:
            changed |= {old.id: replace(old, replaced_by=item.id) for old in rivals if old.id not in changed}
        new[digest] = item
    ids = [item.id for item in new.values()]
    return ids, contents.decide_put([*changed.values(), *new.values()], kept=like.sources)


def decide_forget_session(contents: Contents, session: str) -> list[Record]:
    """Return the records that remove all that was said in `session`. A text that was also said elsewhere loses only this time.

    If `session` is the key of a conversation, this covers all that the conversation has added, in whichever session.
    """
    mark, gone, kept = conversation_mark(f"/{session}"), list[int](), list[Record]()
    entries: list[Item | Relation] = [*contents.items.values(), *contents.relations.values()]
    for entry in entries:
        left = entry
        if mark in entry.chats:
            left = replace(entry, chats=tuple(chat for chat in entry.chats if chat != mark))
        others = [time for time in left.times if time[1] != session] if isinstance(left, Item) else None
        if others == [] or (entry.chats and not left.chats):
            gone.append(entry.id)
            continue
        if isinstance(left, Item) and others and len(others) < len(left.times):
            left = replace(left, at_s=others[-1][0], session=others[-1][1], earlier=tuple(others[:-1]))
        if left is not entry:
            kept.append(ItemsRecord([left]) if isinstance(left, Item) else RelationRecord(left))
    return [*kept, *contents.decide_forget(gone)]


def with_grounds(contents: Contents, ids: Collection[int]) -> set[int]:
    """Return `ids`, with the earlier versions and the sources of the facts among them. These would tell the same."""
    chosen, others = list[Item](), list[Item]()
    for fact in facts_in(contents):
        version: Item | None = fact
        while version is not None and version.id not in ids:
            version = contents.items.get(version.replaced_by)
        (others if version is None else chosen).append(fact)
    # One item can be the message of several exchanges, as "yes" is. It stays for the facts of the other exchanges.
    times = {(fact.at_s, fact.session) for fact in chosen}
    needed = {id for fact in others if (fact.at_s, fact.session) not in times for id in fact.sources[:1]}
    return {*ids, *(id for fact in chosen for id in (fact.id, *fact.sources) if id not in needed)}


def outdated_by(contents: Contents) -> dict[int, Item | None]:
    """Map the id of each exchange that states a superseded fact to the fact that holds now, or to None if that was forgotten."""
    outdated: dict[int, Item | None] = {}
    for fact in contents.replaced():
        if fact.speaker == FACT:
            current = newest(contents, fact)
            if current is None or digest_of(current) != digest_of(fact):
                outdated |= dict.fromkeys(
                    set(fact.sources).difference(current.sources if current else ()), current
                )
    return outdated


def with_facts(
    hits: Sequence[tuple[Item, Found]], facts: Sequence[tuple[Item, Found]], contents: Contents, limit: int
) -> list[tuple[Item, Found]]:
    """Add facts to the `hits` of a search, which are those of a memory without a model. `facts` are its hits among facts.

    A hit that is outdated is marked, and brings the fact that holds now, even if the question has no word of that fact. A fact
    needs a free place, or that of an agent's reply. Only if all of the person's words are outdated or weak may one fact push the
    last hit out. The best hit stays first, unless it is weak or the fact that matches the question best has superseded it.
    """
    outdated = outdated_by(contents)
    hits = [(item, replace(found, outdated=item.id in outdated)) for item, found in hits]
    strong = {fact.id: (fact, found) for fact, found in facts if not found.weak}
    successors = {
        fact.id: (fact, replace(found, id=fact.id, outdated=False))
        for item, found in hits
        if (fact := outdated.get(item.id)) and not found.weak
    }
    is_led = bool(hits and strong) and (hits[0][1].weak or outdated.get(hits[0][0].id) is facts[0][0])
    added = strong | successors if is_led else successors | strong
    added = added or {fact.id: (fact, found) for fact, found in facts[:1]}
    spare = [hit for hit in hits[1:] if hit[0].speaker]
    is_stale = all(item.speaker or found.outdated or found.weak for item, found in hits)
    places = max(is_stale and bool(is_led or successors), limit - len(hits) + len(spare))
    chosen = list(added.values())[: min(places, max(1, round(FACTS_SHARE * limit)))]
    while spare and len(hits) + len(chosen) > limit:
        hits.remove(spare.pop())
    return [*chosen[:is_led], *hits[:1], *chosen[is_led:], *hits[1:]][:limit]
