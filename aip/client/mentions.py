"""Finds a person in what belongs to others, such as a customer in the event of a webhook, and erases that on request.

A mention is that of `aip/memory/persons.py`: an address, a telephone number, a code, or an id with its kind. The record around it
may be about further people and may be needed, so `aip erase` only reports it, unless it is given `--mentions`.

The search has no index: it reads all messages, conversations, transcripts, services' logs and the audit log.
"""

from __future__ import annotations

import json
import math
import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from aip.actors.base.run_log import remove_lines
from aip.actors.clients.broker import Naming, Who

from ..base.ids import EVENTS, person_name
from ..base.principals import is_same, kind_of
from ..errors import NotFound
from ..governance.audit.content import ANYBODY, CONTENT, holder_of
from ..governance.audit.erasure import Vault
from ..governance.audit.segments import lines, log_path
from ..memory.persons import Mentions
from ..messaging.states import ENDED
from ..orchestration.stored_runs.transcript_reader import TranscriptReader
from ..runtime.guard.conversations import owner_name
from ..runtime.transcripts import lifetime
from ..runtime.transcripts.step_log import Log
from ..runtime.turns.audit_note import PERSONAL
from ..storage import stores
from .conversations import tenants_with_messages

if TYPE_CHECKING:
    from .local import Platform

NAMED_MAX = 5  # Ids in one line of a report.
_EVENT_KEY = re.compile(r"[/:](event-[0-9a-f]{24})\Z")  # Of the agent that a trigger makes for one event.

Kept = tuple[str, str]  # The record that stays, and the remedy.


