"""`Memory`, the agent that serves a memory. Every platform has one for each name, such as `memory/ada`.

    ada = ctx.memory("ada")
    new = await ada.remember(text="Ada moved to Oslo", person="ada@example.org", replaces=old)
    hits = await ada.recall(query="where does Ada live?")

A memory's contents are in its own journal on the control node, so they survive passivation, `aip down`, and upgrades of AIP. It
uses a language model only if it is asked to `consolidate`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from hashlib import blake2b
from itertools import batched
from typing import Any, ClassVar, NotRequired, TypeVar, cast

import msgspec
from typing_extensions import TypedDict

from ..agent import Agent, Context, capability
from ..agent.context import turn_of
from ..base.ids import as_written, name_of_key, owner_of_memory, person_name, project_of, type_of
from ..base.system import release_free_memory, user_name
from ..base.system.extras import require
from ..errors import InvalidPayload, NotFound, UsageError
from ..runtime.current_turn import current_turn
from ..runtime.guard.conversations import (
    conversation_mark,
    conversation_owner,
    is_of_another,
    may_keep,
    owner_name,
)
from ..runtime.guard.credential import NO_PERSON, owner_digest
from ..runtime.journal.log import JournalFailed
from ..runtime.new_message import CHAT
from ..storage.settings import Home
from .consolidation import KNOWN_MAX, request_for
from .contents import NAME_CHARS_MAX, RELATIONS_MAX as RELATIONS_IN_ALL_MAX, Contents, Erasure, check_count
from .facts import NewFact, pending, reply_before
from .items import Found, Item, Query, Relation
from .rows import ItemRow, RelationRow, Time, moment, relation_of, said_at_s, said_of, seconds
from .settings import STATIC
from .store import MemoryStore, folder_of, folders, size_of

R = TypeVar("R")
T = TypeVar("T")

HITS_MAX = 100  # The maximum number of hits per query. A model reads far fewer, and each must be ranked.
# The maximum number of items per page. With large texts, `ANSWER_BYTES_MAX` ends a page sooner.
HISTORY_MAX = 1_000
RELATIONS_MAX = 1_000
# The maximum size of the items in one response. Callers get the next page with `after`.
ANSWER_BYTES_MAX = 4 * 2**20
QUERY_CHARS_MAX = 4_000  # A longer query is a document; callers should search for its paragraphs.
# The maximum number of entries in each list of an erasure report. The counts cover all entries.
LISTED_MAX = 1_000
LISTED_CHARS_MAX = 200  # Texts in an erasure report are cut to this length; `item` returns the full text.
ASKED_CHARS_MAX = 200  # The end of the question that a message answers joins the search for known facts.
MARKS_IN_NOTE = 500  # A mark takes about 25 bytes, and a note has up to 16 KiB.
MODEL_S_MAX = 600.0  # The time limit of the model call that consolidates one message.


class Remembered(TypedDict):
    """An item with its source. Parts that are not known are left out."""

    id: int
    text: str
    at: str  # When the text was last said, in UTC.
    person: NotRequired[str]
    speaker: NotRequired[str]  # The agent that said the text to the person.
    session: NotRequired[str]
    run: NotRequired[str]
    importance: float
    pinned: NotRequired[bool]
    replaced_by: NotRequired[int]  # The item that corrects this one.
    sources: NotRequired[list[int]]  # The items that this item summarises.
    labels: NotRequired[list[str]]  # The caller's data labels when the item was stored, such as `secret`.
    earlier: NotRequired[list[Time]]  # The earlier times at which the text was said, oldest first.


class Hit(Remembered):
    """A found item. `reasons` has the shares of words, meaning, conversation, speaker, relation, time and reranker."""

    score: float
    weak: bool  # True if the hit is among the best available but matches the query poorly.
    reasons: dict[str, float]
    path: NotRequired[list[str]]  # The entities and relations that lead to the hit.
    outdated: NotRequired[bool]  # True if the text states a fact that was superseded since.


class Exchange(TypedDict):
    """A person's message that has no facts yet, with what a model needs in order to find them."""

    message: str
    asked: str  # The agent's reply before the message.
    at: str
    known: list[Remembered]


class Statement(TypedDict):
    id: int
    subject: str
    relation: str
    object: str
    at: str
    source: NotRequired[int]  # The item that states this relation.
    labels: NotRequired[list[str]]


class About(TypedDict):
    """The size of a memory."""

    name: str
    items: int
    replaced: int  # How many of the items have been replaced.
    relations: int
    size_bytes: int
    last_id: int
    persons: dict[str, int]


