"""Finds and, on request, erases mentions of a person in other people's data, such as a customer in a webhook event.

A mention is the person's email address, telephone number, code (`cust-4711`) or prefixed id (`user:will`); see
`aip/memory/persons.py`. A record with a mention may concern other people and may still be needed, so `aip erase` only reports
the record unless `--mentions` is given.

The messages and transcripts of an agent that is the person's as a whole (`OwnedAgents`) are found in the same search. They need
no mention, and are erased without `--mentions` once their work has ended.

The search has no index: it reads all messages, conversations, transcripts, services' logs and the audit log.
"""

from __future__ import annotations

import json
import math
import re
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING

from aip.actors.base.run_log import remove_lines
from aip.actors.clients.broker import ChatCaller, Naming

from ..base.ids import EVENTS, person_name
from ..base.principals import is_same, kind_of
from ..errors import NotFound
from ..governance.audit.content import ANYBODY, CONTENT, holder_of
from ..governance.audit.entry import batch_by
from ..governance.audit.erasure import Vault
from ..governance.audit.feed import ROWS_MAX
from ..governance.audit.segments import lines, log_path
from ..memory.persons import Mentions
from ..messaging.states import ENDED
from ..orchestration.stored_runs.transcript_reader import TranscriptReader
from ..runtime.guard.conversations import conversation_mark, owner_name
from ..runtime.state.owners import OwnedAgents
from ..runtime.transcripts import lifetime
from ..runtime.transcripts.step_log import Log
from ..runtime.turns.audit_note import PERSONAL
from ..storage import stores
from ..storage.stores.store import Store
from .conversations import tenants_with_messages

if TYPE_CHECKING:
    from .connection import Connection

NAMED_MAX = 5  # The maximum number of ids in one line of a report.
# Matches the key of the agent that a trigger creates for one event.
_EVENT_KEY = re.compile(r"[/:](event-[0-9a-f]{24})\Z")

Record = tuple[
    str, str, str
]  # The kind of a record, its tenant or run, and its id. A log line's id is its time.
Kept = tuple[str, str, list[str]]  # The fields of a `KeptData`.


def places(*kept_in: Store) -> list[str]:
    """Return the folders of these stores, relative to the data directory."""
    return [store.relative() for store in kept_in]


# The stores in which a message, a conversation or a transcript leaves data.
OF_WORK = places(
    stores.MESSAGES,
    stores.PARTITIONS,
    stores.ATTACHMENTS,
    stores.STEPS,
    stores.TRANSCRIPTS,
    stores.CHECKPOINTS,
    stores.RULE_MEMORY,
)