class Mentioned:
    """The records of others that name a person, as they are now. `runs` are the person's own; `services` have logs."""

    def __init__(
        self, platform: Platform, person: str, runs: Collection[str], services: Collection[str]
    ) -> None:
        self._platform, self._person, self._mentions = platform, person, Mentions(person)
        self._services = services
        self._messages: list[tuple[str, Naming]] = []  # With their tenants.
        self._chats: list[tuple[str, Naming]] = []
        broker = platform.broker
        for tenant in tenants_with_messages(platform.home):
            self._messages += [
                (tenant, one) for one in platform.get(broker.messages_naming(person, tenant, [*runs]))
            ]
            for other in platform.get(broker.chat_people(tenant, math.inf)):
                if not is_same(other, person):
                    found = platform.get(broker.conversations_naming(person, tenant, other))
                    self._chats += [(tenant, one) for one in found]
        self._damaged: list[str] = []  # Transcripts that could not be searched.
        self._transcripts = [
            Naming(log.work.id, log.work.person, log.work.agent, self._is_open(log))
            for log in TranscriptReader(platform.home.state).stored(self._damaged.append)
            if not lifetime.is_of_person(log.work, person, None)
            and log.work.run not in runs
            and self._mentions.are_in(log.entries)
        ]

    def _is_open(self, log: Log) -> bool:
        if log.state != "succeeded" and (message := log.work.labels.get("message")):
            with suppress(NotFound):  # A failed attempt may have a next one.
                return self._platform.message(message)["state"] not in ENDED
        return not lifetime.has_ended(log)

    def _lines(self, run: str, *, dry_run: bool) -> int:
        own = {"person": self._person, "owner": owner_name(self._person)}.items()

        def is_meant(line: Mapping[str, object]) -> bool:
            return all(line.get(field) != name for field, name in own) and self._mentions.are_in(line)

        return remove_lines(self._platform.home.runs, run, is_meant, dry_run=dry_run)

    def kept(self) -> Iterator[Kept]:
        erase = f"aip erase {shlex.quote(self._person)} --mentions"
        groups: dict[tuple[str, bool], list[str]] = {}
        for kind, one in (
            *(("events" if _is_event(one) else "messages", one) for _, one in self._messages),
            *(("conversations", one) for _, one in self._chats),
            *(("transcripts", one) for one in self._transcripts),
        ):
            groups.setdefault((f"{kind} of {one.sender or 'the platform'}", one.is_open), []).append(one.id)
        for (what, is_open), ids in groups.items():
            some = _some(ids)
            if is_open:
                remedy = f"let that work end, or stop it (aip messages cancel, aip cancel); then {erase}"
                yield f"unfinished {what} that name them: {some}", remedy
            else:
                yield f"{what} that name them: {some}", erase
        if self._damaged:
            files = f"{stores.TRANSCRIPTS.at(self._platform.home)}/*/ID*"
            yield (
                f"damaged transcripts, which were not searched and may name them: {_some(self._damaged)}",
                f"restore the files {files} from a backup, or delete them; then repeat this command",
            )
        for run in self._services:
            if count := self._lines(run, dry_run=True):
                yield f"lines of others in the log of {run} that name them ({count})", erase

    def erase(self, by: str) -> Counter[str]:
        """Erase those that have ended. What leads to the rest goes last, so that a repetition completes it."""
        platform, erased = self._platform, Counter[str]()
        work = [*(one for _, one in self._messages), *self._transcripts]
        busy = {one.recipient.rpartition("event-")[2] for one in work if one.is_open}
        keys = {
            found[1]
            for one in work
            if kind_of(one.sender) == "trigger" and (found := _EVENT_KEY.search(one.recipient))
        }
        events = sorted(key for key in keys if key.removeprefix("event-") not in busy)
        ids = [one.id for one in self._transcripts if not one.is_open]
        if ids or events:
            erased["transcripts"], erased["agents"] = platform.get(platform.shard.erase_work(ids, events, by))
        for tenant, chat in self._chats:
            if not chat.is_open:
                erased += self._delete(Who(tenant, chat.sender, ""), chat, by)
        for tenant in {tenant for tenant, _ in self._messages}:
            ids = [one.id for of, one in self._messages if of == tenant]
            erased["messages"] += platform.get(platform.broker.erase_ended(ids, tenant))
        erased["log_lines"] += sum(self._lines(run, dry_run=False) for run in self._services)
        return erased

    def _delete(self, who: Who, chat: Naming, by: str) -> Counter[str]:
        """Delete a whole conversation, as its person can: each turn has those before it as its history."""
        get, broker, shard = self._platform.get, self._platform.broker, self._platform.shard
        turns, mark = get(broker.chat_turns(who, chat.id)), chat.recipient.rpartition("+")[2]
        agents, _ = get(shard.erase_conversations(who.person, who.tenant, by, mark))
        transcripts = get(shard.erase_transcripts(who.person, who.tenant, by, turns))
        get(broker.chat_delete(who, chat.id))
        return Counter(conversations=1, agents=agents, transcripts=transcripts)


def _some(ids: list[str]) -> str:
    return ", ".join(ids[:NAMED_MAX]) + (f" and {len(ids) - NAMED_MAX} more" if ids[NAMED_MAX:] else "")


def _is_event(message: Naming) -> bool:
    return kind_of(message.sender) == "trigger" or message.recipient.startswith(EVENTS)


def in_audit_log(
    platform: Platform, vault: Vault, person: str, submitters: Mapping[str, str]
) -> Iterator[Kept]:
    """The content under others' keys that names a person. A key is destroyed only whole, so no erasure does that by itself."""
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
        if (told := vault.opened(entry, PERSONAL)) and mentions.are_in(told["values"]):
            counts[told["of"]] += 1
    for index, line in cut:
        if line in lines(log, max(0, index - 1)):  # Otherwise it was just being written.
            yield (
                f"the audit entry {index}, which is cut off, was not searched and may name them",
                "aip audit verify; restore its file from a backup, or run aip audit retain once it is old enough",
            )
    for holder, count in sorted(counts.items()):
        if person_name(holder) != person_name(person):
            whose = "of no known person" if holder == ANYBODY else f"of {holder}"
            yield (
                f"audit entries {whose} that name them ({count})",
                f"aip audit retain, once they are old enough; or with all content {whose}: aip audit erase {shlex.quote(holder)}",
            )