class Stored(TypedDict):
    """A memory on disk."""

    name: str
    key: str  # The key part of the memory's address.
    size_bytes: int


class Listed(TypedDict):
    """An item or a relation in the report of an erasure."""

    id: int
    text: str
    person: NotRequired[str]


class Erased(TypedDict):
    """The report of an erasure."""

    erased: int
    doubtful: int  # The number of entries that may refer to the person but were kept.
    anonymous: int  # The number of other entries of a shared memory that name neither a person nor a writer.
    erased_items: list[Listed]  # Filled only in a dry run.
    doubtful_items: list[Listed]


class Memory(Agent):
    """Remembers texts and relations, and finds them again by words, meaning, relation and time."""

    _leaving: ClassVar[int] = 0  # The number of memories in this process that are stopping.
    _home_of_test: ClassVar[Home | None] = None  # Set in a subclass by `aip.testing`.

    async def on_start(self, ctx: Context) -> None:
        require("memory", "a memory")  # The store would create its folder before it imports the index.
        self._home, self._address = Home.find(self._home_of_test), turn_of(ctx).agent
        self._store = await asyncio.to_thread(MemoryStore, folder_of(self._home, self._address), new_index)
        self._has_news = True
        self._embedding = asyncio.ensure_future(self._embed())

    async def _embed(self) -> None:
        """Compute the missing embeddings in the background. Until an item has an embedding, word search still finds it."""
        while self._has_news:  # New items may arrive while the last batch is returning to the event loop.
            self._has_news = False
            while await asyncio.to_thread(self._store.embed):
                continue

    def _embed_news(self) -> None:
        """Make sure that the background task computes the embeddings that the index has deferred."""
        self._has_news = True
        if self._embedding.done():
            self._embedding = asyncio.ensure_future(self._embed())

    async def on_stop(self, ctx: Context) -> None:
        self._embedding.cancel()
        Memory._leaving += 1
        try:
            await asyncio.to_thread(self._store.close)
        finally:
            Memory._leaving -= 1
        del self._store
        # Idle memories tend to stop together. Return free RAM to the OS only after the last has stopped.
        if not Memory._leaving:
            await asyncio.to_thread(release_free_memory)

    async def on_failure(self, ctx: Context, error: Exception) -> None:
        if isinstance(error, JournalFailed):
            await asyncio.to_thread(self._store.reopen)
            self._embed_news()

    def _check_writer(self, ctx: Context) -> None:
        if not may_keep(self._address, ctx.labels):
            raise UsageError(
                "nothing was stored: a temporary chat cannot add to a memory that outlasts it",
                hint="begin a chat that is not temporary, or store it in the chat's own `ctx.memory()`",
            )

    @capability
    async def remember(
        self,
        text: str | list[str | ItemRow],
        ctx: Context,
        person: str = "",
        speaker: str = "",
        session: str = "",
        importance: float | None = None,
        pinned: bool = False,
        replaces: int | list[int] | None = None,
        sources: list[int] | None = None,
        at: str | float | datetime = "",
    ) -> int | list[int]:
        """Remember a text, or a list of texts, and return the id or ids. The same text from the same person is one item.

        `person` is whom it is from or about, `speaker` an agent that said it to them, `at` when it was said (default: now).
        `replaces` names items that it corrects, `sources` those that it summarises. A full memory forgets what is least
        important, and never what is `pinned`; `importance` (0 to 1) is estimated unless given.
        For a whole conversation, the list has rows such as {"text": …, "person": …, "at": …}.
        """
        self._check_writer(ctx)
        now_s, run, labels = time.time(), ctx.run, await ctx.data_labels()
        like = Item(
            id=0,
            text="",
            at_s=said_at_s(at, now_s),
            person=person,
            speaker=speaker,
            session=session,
            run=run,
            importance=importance or 0.0,
            pinned=pinned,
            sources=tuple(sources or ()),
            labels=tuple(labels),
            calls=(_call_digest(ctx, session),) if at == "" else (),
            chats=_chats(ctx),
            writer="" if person else _writer(ctx),
        )
        old = [replaces] if isinstance(replaces, int) else replaces or ()
        texts: Sequence[Any] = [text] if isinstance(text, str) else text
        # Imported rows also go through `remember`, and have no capability of their own. So a policy that forbids `remember`
        # forbids imports too.
        if all(isinstance(entry, str) for entry in texts):
            ids = await asyncio.to_thread(
                self._store.remember, texts, like, old, estimated=importance is None
            )
        elif old:
            raise InvalidPayload("`replaces` cannot be used with rows", hint="pass `text` as a string")
        else:
            shared: dict[str, Any] = {**_remembered(like)}
            if at == "":
                del shared["at"]
            if importance is None:
                del shared["importance"]
            rows = [
                cast(ItemRow, shared | ({"text": entry} if isinstance(entry, str) else entry))
                for entry in texts
            ]
            checked = await asyncio.to_thread(
                _checked, rows, lambda row: said_of(row, now_s, run, labels, like.chats, like.writer)
            )
            ids = await asyncio.to_thread(self._store.remember_rows, checked)
        # The index may defer the embeddings of a batch, so start the background task that computes them. A single text is
        # deferred only behind a backlog, and the task is then already running.
        if len(texts) > 1:
            self._embed_news()
        return ids[0] if isinstance(text, str) else ids

    @capability
    async def recall(
        self,
        query: str,
        ctx: Context,
        limit: int = 10,
        near: str = "",
        since: str = "",
        until: str = "",
        person: str = "",
        session: str = "",
    ) -> list[Hit]:
        """Find what fits a question best. Corrected items are left out.

        `near` names a thing whose relations count. `since` and `until` are days or times such as 2026-03-01, in UTC.
        """
        if not query.strip() or len(query) > QUERY_CHARS_MAX:
            raise InvalidPayload(
                f"invalid length of the question: {len(query)} characters",
                hint=f"write 1 to {QUERY_CHARS_MAX} characters",
            )
        search = Query(
            text=query,
            limit=_within(limit, HITS_MAX),
            near=near,
            since_s=seconds("since", since),
            until_s=seconds("until", until, is_end=True),
            session=session,
            person=person,
            now_s=time.time(),
        )
        hits = await asyncio.to_thread(self._store.recall, search)
        await _pass_on(ctx, [item for item, _ in hits])
        return [_hit(item, match) for item, match in hits]

    @capability
    async def consolidate(
        self, key: str, id: int, session: str, model: str, ctx: Context, reply: int = 0
    ) -> list[int]:
        """Have a model of the caller's plan turn the message `id` in the memory `key` into facts. Returns their ids.

        Args:
            key: The part of the memory's address after the slash.
            id: The item of the person's message.
            session: The session in which it was said.
            model: A name in the plan's `models`.
            reply: The item of the agent's reply, if there is one.
        """
        # This capability is not durable, since its records would keep a copy of the message after its conversation is deleted.
        # A retry calls the model again only if no facts were stored.
        memory, which = as_written(f"{type_of(ctx.agent)}/{key}"), {"id": id, "session": session}
        if memory == ctx.agent:
            raise InvalidPayload(
                "a memory cannot wait for itself", hint="send this to a memory with another name"
            )
        if not (exchange := await ctx.call(memory, "exchange", which)):
            return []
        target = model if "/" in model or model.startswith("models.") else f"models.{model}"
        answer = await ctx.call(target, "chat", request_for(**exchange), timeout_s=MODEL_S_MAX)
        if not (found := await asyncio.to_thread(_checked_facts, answer["parsed"]["facts"], exchange)):
            return []
        return list(await ctx.call(memory, "remember_facts", {"facts": found, "reply": reply, **which}))

    @capability
    async def exchange(self, id: int, session: str, ctx: Context) -> Exchange | None:
        """The message `id` with the facts that it may concern, or None if it was forgotten or has its facts already.

        Args:
            id: The item of the person's message.
            session: The session in which it was said.
        """

        def choose(contents: Contents) -> list[Item]:
            said = pending(contents, id, session)
            return [said, *filter(None, [reply_before(contents, said)])] if said else []

        if not (items := await asyncio.to_thread(self._store.read, choose)):
            return None
        said, asked = items[0], items[1].text if items[1:] else ""
        text = f"{said.text[:QUERY_CHARS_MAX]} {asked[-ASKED_CHARS_MAX:]}"
        known = await asyncio.to_thread(self._store.known_facts, Query(text, KNOWN_MAX, person=said.person))
        await _pass_on(ctx, [*items, *known])
        return {
            "message": said.text,
            "asked": asked,
            "at": moment(said.at_s),
            "known": list(map(_remembered, known)),
        }

    @capability
    async def remember_facts(
        self, facts: list[NewFact], id: int, session: str, ctx: Context, reply: int = 0
    ) -> list[int]:
        """Store the facts that the message `id` states, unless it was forgotten or has its facts already. Returns their ids.

        Args:
            facts: Each fact's `text`, and in `replaces` the ids of the facts that it contradicts.
            id: The item of the person's message.
            session: The session in which it was said.
            reply: The item of the agent's reply, if there is one.
        """
        check_count(len(facts), "facts")
        ids = await asyncio.to_thread(
            self._store.remember_facts, facts, id, reply, session, await ctx.data_labels()
        )
        self._embed_news()
        return ids

    @capability
    async def relate(
        self,
        subject: str,
        relation: str,
        object: str,
        ctx: Context,
        source: int = 0,
        at: str = "",
        labels: list[str] | None = None,
        more: list[RelationRow] | None = None,
    ) -> int:
        """Remember a relation between two things, such as Ada, "lives in", Oslo, and return its id.

        `source` is the item that says so, and `at` the time. `labels` are added to the caller's. `more` has further relations.
        """
        self._check_writer(ctx)
        now_s, inherited = time.time(), await ctx.data_labels()
        first = RelationRow(
            subject=subject, relation=relation, object=object, source=source, at=at, labels=labels or []
        )
        chats, writer = _chats(ctx), _writer(ctx)
        stated = [relation_of(first, now_s, inherited, chats, writer)]
        if more:
            stated += _checked(more, lambda row: relation_of(row, now_s, inherited, chats, writer))
        return (await asyncio.to_thread(self._store.relate_rows, stated))[0]

    @capability
    async def relations(
        self,
        ctx: Context,
        subject: str = "",
        relation: str = "",
        object: str = "",
        to: str = "",
        after: int = 0,
        limit: int = 100,
    ) -> list[Statement]:
        """Relations with these parts; any part may be left out. With `to`, those that lead from the subject to that thing.

        Without a part they come in the order of their ids, and `after` is the last id of the page before.
        """
        if to and not subject:
            raise InvalidPayload("a path needs a subject to start from", hint="pass `subject` with `to`")
        if to and (relation or object):
            raise InvalidPayload(
                "a path cannot be filtered: it follows all relations",
                hint="with `to`, pass `subject` but neither `relation` nor `object`",
            )
        if after and (subject or relation or object):
            raise InvalidPayload(
                "`after` cannot be used with a filter: it pages through all relations",
                hint="omit `after`, and increase `limit` to get more matches",
            )
        most = _within(limit, RELATIONS_MAX)
        if subject or relation or object:
            matches = await asyncio.to_thread(self._store.relations, subject, relation, object, to, most)
        else:
            matches = await asyncio.to_thread(self._store.all_relations, after, most)
        await _pass_on(ctx, matches)
        return [_statement(match) for match in matches]

    @capability
    async def graph(self, ctx: Context) -> str:
        """All relations in GraphML, for other tools."""
        await _pass_on(ctx, await asyncio.to_thread(self._store.all_relations, 0, RELATIONS_IN_ALL_MAX))
        return await asyncio.to_thread(self._store.graphml)

    @capability
    async def history(
        self,
        ctx: Context,
        person: str = "",
        session: str = "",
        since: str = "",
        until: str = "",
        after: int = 0,
        limit: int = 100,
    ) -> list[Remembered]:
        """Items in the order in which they came, with those that were corrected. `after` is the last id of the page before."""
        since_s, until_s = seconds("since", since), seconds("until", until, is_end=True)
        most = _within(limit, HISTORY_MAX)

        def choose(contents: Contents) -> list[Item]:
            page: list[Item] = []
            size = 0
            for item in contents.items.values():
                if (
                    item.id > after
                    and (not person or item.person == person)
                    and any(
                        session in ("", said_in)
                        and (since_s is None or at_s >= since_s)
                        and (until_s is None or at_s < until_s)
                        for at_s, said_in in item.times
                    )
                ):
                    size += len(msgspec.json.encode(item))
                    if len(page) == most or (page and size > ANSWER_BYTES_MAX):
                        break
                    page.append(item)
            return page

        items = await asyncio.to_thread(self._store.read, choose)
        await _pass_on(ctx, items)
        return [_remembered(item) for item in items]

    @capability
    async def item(self, id: int, ctx: Context) -> Remembered:
        """One item."""
        items = await asyncio.to_thread(
            self._store.read, lambda contents: [item for item in (contents.items.get(id),) if item]
        )
        if not items:
            raise NotFound(f"there is no item {id}, or it was forgotten")
        await _pass_on(ctx, items)
        return _remembered(items[0])

    @capability
    async def forget(self, ids: list[int]) -> int:
        """Forget items and relations, with what was made of them. A fact takes its sources with it. Returns how many went."""
        return await self._noted(current_turn().context, partial(self._store.forget, ids))

    async def _noted(self, ctx: Context, remove: Callable[[], T]) -> T:
        """Call `remove`, and write the marks of what it has removed to the audit log. A restore removes those entries again."""
        result = await asyncio.to_thread(remove)
        for rows in batched(await asyncio.to_thread(self._store.take_forgotten), MARKS_IN_NOTE, strict=False):
            await ctx.note("memory.forgotten", {"rows": rows})
        return result

    @capability
    async def erase(
        self,
        person: str,
        ctx: Context,
        dry_run: bool = False,
        report: bool = False,
        session: str = "",
        marks: list[tuple[int, int]] | None = None,
    ) -> int | Erased:
        """Forget what is from or about a person or unmistakably names them, and remove it from disk. Returns how much went.

        Their own memory goes as a whole. `dry_run` changes nothing. `report` also lists doubtful mentions, which stay.
        With `session`, only what was said in that session goes, with its facts. A restore gives `marks` from the audit log.
        """
        if marks and not dry_run:
            return await self._noted(ctx, partial(self._store.erase_marked, marks))
        if session:
            if dry_run or report:
                raise InvalidPayload(
                    "`session` cannot be combined with `dry_run` or `report`",
                    hint="`history` lists a session",
                )
            return await self._noted(ctx, partial(self._store.erase_session, session))
        if len(person) > NAME_CHARS_MAX:
            raise InvalidPayload(f"`person` has {len(person)} characters; the limit is {NAME_CHARS_MAX}")
        name = name_of_key(self._address.partition("/")[2])
        user = f"user:{person.strip().removeprefix('user:')}"
        owner = conversation_owner(self._address).casefold()
        # A long id is shortened in an address, and the end of a chat knows only that form.
        if owner and owner in (owner_name(user).casefold(), user.casefold()):
            # This memory belongs to one of the person's conversations. Passing the person's id as its name erases all of it.
            name = user
        erasure = await self._noted(ctx, partial(self._store.erase, person, name, dry_run=dry_run))
        return await self._report(erasure, ctx, dry_run) if report else len(erasure.gone)

    async def _report(self, erasure: Erasure, ctx: Context, is_dry: bool) -> Erased:
        gone, doubtful = erasure.gone if is_dry else [], erasure.doubtful
        is_guarded = project_of(self._address) or "admin" in ctx.principal.roles
        owner = owner_of_memory(self._address) if is_guarded else ""
        if (owner and owner != person_name(ctx.principal.id)) or is_of_another(
            self._address, ctx.principal.id
        ):
            # The caller, such as an administrator, may erase from this memory but may not read it. So list no items. Also hide
            # the number of possible matches (`doubtful`), which would reveal whether a word occurs in the memory.
            gone, doubtful = [], []
        await _pass_on(ctx, [*gone[:LISTED_MAX], *doubtful[:LISTED_MAX]])
        return {
            "erased": len(erasure.gone),
            "doubtful": len(doubtful),
            "anonymous": 0
            if owner_of_memory(self._address) or conversation_owner(self._address)
            else erasure.anonymous,
            "erased_items": [_listed(entry) for entry in gone[:LISTED_MAX]],
            "doubtful_items": [_listed(entry) for entry in doubtful[:LISTED_MAX]],
        }

    @capability
    async def about(self) -> About:
        """The size of this memory, and whose items it has."""
        return await asyncio.to_thread(self._about)

    def _about(self) -> About:
        contents = self._store.contents
        persons: dict[str, int] = {}

        def count(_: Contents) -> list[Item]:
            for item in contents.items.values():
                persons[item.person] = persons.get(item.person, 0) + 1
            return []

        self._store.read(count)
        return {
            "name": name_of_key(self._address.partition("/")[2]),
            "items": len(contents.items),
            "replaced": sum(1 for item in contents.items.values() if item.replaced_by),
            "relations": len(contents.relations),
            "size_bytes": contents.size_bytes,
            "last_id": contents.last_id,
            "persons": persons,
        }

    @capability
    async def memories(self, ctx: Context) -> list[Stored]:
        """The memories of this project that have contents, by name. Those of others' conversations are for admins."""
        stored, who = await asyncio.to_thread(_stored, self._home, project_of(self._address)), ctx.principal
        if "admin" in who.roles or who.id == f"user:{user_name()}":
            return stored
        return [memory for memory in stored if not is_of_another(f"memory/{memory['key']}", who.id)]


