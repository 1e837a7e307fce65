"""Reads the transcripts of a data directory. This needs no running platform, takes no lock and changes nothing.

The transcript of unfinished work is read from a copy of the journal. Every other transcript is read from its own file, which
the index locates. The journal is read first, so a transcript that moves from the journal to a file meanwhile is not missed.
"""

from __future__ import annotations

import heapq
import re
import time
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import msgspec

from ...base.ids import person_name
from ...base.principals import issuer_of
from ...errors import Corrupt, InvalidPayload, NotFound, UsageError
from ...migrations.transcripts import decode_entries
from ...models.input import history_refs
from ...models.input.chat_history import History
from ...runtime import codec
from ...runtime.journal.log import open_copy
from ...runtime.journal.state_journal import replay
from ...runtime.transcripts import lifetime
from ...runtime.transcripts.files import WORK, TranscriptFiles
from ...runtime.transcripts.index import Key, Row, person_key, row_of, tag
from ...runtime.transcripts.sealed_secrets import masked, unsealed
from ...runtime.transcripts.step_log import FORM, Log, StepTable
from ...runtime.transcripts.transcript import (
    REHEARSAL,
    State,
    Transcript,
    Work,
    decode_entry,
    encode_entry,
)
from ...runtime.work_filter import AgentPattern, WorkFilter
from .transcript_view import result_of, summary, view

if TYPE_CHECKING:
    from ...results.transcripts import TranscriptPage, TranscriptRow, TranscriptView

LISTED = 50
LISTED_MAX = 500
# A page ends after this many files, bytes or rows, even if it is not full. Its `next` cursor continues from there.
READ_MAX = 2_000
READ_BYTES_MAX = 64 * 2**20
ROWS_MAX = 200_000
TOOL_FAILED = "tool_failed"  # A filter for work in which a tool failed, whatever the work's outcome.
STATES = (*get_args(State), TOOL_FAILED)
_CURSOR = re.compile(r"([0-9]{1,18})-([0-9a-f]{32})\Z")
_NEWEST = 10**18, b""


@dataclass(frozen=True, slots=True)
class Viewer:
    """A project member who views transcripts. Without a `Viewer`, a reader has the full rights of the platform's owner.

    Access depends on the kind of work and on who the member is:

    transcript of           the person who started it    an admin                other members
    a task of a run         may read                     may read                may read
    a call or a message     may read                     may read                no access
    a conversation's work   may read                     sees it in lists only   no access

    With `reads_users_of`, a member also reads the conversations of that issuer's users. Lists show no preview of those, so that
    only an opened transcript and a search need an audit entry.
    """

    tenant: str
    person: str
    is_admin: bool = False
    has_tasks: bool = True  # Whether the member's API key has a scope for runs.
    has_calls: bool = True  # Whether the member's API key has a scope for calls to agents.
    reads_users_of: str = ""

    def sees(self, work: Work) -> bool:
        return self.reads(work) or (self.is_admin and self._covers(work))

    def _covers(self, work: Work) -> bool:
        is_shared = lifetime.is_of_task(work) and not work.is_private
        return work.tenant == self.tenant and (self.has_tasks if is_shared else self.has_calls)

    def reads(self, work: Work) -> bool:
        return self.reads_as_member(work) or (
            work.is_private and self._covers(work) and "" != self.reads_users_of == issuer_of(work.person)
        )

    def reads_as_member(self, work: Work) -> bool:
        if not self._covers(work):
            return False
        if work.person and work.person == self.person:
            return True
        return not work.is_private and (self.is_admin or lifetime.is_of_task(work))


