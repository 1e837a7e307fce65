"""Handles the requests to list, retry and dismiss failed or stalled messages (`aip.messaging.failures`).

A retry is a new message. Its work runs under the original's idempotency key, and so resumes from the recorded steps.

The new message is deduplicated by a second key, which is derived from the original's id. So a repeated request creates no
second retry. Nor does an event that is redelivered at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

import msgspec

from aip.base.ids import BEGAN_IN, time_of_id, type_of
from aip.errors import AIPError, Denied, NotFound, UsageError, from_record
from aip.messaging import failure_rows, views
from aip.messaging.chat_log import Turn
from aip.messaging.failures import group_of, is_chosen
from aip.messaging.states import ENDED, FRESH, UNANSWERED, WAITING, Message, MessageProgress, State
from aip.results.approvals import WaitPage
from aip.results.messages import FailureRow, MessageView, Retried
from aip.runtime.failure_selection import Selection, WorkSpan
from aip.runtime.guard.waiting import WaitQuery, page
from aip.runtime.outages import WOKEN_MAX
from aip.runtime.waits import DIVERGED, UNFIT_STATE
from aip.telemetry.metrics import Measure

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..ipc.request import handles
from .project import ProjectMessages
from .requests import WAIT_S
from .store import MessageStore

CHOSEN_MAX = 10_000  # The maximum number of messages that one request retries. That many take a few seconds.
BATCH = 200  # The maximum number of messages in one write. Other work may run between writes.
# The `began_in` of cancelled work whose clean-up has named no run. Only the run that has its records continues it.
UNKNOWN_RUN = "r-unknown"


class FailedWork:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store
        self._deciding = (
            asyncio.Lock()
        )  # A retry waits before it is written, and no dismissal may succeed meanwhile.

    def measures(self) -> Iterable[Measure]:
        stores = [project.messages for project in self._store.projects.values()]
        yield Measure("aip_messages_failed", sum(len(store.dead_letters) for store in stores))
        yield Measure("aip_messages_stalled", sum(len(store.delayed) for store in stores))

    @handles(BrokerClient.failures)
    async def _failures(self, chosen: Selection, tenant: str | None = None) -> list[FailureRow]:
        now, projects = self._broker.clock(), self._store.projects_of(tenant)
        rows = [row for project in projects for row in views.failures(project.messages, chosen, now)]
        return sorted(rows, key=lambda row: -row["last_at"])

    @handles(BrokerClient.failure_page)
    async def _failure_page(self, chosen: Selection, query: WaitQuery, tenant: str | None) -> WaitPage:
        now, stores = self._broker.clock(), (project.messages for project in self._store.projects_of(tenant))
        return page(query, (), *(failure_rows.failure_page(store, chosen, query, now) for store in stores))

    @handles(BrokerClient.work_spans)
    async def _work_spans(self, ids: list[str], tenant: str | None) -> list[WorkSpan]:
        stores = (project.messages for project in self._store.projects_of(tenant))
        spans = (failure_rows.work_span(store, id) for store in stores for id in ids if id in store)
        return [*filter(None, spans)]

    @handles(BrokerClient.retry)
    async def _retry(
        self,
        id: str,
        tenant: str | None = None,
        budget: str = "",
        fresh: bool = False,
        if_listed: bool = False,
    ) -> MessageView:
        project = self._store.find(id, tenant)
        if project.messages.get(id)[1].is_stalled and not fresh:
            project.delivery.wake(id, probes=False)
            await project.journal.durable()
            return views.shown(project.messages, id)
        if not fresh and (clean_up := project.messages.clean_up_of(id)):
            await project.updates.settled(clean_up[0].id, WAIT_S)
        async with self._deciding:
            project = self._store.find(id, tenant)
            if (
                if_listed
                and project.messages.get(id)[1].state in ENDED
                and id not in project.messages.dead_letters
            ):
                raise NotFound(
                    f"message {id} is no longer a dead letter", hint=f"see `aip messages show {id}`"
                )
            (result,) = await self._retried(project, [id], budget, fresh)
        if isinstance(result, AIPError):
            raise result
        return views.shown(project.messages, result)

    @handles(BrokerClient.redo)
    async def _redo(self, id: str, tenant: str | None, budget: str) -> MessageView:
        only_clients("redo work")
        async with self._deciding:
            project = self._store.find(id, tenant)
            message, progress = project.messages.get(id)
            if progress.state in UNANSWERED:
                id = (await self._continued(project, id, self._again(project, id, budget, False))).id
            elif progress.state in WAITING and not progress.before:
                # The waiting approvals may be outdated, so they are withdrawn. The attempt asks again for those that it needs.
                waits = tuple(wait for wait in progress.waits if wait.kind != "approval")
                await project.commit(project.messages.resume(id, self._broker.clock(), waits=waits))
                project.delivery.serve(message.line)
        return views.shown(project.messages, id)

    @handles(BrokerClient.retry_failed)
    async def _retry_failed(
        self, chosen: Selection, by: str, tenant: str | None = None, budget: str = ""
    ) -> Retried:
        done: Retried = {"retried": 0, "woken": 0, "left": 0, "problem": ""}
        for project in self._store.projects_of(tenant):
            ids, before = _dead_letters(project, chosen), done["retried"]
            for batch in _batches(ids[: CHOSEN_MAX - before]):
                async with self._deciding:
                    listed = [id for id in batch if id in project.messages.dead_letters]
                    results = await self._retried(project, listed, budget)
                for result in results:
                    if isinstance(result, AIPError):
                        done["problem"] = result.message
                    else:
                        done["retried"] += 1
            done["left"] += sum(id in project.messages.dead_letters for id in ids)
            done["woken"] += 0 if chosen.sent_since_s else _wake(project, chosen)
            await project.journal.durable()
            self._note("messages.retried", project, ids, chosen, by, done["retried"] - before)
        if done["left"] and not done["problem"]:
            done["problem"] = f"one request retries {CHOSEN_MAX} messages at most"
        return done

    @handles(BrokerClient.dismiss_failed)
    async def _dismiss_failed(
        self, chosen: Selection, by: str, tenant: str | None = None, id: str = ""
    ) -> int:
        count = 0
        for project in [self._store.find(id, tenant)] if id else self._store.projects_of(tenant):
            messages, before = project.messages, count
            ids = _dead_letters(project, chosen, id)
            for batch in _batches(ids):
                async with self._deciding:
                    written = [
                        messages.dismiss(letter) for letter in batch if letter in messages.dead_letters
                    ]
                    project.delivery.write(*written)
                count += len(written)
                await asyncio.sleep(0)
            await project.journal.durable()
            self._note("messages.dismissed", project, ids, chosen, by, count - before)
        return count

    def _note(
        self, kind: str, project: ProjectMessages, ids: list[str], chosen: Selection, by: str, count: int
    ) -> None:
        if count:
            detail = {name: getattr(chosen, name) for name in ("cause", "agent", "since_s", "until_s")}
            detail |= {"by": by, "count": count, "tenant": project.tenant}
            self._broker.feed.note(kind, ids[0], {name: value for name, value in detail.items() if value})

    async def redelivered(self, project: ProjectMessages, id: str) -> str:
        """Retry or wake the message `id`, because the external event that caused it was delivered again.

        Return the id of the message or of its retry. A denied message is not retried.
        """
        messages = project.messages
        if id in messages.dead_letters:
            message, progress = messages.get(id)
            error = progress.error and from_record(progress.error)
            if not (progress.state is State.REFUSED and isinstance(error, Denied)):
                (result,) = await self._retried(project, [id], message.budget)
                if isinstance(result, str):
                    return result
                # The retry was refused. If the refusal is temporary, raise it, so that the event's sender tries again. After a
                # permanent refusal, the message stays a dead letter.
                if result.retryable:
                    raise result
        elif id in messages:
            project.delivery.wake(id)
        await project.journal.durable()
        return id

    async def _retried(
        self, project: ProjectMessages, ids: list[str], budget: str, fresh: bool = False
    ) -> list[str | AIPError]:
        """Resend the ended messages `ids` in order. For each, return the id of its retry or the error that refused the retry."""
        messages, answers, plain = project.messages, list[str | AIPError](), list[Message | AIPError]()
        for id in ids:
            try:
                again = self._again(project, id, budget, fresh)
                error = messages.get(id)[1].error
                if fresh or not (again.cancels or (error is not None and error.code == DIVERGED)):
                    plain.append(again)
                    continue
                answers += await self._store.keep(plain)
                plain = []
                answers.append((await self._continued(project, id, again)).id)
            except AIPError as refusal:
                plain.append(refusal)
        return answers + await self._store.keep(plain)

    def _again(self, project: ProjectMessages, id: str, budget: str, fresh: bool) -> Message:
        messages = self._store.find(id, project.tenant).messages
        clean_up = messages.clean_up_of(id)
        # Do not resume cancelled work before its clean-up has ended, or the clean-up would cancel the work again.
        if not fresh and clean_up and clean_up[1].state not in ENDED:
            raise UsageError(
                f"the clean-up of message {id} has not ended: it is {clean_up[1].state}",
                hint=f"see what it waits for: aip messages show {clean_up[0].id}; or start new work with --fresh",
            )
        again = messages.again(id, self._broker.clock(), self._broker.rng, budget)
        if fresh and again.cancels:
            raise UsageError(
                f"message {id} cannot start fresh: it cleans up after {again.cancels.id}, and needs its recorded steps",
                hint="leave out --fresh",
            )
        if fresh:
            return msgspec.structs.replace(again, work="", given_key="", key=f"{id}/{FRESH}", began_in="")
        # Without its records, cancelled work would skip the effects that its clean-up has undone, and go on.
        own = messages.get(id)
        for message, progress in (own, clean_up) if clean_up else (own,) * bool(again.cancels):
            if run := message.began_in or (progress.error and progress.error.details.get(BEGAN_IN)):
                return msgspec.structs.replace(again, began_in=str(run))
        return msgspec.structs.replace(again, began_in=UNKNOWN_RUN) if clean_up else again

    async def _continued(self, project: ProjectMessages, id: str, again: Message) -> Message:
        """Accept `again` as the retry of the message `id`, keeping the original's answers, approvals and chat history.

        These are retried this way: a clean-up after cancelled work, work that diverged from its recorded steps, and a redo.
        """
        messages, types, written = project.messages, self._store.types, []
        await types.read([again.recipient])
        message, before = self._store.find(id, None).messages.get(id)
        if existing := messages.with_key(again.key):
            return messages.get(existing)[0]
        if id in messages.chats:
            payload = project.turns.arguments(message, types.manifest(type_of(message.recipient)))
            again, (chat, turn) = msgspec.structs.replace(again, payload=payload), messages.chats.turn(id)
            written = messages.chats.send(
                chat,
                again.recipient,
                Turn(
                    again.id,
                    turn.prompt,
                    again.accepted_at,
                    allows_background=turn.allows_background,
                    opened_by=turn.opened_by,
                ),
            )
        now = again.accepted_at
        since = now if again.cancels else None
        progress = MessageProgress(
            State.ACCEPTED, now, answers=before.answers, approved=before.approved, since=since
        )
        await project.commit(*messages.accept(again), messages.continued(again.id, progress), *written)
        project.delivery.serve(again.line)
        return again


def _dead_letters(project: ProjectMessages, chosen: Selection, only: str = "") -> list[str]:
    """Return the ids of the selected dead letters in the order of their acceptance. `only` may name the one that counts.

    Retrying them in this order preserves the order within each ordering key.
    """
    messages = project.messages
    of_any_agent = msgspec.structs.replace(chosen, agent="")

    def is_of_run(message: Message) -> bool:
        return message.run == chosen.run or f"/{chosen.run}." in message.recipient

    def is_due(message: Message, progress: MessageProgress) -> bool:
        if (time_of_id(message.work) or message.accepted_at) < chosen.sent_since_s:
            return False
        if not (chosen.run_since_s and progress.error and progress.at < chosen.since_s):
            return chosen.has_time(progress.at)
        details = progress.error.details
        return (
            BEGAN_IN in details
            if message.cancels
            else UNFIT_STATE in details and progress.at >= chosen.run_since_s
        )

    ids, groups = list[str](), messages.dead_letters.members
    if only:
        message, progress = messages.get(only)
        group = group_of(message, progress.error.code if progress.error else "expired")
        groups = {group: {only: None}} if only in messages.dead_letters else {}
    for group, members in groups.items():
        if is_chosen(group, chosen):
            ids += members
        elif chosen.run and is_chosen(group, of_any_agent):
            ids += (id for id in members if is_of_run(messages.get(id)[0]))
    selected = [message for message, progress in map(messages.get, ids) if is_due(message, progress)]
    return [letter.id for letter in sorted(selected, key=lambda letter: letter.accepted_at)]


def _wake(project: ProjectMessages, chosen: Selection) -> int:
    """Retry a few of the stalled messages that `chosen` selects, for each cause and agent. Return how many were woken.

    If these succeed, the other messages of their group are woken too.
    """
    messages, count = project.messages, 0
    for ids in [list(ids) for group, ids in messages.delayed.members.items() if is_chosen(group, chosen)]:
        woken = 0
        for id in ids:
            if woken < WOKEN_MAX and chosen.has_time(messages.get(id)[0].accepted_at):
                woken += project.delivery.wake(id)
        count += woken
    return count


def _batches(ids: list[str]) -> Iterator[list[str]]:
    return (ids[start : start + BATCH] for start in range(0, len(ids), BATCH))