# An agent that lists a memory among its tools is not offered the steps of consolidation.
for _step in ("consolidate", "exchange", "remember_facts"):
    Memory.capabilities[_step].offered_as = {"named_only": True}


async def _pass_on(ctx: Context, found: Sequence[Item | Relation]) -> None:
    """Add the data labels of the items that the caller is about to read to the caller's run."""
    if labels := {label for entry in found for label in entry.labels}:
        await ctx.data_labels(*sorted(labels))


def _stored(home: Home, project: str) -> list[Stored]:
    stored = [
        Stored(name=name_of_key(path.name), key=path.name, size_bytes=size_of(path))
        for path in folders(home, project)
    ]
    return sorted(stored, key=lambda memory: memory["name"])


def new_index() -> Any:
    """Create an empty search index that uses this platform's embedding and reranker models."""
    from .embedding import embedding_model
    from .reranker import reranker
    from .search import MemorySearch  # Import the search libraries only in processes that host memories.

    home = Home.find()
    return MemorySearch(embedding_model(home), reranker(home))


def _checked_facts(proposed: Sequence[NewFact], exchange: Exchange) -> list[NewFact]:
    from .embedding import embedding_model, load
    from .fact_checks import checked

    # Each model has its own scale of similarity, so the checks use the static one unless embeddings are off.
    return checked(proposed, exchange, load(STATIC) if embedding_model(Home.find()) else None)