class TranscriptReader:
    """Reads transcripts, with blocking I/O.

    Create one reader per request. A reader loads the transcripts of unfinished work only once, so it misses later changes to
    them.
    """

    def __init__(
        self,
        state: Path,
        viewer: Viewer | None = None,
        now: float | None = None,
        history_of: Callable[[Work], History | None] = lambda work: None,
        rating_of: Callable[[Work], tuple[str, str]] = lambda work: ("", ""),
        pattern_of: Callable[[str], AgentPattern] = AgentPattern.of,
        records_key: bytes = b"",
    ) -> None:
        self._records_key = records_key
        self._pattern_of = pattern_of
        self.rating_of = rating_of
        self._history_of = history_of
        self._state = state
        self._files = TranscriptFiles(state)
        self._viewer = viewer
        self.opened: list[Work] = []  # The work of other people's conversations that `log` has returned.
        self._now = time.time() if now is None else now

    @cached_property
    def _table(self) -> StepTable:
        table = StepTable()
        replay(open_copy(self._state / "steps", FORM), table)
        return table

    def _log(self, id: str) -> Log | None:
        table = self._table
        filed = self._files.read(id)
        if filed is None and id in table.logs and table.logs[id].first:
            return None  # The transcript was removed after the journal was read.
        return table.whole(id, filed)

    def as_stored(self, id: str) -> Log | None:
        """Return a transcript whose entries are whole, but otherwise as their release has written them."""
        return (log := self._log(id)) and self._with_parts(log)

    def _with_parts(self, log: Log) -> Log:
        entries, key = [self._files.entry(log.work.id, entry) for entry in log.entries], self._records_key
        return msgspec.structs.replace(
            log, entries=[unsealed(entry, key) if key else masked(entry) for entry in entries]
        )

    def log(self, id: str, *, is_filed: bool = False) -> Log | None:
        """Return a transcript with its references resolved, or None if it is missing or hidden.

        If `is_filed` is true, read only the transcript's file, and not the journal.
        """
        log = (self._files.read if is_filed else self._log)(id) if WORK.match(id) else None
        if log is None or not lifetime.is_shown(log, self._now):
            return None
        if self._viewer is not None and not self._viewer.reads(log.work):
            return None
        if self._viewer is not None and not self._viewer.reads_as_member(log.work):
            self.opened.append(log.work)
        log = self._with_parts(log)
        if (
            history_refs.LABEL in log.work.labels
            and log.entries
            and history_refs.refers(decode_entry(log.entries[0]))
        ):
            entries = history_refs.resolved(
                list(decode_entries(log.entries, log.work.idempotency_key)), self._history_of(log.work)
            )
            log.entries = list(map(encode_entry, entries))
        return log

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView:
        """Return the view of a transcript. Raises `NotFound` if it does not exist or the viewer may not read it."""
        from .transcript_tree import tree_of  # Imported late: a list of transcripts needs no tree.

        shown = self.view(log := self.readable(id), whole=whole)
        tree = tree_of(self, log, dict(shown))
        shown["total_usage"], shown["is_partial"] = tree["total_usage"], tree["is_partial"]
        return shown

    def readable(self, id: str) -> Log:
        """Return a transcript as `log` does, but raise `NotFound` instead of returning None."""
        if (log := self.log(id)) is None:
            raise _unknown(id)
        return log

    def view(self, log: Log, *, whole: bool = False) -> TranscriptView:
        """Return the view of a log that this reader has returned."""
        result = view(log, whole=whole)
        result["rating"], result["comment"] = self.rating_of(log.work)
        # Hide tracebacks from a member whose API key lacks the scope for runs.
        if self._viewer is not None and not self._viewer.has_tasks:
            for error in filter(
                None, (part["error"] for part in (result, *result["attempts"], *result["steps"]))
            ):
                error["details"].pop("location", None)
                error["details"].pop("traceback", None)
        return result

    def transcripts(
        self,
        *,
        run: str = "",
        task: str = "",
        agent: str = "",
        message: str = "",
        person: str = "",
        state: str = "",
        search: str = "",
        rating: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        limit: int = LISTED,
        before: str = "",
    ) -> TranscriptPage:
        """Return a page of transcript summaries, newest first. For the following page, pass this page's `next` as `before`.

        `aip/runtime/work_filter.py` explains `agent`, `person` and the period. `message` is the id of a durable message, such
        as a chat turn. It selects the transcripts that were recorded for that message.

        If the viewer is a project member, `message` matches only that member's own transcripts. `search` and `rating` match
        only transcripts whose content the member may read.
        """
        if not 1 <= limit <= LISTED_MAX:
            raise UsageError(f"a page must have 1 to {LISTED_MAX} transcripts, not {limit}")
        if task and not run:
            raise UsageError("filtering by task requires a run", hint="give the run too")
        if state and state not in STATES:
            raise UsageError(f"no transcript has the state {state[:40]!r}", hint=f"use {', '.join(STATES)}")
        if rating not in ("", "good", "bad"):
            raise UsageError(f"{rating[:40]!r} is not a rating", hint="use good or bad")
        chosen, viewer, words = (
            WorkFilter(agent, person, state, since_s, until_s),
            self._viewer,
            words_of(search),
        )
        pattern = self._pattern_of(agent) if agent else AgentPattern()
        # These are the agents' names in the index. "" stands for all agents of the runs in `pattern.runs`.
        names = {pattern.name, *pattern.runs.values()}
        tags, agent_tags = (tag(run), tag(task)), set(map(tag, names))
        run_tags = {tag(id) for id, name in pattern.runs.items() if not name}

        def may_fit(row: Row) -> bool:
            pairs = zip((run, task), tags, (row.run, row.task), strict=True)
            is_named = not pattern.name or row.agent in agent_tags or row.run in run_tags
            return is_named and all(not name or wanted == actual for name, wanted, actual in pairs)

        def fits(work: Work) -> bool:
            pairs = (run, work.run), (task, work.labels.get("task"))
            if not pattern.fits(work.agent):
                return False
            if message and (
                work.labels.get("message") != message or (viewer and viewer.person != work.person)
            ):
                return False
            if work.capability == REHEARSAL and not run:
                return False
            if person and person_name(person) != person_name(work.person):
                return False
            if (words or rating) and viewer and not viewer.reads(work):
                return False
            if rating and self.rating_of(work)[0] != rating:
                return False
            return all(wanted in ("", actual) for wanted, actual in pairs) and (
                not viewer or viewer.sees(work)
            )

        until = _cursor(before)
        in_journal = [
            row_of(log.work, round(log.touched_s * 1e6))
            for log in self._table.logs.values()
            if fits(log.work) and may_fit(row_of(log.work, 0))
        ]
        sources: list[Iterator[tuple[Row, bool]]] = [
            ((row, True) for row in sorted(in_journal, reverse=True))
        ]
        sources += [self._filed(key, wanted, until[0]) for key, wanted in self._keys(run, names, message)]
        # A dict by id removes duplicates: after the clock was set back, the index can list one transcript twice.
        listed: dict[str, TranscriptRow] = {}
        unreadable: list[str] = []
        rows, reads, read_bytes, last, last_read, more = 0, 0, 0, None, None, None
        for row, is_wanted in heapq.merge(*sources, reverse=True):
            if row.filed_us < since_s * 1e6 - 1:  # A transcript is filed after its last change.
                break
            if row[:2] >= until or row == last:
                continue
            is_read = is_wanted and may_fit(row)
            is_spent = reads >= READ_MAX or read_bytes >= READ_BYTES_MAX or rows >= ROWS_MAX
            if last and ((is_read and len(listed) >= limit) or is_spent):
                # The rows after the last one that was read may be other people's, which a cursor should not name.
                end = last if is_spent else last_read or last
                more = f"{end.filed_us}-{end.raw_id.hex()}"
                break
            rows, reads, last, last_read = rows + 1, reads + is_read, row, row if is_read else last_read
            try:
                log = self._latest(row) if is_read else None
                if log and fits(log.work) and chosen.overlaps(log.started_s, log.touched_s):
                    log = self._with_parts(log)
                    read_bytes += sum(map(len, log.entries))
                    if state in ("", TOOL_FAILED, log.state) and (entry := self._row(log, state, words)):
                        listed[row.id] = entry
            except Corrupt, InvalidPayload:
                unreadable.append(row.id)
        # Nobody knows whose transcript a damaged file holds, so project members (`viewer`) are not told about such files.
        return {"transcripts": [*listed.values()], "next": more, "damaged": [] if viewer else unreadable}

    def _row(self, log: Log, state: str, words: set[str]) -> TranscriptRow | None:
        transcript = Transcript(map(decode_entry, log.entries))
        if words and not has_words(transcript, words):
            return None
        fields, reads_it = summary(log, transcript), not self._viewer or self._viewer.reads(log.work)
        if state == TOOL_FAILED and not fields["failed_tools"]:
            return None
        has_preview = not self._viewer or self._viewer.reads_as_member(log.work)
        return {**fields, "readable": reads_it, "preview": preview(transcript) if has_preview else ""}

    def _keys(self, run: str, agents: set[str], message: str) -> list[tuple[Key, Callable[[Row], bool]]]:
        """Choose the index lookups that narrow a query the most.

        Return (index key, row filter) pairs. Each filter drops rows that the viewer may not see.
        """
        viewer = self._viewer
        if viewer is not None and (message or not (viewer.is_admin or viewer.reads_users_of)):
            personal: tuple[Key, Callable[[Row], bool]] = person_key(viewer.person), _any
            return [personal, (("run", run), lambda row: row.is_of_task)] if run else [personal]
        if run:
            return [(("run", run), _any)]
        if all(agents):
            return [(("agent", name), _any) for name in agents]
        return [(("project", viewer.tenant) if viewer else ("all",), _any)]

    def _filed(self, key: Key, is_wanted: Callable[[Row], bool], until_us: int) -> Iterator[tuple[Row, bool]]:
        for row in self._files.index.newest(key, until_us):
            yield row, row.id not in self._table.logs and is_wanted(row)

    def _latest(self, row: Row) -> Log | None:
        """Return the transcript that an index row refers to.

        Return None if the transcript is missing or no longer shown, or if the index has a newer row for it.
        """
        log = self._log(row.id)
        if log is None or (row.id not in self._table.logs and log.filed_us != row.filed_us):
            return None
        return log if lifetime.is_shown(log, self._now) else None

    def newest(self, *, run: str = "", since_s: float = 0.0) -> Iterator[Log]:
        """Yield the logs that may have changed since `since_s`, newest first, also hidden ones. They may lack entries."""
        yield from sorted(self._table.logs.values(), key=lambda log: -log.touched_s)
        for row in self._files.index.newest(("run", run) if run else ("all",), _NEWEST[0]):
            if row.filed_us < since_s * 1e6 - 1:
                return
            with suppress(Corrupt):  # The work of a damaged file cannot go on anyway.
                if (log := self._files.read(row.id)) and log.filed_us == row.filed_us:
                    yield log

    def stored(self, on_damage: Callable[[str], object]) -> Iterator[Log]:
        """Yield every transcript on disk with its entries. This ignores the viewer's rights, and includes hidden transcripts.

        `on_damage` is called with the id of each unreadable transcript. The transcripts are found by listing the folders, since
        the index may be damaged too.
        """
        for id in dict.fromkeys((*self._table.logs, *self._files.ids_on_disk())):
            try:
                if (log := self._log(id)) and not log.is_erased:
                    yield self._with_parts(log)
            except Corrupt:
                on_damage(id)

    def unindexed(self, person: str) -> list[str]:
        """Return the ids of the person's transcripts that are missing from the index, as happens if the index is damaged.

        Erasing the person's data must include these transcripts. Finding them is slow: it reads all transcript files except the
        person's indexed ones.
        """
        indexed, missing = {*self._files.index.ids(person_key(person)), *self._table.logs}, []
        for id in (name for name in self._files.ids_on_disk() if name not in indexed):
            # Skip damaged files. After an erasure, a separate check searches for remaining mentions of the person, and that
            # check reports damaged files.
            with suppress(Corrupt):
                if (log := self._files.read(id)) and lifetime.is_of_person(log.work, person, None):
                    missing.append(id)
        return missing

    def people_like(self, person: str) -> set[str]:
        """Return the ids of the people whose transcripts would be removed by erasing `person`.

        Several ids can match, since names are normalised and all projects are searched.
        """
        works = [log.work for log in self._table.logs.values()]
        for id in self._files.index.ids(person_key(person)):
            with suppress(Corrupt):  # Skip a damaged file, whose owner cannot be read.
                if log := self._files.read(id):
                    works.append(log.work)
        return {work.person for work in works if lifetime.is_of_person(work, person, None)}

    def knows(self, person: str) -> bool:
        """Return whether the stored spending totals per person, or the transcript index, have an entry for `person`.

        Such entries can remain if the erasure of the person's data was interrupted.
        """
        return self._table.spending.knows(person, None) or bool(self._files.index.ids(person_key(person)))

    def count_of(self, person: str, tenant: str | None) -> int:
        """Count the transcripts that erasing this person would remove, including those on disk that are no longer shown."""
        logs = self._table.logs
        in_journal = [id for id, log in logs.items() if lifetime.is_of_person(log.work, person, tenant)]
        count = 0
        for id in {*in_journal, *self._files.index.ids(person_key(person))}:
            try:
                log = self._log(id)
            except Corrupt:
                # Skip a damaged file. The erasure itself deletes such files without counting them, and this count must match
                # the erasure's count.
                continue
            count += log is not None and lifetime.is_of_person(log.work, person, tenant)
        return count