class Mentioned:
    """Finds the mentions of a person in other people's messages, conversations and transcripts, and in services' logs.

    The result is a snapshot. The search skips `runs`, the person's own runs. It covers the logs of `services`.
    """

    def __init__(
        self, platform: Connection, owned: OwnedAgents, runs: Collection[str], services: Collection[str]
    ) -> None:
        person, self._owned = owned.person, owned
        self._platform, self._person, self._mentions = platform, person, Mentions(person)
        self._services = services
        self._messages: list[tuple[str, Naming]] = []  # Pairs of a tenant and a message.
        self._chats: list[tuple[str, Naming]] = []
        broker = platform.broker
        for tenant in tenants_with_messages(platform.home):
            self._messages += [
                (tenant, naming) for naming in platform.get(broker.messages_naming(owned, tenant, [*runs]))
            ]
            for other in platform.get(broker.chat_people(tenant, math.inf)):
                if not is_same(other, person):
                    namings = platform.get(broker.conversations_naming(person, tenant, other))
                    self._chats += [(tenant, naming) for naming in namings]
        self._damaged: list[str] = []  # Transcripts that could not be searched.
        self._transcripts = [
            Naming(log.work.id, log.work.person, log.work.agent, self._is_open(log))
            for log in TranscriptReader(platform.home.state).stored(self._damaged.append)
            if not lifetime.is_of_person(log.work, person, None)
            and log.work.run not in runs
            and (log.work.agent in owned or self._mentions.are_in(log.entries))
        ]

    def _is_open(self, log: Log) -> bool:
        if log.state != "succeeded" and (message := log.work.labels.get("message")):
            with suppress(NotFound):  # This attempt has not succeeded, but its message may still be retried.
                return self._platform.message(message)["state"] not in ENDED
        return not lifetime.has_ended(log)

    def _lines(self, run: str, *, dry_run: bool, found: set[Record] | None = None) -> int:
        identity = {"person": self._person, "owner": owner_name(self._person)}.items()

        def is_meant(line: Mapping[str, object]) -> bool:
            if any(line.get(field) == name for field, name in identity) or not self._mentions.are_in(line):
                return False
            if found is not None and "at" in line:
                found.add(("line", run, str(line["at"])))
            return True

        return remove_lines(self._platform.home.runs, run, is_meant, dry_run=dry_run)

    def kept(self, *, dry_run: bool) -> Iterator[Kept]:
        erase = f"aip erase {shlex.quote(self._person)} --mentions"
        groups: dict[tuple[str, bool, bool], list[str]] = {}
        for kind, naming in (
            *(("events" if _is_event(naming) else "messages", naming) for _, naming in self._messages),
            *(("conversations", naming) for _, naming in self._chats),
            *(("transcripts", naming) for naming in self._transcripts),
        ):
            is_owned = kind != "conversations" and naming.recipient in self._owned
            if naming.is_open or not (is_owned and dry_run):
                what = f"{kind} of {naming.sender or 'the platform'}"
                groups.setdefault((what, naming.is_open, is_owned), []).append(naming.id)
        for (what, is_open, is_owned), ids in groups.items():
            listed = f"{what} {'at their agents' if is_owned else 'that name them'}: {_some(ids)}"
            remedy = "repeat this command" if is_owned else erase
            if is_open:
                remedy = f"let that work end, or stop it (aip messages cancel, aip cancel); then {remedy}"
            yield "unfinished " * is_open + listed, remedy, OF_WORK
        if self._damaged:
            files = f"{stores.TRANSCRIPTS.at(self._platform.home)}/*/ID*"
            yield (
                f"damaged transcripts, which were not searched and may name them: {_some(self._damaged)}",
                f"restore the files {files} from a backup, or delete them; then repeat this command",
                places(stores.TRANSCRIPTS),
            )
        for run in self._services:
            if count := self._lines(run, dry_run=True):
                yield (
                    f"lines of others in the log of {run} that name them ({count})",
                    erase,
                    [stores.RUNS.relative(run)],
                )

    def covers(self, agent: str) -> bool:
        """Return whether the agent is that of a conversation or an event which `kept` lists, and goes with it."""
        event, mark = _EVENT_KEY.search(agent), conversation_mark(agent)
        if mark:
            return any(mark in chat.recipient for _, chat in self._chats)
        work = (*(item for _, item in self._messages), *self._transcripts)
        return event is not None and any(item.recipient.endswith(event[1]) for item in work)

    def erase(self, by: str) -> Counter[str]:
        """Erase the data that mentions the person. Data of unfinished messages, conversations and tasks is kept.

        Return the number of erased items by kind, such as "messages".

        Messages are erased last, because they are needed to find the transcripts and agents. An interrupted erasure can
        therefore be repeated.
        """
        platform, erased = self._platform, Counter[str]()
        work = [*(item for _, item in self._messages), *self._transcripts]
        busy = {item.recipient.rpartition("event-")[2] for item in work if item.is_open}
        keys = {
            found[1]
            for item in work
            if kind_of(item.sender) == "trigger" and (found := _EVENT_KEY.search(item.recipient))
        }
        records = {("event", "", key) for key in keys if key.removeprefix("event-") not in busy}
        records |= self._ended().keys()
        lines = set[Record]()
        erased["log_lines"] += sum(self._lines(run, dry_run=False, found=lines) for run in self._services)
        self._note(records | lines, by)
        for tenant, chat in self._chats:
            if not chat.is_open:
                erased += self._delete(ChatCaller(tenant, chat.sender, ""), chat, by)
        erased.update(erase_records(platform, records, by))
        return erased

    def erase_owned(self, by: str) -> Counter[str]:
        """Erase only the ended messages and transcripts of the person's own agents. Return their numbers by kind."""
        records = {record for record, agent in self._ended().items() if agent in self._owned}
        self._note(records, by)
        return erase_records(self._platform, records, by)

    def _ended(self) -> dict[Record, str]:
        """Return the messages and transcripts whose work has ended, each with its agent."""
        found = [(("transcript", "", item.id), item) for item in self._transcripts]
        found += [(("message", tenant, item.id), item) for tenant, item in self._messages]
        return {record: item.recipient for record, item in found if not item.is_open}

    def _note(self, records: set[Record], by: str) -> None:
        # A restore repeats the erasure by these entries. It could not search again, since the log must not name the person.
        for rows in batched(sorted(records), ROWS_MAX, strict=False):
            entry = "mentions.erased", "all", {"rows": rows}
            self._platform.get(self._platform.audit.enter(batch_by(by, [entry], time.time())))

    def _delete(self, who: ChatCaller, chat: Naming, by: str) -> Counter[str]:
        """Delete an entire conversation, because a mention in one turn is repeated in the history of every later turn."""
        get, broker, shard = self._platform.get, self._platform.broker, self._platform.shard
        turns, mark = get(broker.chat_turns(who, chat.id)), chat.recipient.rpartition("+")[2]
        agents, _ = get(shard.erase_conversations(who.person, who.tenant, by, mark))
        transcripts = get(shard.erase_transcripts(who.person, who.tenant, by, turns))
        get(broker.chat_delete(who, chat.id))
        return Counter(conversations=1, agents=agents, transcripts=transcripts)