def _within(limit: int, most: int) -> int:
    if not 0 < limit <= most:
        raise InvalidPayload(f"limit {limit} is out of range", hint=f"write 1 to {most}")
    return limit


def _checked(rows: Sequence[R], check: Callable[[R], T]) -> list[T]:
    check_count(len(rows), "rows")
    checked = []
    for number, row in enumerate(rows, 1):
        try:
            checked.append(check(row))
        except InvalidPayload as error:
            raise InvalidPayload(f"row {number}: {error.message}", hint=error.hint) from None
    return checked


def _chats(ctx: Context) -> tuple[str, ...]:
    """Return the `chats` of a new entry: the mark of the conversation whose work adds it, if there is one."""
    mark = conversation_mark(ctx.labels.get(CHAT, "").partition(" ")[2])
    return (mark,) if mark else ()


def _writer(ctx: Context) -> str:
    return owner_digest(ctx.principal.id) if turn_of(ctx).is_personal else NO_PERSON


def _call_digest(ctx: Context, session: str) -> int:
    return int.from_bytes(blake2b(f"{ctx.idempotency_key}\0{session}".encode(), digest_size=7).digest())


def _known(fields: dict[str, Any]) -> Any:
    """Drop the fields with empty values, except for those that a response always includes."""
    return {
        name: value
        for name, value in fields.items()
        if value or name in ("id", "importance", "score", "weak")
    }