def _any(row: Row) -> bool:
    return True


def _cursor(before: str) -> tuple[int, bytes]:
    if not before:
        return _NEWEST
    if not (match := _CURSOR.match(before)):
        raise UsageError(
            f"invalid cursor for a list of transcripts: {before[:80]!r}",
            hint="use the `next` value of the previous page",
        )
    return int(match[1]), bytes.fromhex(match[2])


def _unknown(id: str) -> NotFound:
    return NotFound(
        f"there is no transcript {id[:80]!r}",
        hint="see `aip transcript list`; transcripts expire, and those of other people are not shown",
    )


# Extracts the text of a transcript for previews and searches. Does no I/O.
#
# The extracted text is never stored or indexed. It always comes from the transcript's own file, so the transcript's access
# rights, encryption, expiry and erasure apply.
#
# The model's instructions and the conversation's earlier turns are left out. Otherwise a word in them would match every later
# turn of the conversation.


PREVIEW_CHARS = 160
SEARCH_CHARS_MAX = 200


def preview(transcript: Transcript) -> str:
    """Return the start of the prompt, or else of the arguments, as one line."""
    try:
        prompt = next(_prompts(transcript), "")
        text = prompt if isinstance(prompt, str) else msgspec.json.encode(codec.as_json(prompt)).decode()
    except InvalidPayload:  # Arguments that are not JSON must not break the listing.
        return ""
    line = " ".join(text.split(maxsplit=PREVIEW_CHARS))
    return line if len(line) <= PREVIEW_CHARS else f"{line[: PREVIEW_CHARS - 1]}…"