def erase_records(platform: Connection, records: Collection[Record], by: str) -> Counter[str]:
    """Erase these records, except those of unfinished work. Return their numbers by kind."""
    erased, ids = Counter[str](), defaultdict[tuple[str, str], set[str]](set)
    for kind, place, id in records:
        ids[kind, place].add(id)
    transcripts, events = sorted(ids["transcript", ""]), sorted(ids["event", ""])
    if transcripts or events:
        erased["transcripts"], erased["agents"] = platform.get(
            platform.shard.erase_work(transcripts, events, by)
        )
    for (kind, place), named in ids.items():
        if kind == "message":
            erased["messages"] += platform.get(platform.broker.erase_ended(sorted(named), place))
        elif kind == "line":
            erased["log_lines"] += remove_lines(platform.home.runs, place, partial(_is_logged_at, named))
    return erased


def _is_logged_at(times: Collection[str], line: Mapping[str, object]) -> bool:
    return str(line.get("at")) in times


def _some(ids: list[str]) -> str:
    return ", ".join(ids[:NAMED_MAX]) + (f" and {len(ids) - NAMED_MAX} more" if ids[NAMED_MAX:] else "")


def _is_event(message: Naming) -> bool:
    return kind_of(message.sender) == "trigger" or message.recipient.startswith(EVENTS)


def in_audit_log(
    platform: Connection, vault: Vault, person: str, submitters: Mapping[str, str]
) -> Iterator[Kept]:
    """Yield the audit content that mentions a person but is encrypted with other people's keys.

    Such content is never erased automatically, because destroying a key erases everything that it encrypts.
    """
    mentions, counts = Mentions(person), Counter[str]()

    def submitter(run: str) -> str:
        by = submitters.get(run, "")
        return submitter(by.removeprefix("run/")) if by.startswith("run/") else by

    anybody, log, following = vault.key_id(ANYBODY), log_path(platform.home.audit), 0
    cut: list[tuple[int, bytes]] = []
    for line in lines(log):
        if not line.endswith(b"\n"):
            cut.append((following, line))
            continue
        entry = json.loads(line)
        detail, following = entry["detail"], entry["index"] + 1
        if mentions.are_in(vault.opened(entry, CONTENT)):
            is_unknown = detail[CONTENT]["key"] == anybody
            counts[
                ANYBODY if is_unknown else holder_of(entry["kind"], entry["subject"], detail, submitter)
            ] += 1
        if (personal := vault.opened(entry, PERSONAL)) and mentions.are_in(personal["values"]):
            counts[personal["of"]] += 1
    for index, line in cut:
        # A line without a newline is either damaged or still being written. Report it as damaged only if a second read finds it
        # unchanged.
        if line in lines(log, max(0, index - 1)):
            yield (
                f"the audit entry {index}, which is cut off, was not searched and may name them",
                "aip audit verify; restore its file from a backup, or run aip audit retain once it is old enough",
                places(stores.AUDIT),
            )
    for holder, count in sorted(counts.items()):
        if person_name(holder) != person_name(person):
            whose = "of no known person" if holder == ANYBODY else f"of {holder}"
            yield (
                f"audit entries {whose} that name them ({count})",
                f"aip audit retain, once they are old enough; or with all content {whose}: aip audit erase {shlex.quote(holder)}",
                places(stores.AUDIT),
            )