def _remembered(item: Item) -> Remembered:
    fields = msgspec.structs.asdict(item)
    fields["at"] = moment(fields.pop("at_s"))
    fields["earlier"] = [_known({"at": moment(at_s), "session": session}) for at_s, session in item.earlier]
    del fields["calls"], fields["chats"], fields["writer"]
    view: Remembered = _known({**fields, "sources": list(item.sources), "labels": list(item.labels)})
    return view


def _listed(entry: Item | Relation) -> Listed:
    if isinstance(entry, Item):
        listed: Listed = _known(
            {"id": entry.id, "text": entry.text[:LISTED_CHARS_MAX], "person": entry.person}
        )
        return listed
    return {"id": entry.id, "text": f"{entry.subject} · {entry.relation} · {entry.object}"[:LISTED_CHARS_MAX]}


def _hit(item: Item, found: Found) -> Hit:
    fields: dict[str, Any] = {**_remembered(item), "score": round(found.score, 3), "weak": found.weak}
    fields["reasons"] = {name: round(share, 3) for name, share in found.reasons.items()}
    if found.path:
        fields["path"] = list(found.path)
    if found.outdated:
        fields["outdated"] = True
    return cast(Hit, fields)


def _statement(relation: Relation) -> Statement:
    fields = msgspec.structs.asdict(relation)
    fields["at"] = moment(fields.pop("at_s"))
    del fields["chats"], fields["writer"]
    view: Statement = _known({**fields, "labels": list(relation.labels)})
    return view