def words_of(search: str) -> set[str]:
    if len(search) > SEARCH_CHARS_MAX:
        raise UsageError(f"search too long: {len(search):,} characters, limit {SEARCH_CHARS_MAX}")
    return set(_folded(search).split())


def has_words(transcript: Transcript, words: set[str]) -> bool:
    """Return whether every word occurs in a prompt, an answer, an error message, or a tool's name, arguments or result."""
    for value in _said(transcript):
        text = _folded(" ".join(_texts(value)))
        if not (words := {word for word in words if word not in text}):
            return True
    return False


def _prompts(transcript: Transcript) -> Iterator[Any]:
    encoded = transcript.attempts[0].arguments if transcript.attempts else None
    arguments = codec.decode(encoded) if encoded else None
    if isinstance(arguments, dict):
        if arguments.get("prompt"):
            yield arguments["prompt"]
        arguments = {name: value for name, value in arguments.items() if name not in ("history", "continues")}
    if arguments:
        yield arguments
        return
    # No call arguments were recorded, as in the transcript of an external program. Take the prompts from the user messages in
    # the recorded model requests.
    for step in transcript.steps.values():
        for raw in reversed(transcript.addition(step).messages if step.begun.kind == "model" else ()):
            match codec.decode(bytes(raw)):
                case {"role": "user", "content": str(text) | [{"text": str(text)}, *_]}:
                    yield text


def _said(transcript: Transcript) -> Iterator[Any]:
    yield from _prompts(transcript)
    for step in transcript.steps.values():
        begun, ended = step.begun, step.ended
        result = result_of(begun, ended) if ended else None
        if begun.kind != "model":
            yield [begun.capability or begun.name, transcript.request(step), result]
        elif isinstance(result, dict):
            yield [result.get("text"), result.get("tool_calls")]
        if ended and ended.error:
            yield ended.error.message
    if outcome := transcript.outcome:
        yield [outcome.result and codec.decode(outcome.result), outcome.error and outcome.error.message]


def _texts(value: Any) -> Iterator[str]:
    left = [value]
    while left:
        if isinstance(item := left.pop(), dict | list | tuple):
            left.extend(item.values() if isinstance(item, dict) else item)
        elif item is not None and not isinstance(item, bytes):
            yield str(item)


def _folded(text: str) -> str:
    return unicodedata.normalize("NFKC", text).casefold()
