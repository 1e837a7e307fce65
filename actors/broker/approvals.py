"""Handles the broker's requests about work that waits for a person.

It turns waiting calls into durable messages, lists approvals and questions, and records decisions.
A decision takes these steps:

    check the approver's role → write and fsync the audit log → write and fsync the journal → attempt the message again

`aip.runtime.guard.transitions` has the rules for decisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from aip.base.ids import sender_of
from aip.errors import AIPError, ErrorRecord, from_record
from aip.governance.projects import ProjectStore
from aip.messaging import Message, NewMessage, State, approvals, views
from aip.messaging.states import MessageProgress
from aip.messaging.wait_index import Audience
from aip.results.approvals import ApprovalRow, WaitPage
from aip.results.messages import MessageDecision, MessageView, WaitingMessage
from aip.runtime.guard.approval import COMMENT_CHARS_MAX
from aip.runtime.guard.approvers import PENDING_HINT, approving_role, excluded_from, is_owner, may_decide
from aip.runtime.guard.credential import end_after, person_of
from aip.runtime.guard.question import decode_answers, encode_answers
from aip.runtime.guard.restore_record import warned
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.guard.waiting import Reader, WaitQuery, cursor, page
from aip.runtime.transcripts.client_calls import call_id
from aip.runtime.waits import ApprovalWait, approval_in

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..clients.shard import ShardClient
from ..guard.plan_rules import current_label
from ..ipc.request import handles
from ..runs.people import roles_of
from .history import note_answers
from .project import ProjectMessages
from .store import MessageStore


class BrokerApprovals:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store
        self._book = ProjectStore(broker.site.home)
        # If two decisions arrive at once, this lock ensures that only the one that takes effect is logged.
        self._deciding = asyncio.Lock()

    @handles(BrokerClient.take_over)
    async def _take_over(self, call: NewMessage, error: ErrorRecord, answers: bytes) -> MessageView:
        only_clients("hand a call over")
        (message,) = await self._store.admitted([call])
        if isinstance(message, AIPError):
            raise message
        project = self._store.project(message.tenant)
        messages, delivery, now = project.messages, project.delivery, self._broker.clock()
        if not (id := messages.known(message)):
            if approval_in(error):
                approvals.check_room(messages)
            id = message.id
            delivery.write(*messages.accept(message))
            delivery.write(messages.move(id, State.WORKING, now, answers=answers))
            delivery.fail(id, from_record(error))
        elif any(wait.kind == "question" for wait in approvals.waits_of(*messages.get(id))):
            stored = decode_answers(messages.get(id)[1].answers)
            if (merged := stored | decode_answers(answers)) != stored:
                before = messages.get(id)
                delivery.write(messages.answer(id, encode_answers(merged), now))
                note_answers(self._broker, self._store, before, merged, person_of(message.credential))
        await project.journal.durable()
        delivery.serve(message.line)
        public = self._store.guard.placement.addresses.public(message.recipient)
        with suppress(
            AIPError
        ):  # The call is then listed as abandoned too, and continuing it repeats nothing.
            await ShardClient(self._broker.peers).forget_call(call_id(call, public))
        return views.whole(*messages.get(id))

    @handles(BrokerClient.has_key)
    async def _has_key(self, tenant: str, key: str) -> bool:
        only_clients("look for a call")
        return bool(self._store.project(tenant).messages.with_key(key))

    @handles(BrokerClient.waiting)
    async def _waiting(self, by: str, role: str = "", tenant: str | None = None) -> list[WaitingMessage]:
        waiting: list[WaitingMessage] = []
        for project in self._store.projects_of(tenant):
            for id in project.messages.pending:
                waiting += self.waits(*project.messages.get(id), by, role)
        return sorted(waiting, key=lambda wait: wait["asked_at"])

    @handles(BrokerClient.waits)
    async def _page(self, reader: Reader, query: WaitQuery) -> WaitPage:
        pages = [self._page_of(project, reader, query) for project in self._store.projects_of(reader.project)]
        return page(query, (), *pages)

    @handles(BrokerClient.waiting_sums)
    async def _waiting_sums(self, keys: list[str]) -> list[tuple[str, int, int]]:
        only_clients("read the sums that wait")
        indexes = [project.waits for project in self._store.projects_of(None)]
        return [(key, *index.sums[key]) for index in indexes for key in keys if key in index.sums]

    @handles(BrokerClient.equal_requests)
    async def _equal_requests(self, groups: list[str]) -> list[tuple[str, str, str, float | None]]:
        only_clients("list equal requests", besides="kill")  # The kill switch's process notifies approvers.
        return [
            (project.tenant, group, *request)
            for project in self._store.projects_of(None)
            for group in groups
            for request in project.waits.requests_in(group)
        ]

    @handles(BrokerClient.in_doubt)
    async def _in_doubt(self, ids: list[str], tenant: str | None) -> list[ApprovalRow]:
        only_clients("list the work in doubt")
        return [
            views.row(*project.messages.get(message), f"{message}/{id}", False, sees_all=True)
            for project in self._store.projects_of(tenant)
            for id in ids
            for message in islice(project.waits.waiting_for(id, "doubt"), 1)
        ]

    @handles(BrokerClient.waiting_for_doubt)
    async def _waiting_for_doubt(self, id: str, tenant: str | None) -> list[str]:
        only_clients("list the work in doubt")
        projects = self._store.projects_of(tenant)
        return [message for project in projects for message in project.waits.waiting_for(id, "doubt")]

    def _page_of(self, project: ProjectMessages, reader: Reader, query: WaitQuery) -> WaitPage:
        by, sender, rows = reader.person, sender_of(reader.person), list[ApprovalRow]()

        def decides(audience: Audience) -> bool:
            if audience.is_question:
                return audience.names == (sender,) and reader.sees != "none"
            roles = self._roles_in(
                project.tenant,
                by,
                reader.role,
                audience.names if audience.is_of_call else (),
                audience.requester,
            )
            return approving_role(audience.names, by, roles) is not None

        matches = project.waits.find(reader, query, sender, decides, self._is_owner(by, reader.role))
        for id, is_mine in matches.rows[: query.limit]:
            message, progress = project.messages.get(id.partition("/")[0])
            rows.append(row := views.row(message, progress, id, is_mine, sees_all=reader.sees == "all"))
            if row["kind"] == "approval":
                row["question"] = warned(self._broker.site.home, message.accepted_at, row["question"])
        has_more = bool(rows) and len(matches.rows) > len(rows)
        return {"rows": rows, "total": matches.total, "next": cursor(rows[-1]) if has_more else ""}

    def waits(self, message: Message, progress: MessageProgress, by: str, role: str) -> list[WaitingMessage]:
        """Return what a message is waiting for. `mine` marks the approvals and questions that `by` may decide or answer."""
        waits, awaited = views.waiting(message, progress), approvals.awaited(message, progress)
        for wait in waits:
            if request := awaited.get(wait["approval"]):
                wait["question"] = warned(self._broker.site.home, message.accepted_at, wait["question"])
                excluded = excluded_from(request, person_of(message.credential), self._is_owner(by, role))
                wait["mine"] = may_decide(
                    request.approvers, excluded, by, self._roles(message, request, by, role)
                )
            else:
                wait["mine"] = wait["kind"] == "question" and message.sender == sender_of(by)
        return waits

    @handles(BrokerClient.decide)
    async def _decide(
        self,
        /,
        id: str,
        approval: str,
        approve: bool,
        by: str,
        role: str = "",
        comment: str = "",
        tenant: str | None = None,
        **decision: Any,
    ) -> MessageDecision:
        return await self.decide(id, approval, Decision(approve, comment, **decision), by, role, tenant)

    async def decide(
        self, id: str, approval: str, decision: Decision, by: str, role: str, tenant: str | None
    ) -> MessageDecision:
        only_clients("decide an approval")
        broker, word = self._broker, "approve" if decision.approve else "deny"
        async with self._deciding:
            project = self._store.find(id, tenant, hint=PENDING_HINT)
            message, progress = project.messages.get(id)
            request = approvals.awaited(message, progress).get(approval)
            roles = self._roles(message, request, by, role) if request else ()
            decider = Decider(by, roles, is_owner=self._is_owner(by, role))
            request, ending = approvals.ending_of(
                project.messages, id, approval, decision, decider, broker.clock()
            )
            policy = self._store.guard.policy
            if correction := ending.correction:
                credential = policy.credentials.renewed(message.credential, end_after(broker.clock()))
                rules = current_label(broker.site.home, request.run or message.run)
                policy.rules.check_correction(request, decision.arguments, credential, message.tenant, rules)
            detail = {
                **views.audited(message, request),
                "decision": word,
                "by": by,
                "role": ending.role,
                "comment": decision.comment[:COMMENT_CHARS_MAX],
                "person": person_of(message.credential) or policy.credentials.owner,
                **(correction.audited() if correction else {}),
            }
            await broker.feed.record("approval.decided", id, detail)
            try:  # The approval may have expired or been cancelled meanwhile.
                messages = self._store.find(id, tenant, hint=PENDING_HINT).messages
                project.delivery.write(
                    approvals.decide(messages, id, approval, decision, decider, broker.clock())
                )
            except AIPError as error:
                broker.feed.note("approval.void", id, {**detail, "error": error.message})
                raise
            state = str(project.messages.get(id)[1].state)
        await project.journal.durable()
        project.delivery.serve(message.line)
        return {"message": id, "approval": approval, "decision": word, "by": by, "state": state}

    @handles(BrokerClient.approved)
    async def _approved(self, id: str, digest: str) -> list[str]:
        stores = [project.messages for project in self._store.projects_of(None)]
        entries = (store.clean_up_of(id) or (store.get(id) if id in store else None) for store in stores)
        at_work = (entry[1] for entry in entries if entry and entry[1].state is State.WORKING)
        return [grant.by for progress in at_work for grant in progress.approved if grant.digest == digest]

    def _is_owner(self, by: str, role: str) -> bool:
        return is_owner(self._store.guard.policy.credentials.owner, by, role)

    def _roles(self, message: Message, asked: ApprovalWait, by: str, role: str) -> frozenset[str]:
        return self._roles_in(
            message.tenant, by, role, asked.approvers if asked.agent else (), person_of(message.credential)
        )

    def _roles_in(
        self, tenant: str, by: str, role: str, of_call: Sequence[str], requester: str
    ) -> frozenset[str]:
        policy = self._store.guard.policy
        return roles_of(
            self._book, tenant, policy.credentials.owner, policy.members(), by, role, of_call, requester
        )
