"""Sends the requests of an application's user to a local platform. The user has the same rights as through a gateway.

Any program that can open the data directory counts as the platform's owner. It may therefore act as the application's users,
and offer agents to them. A client of a gateway needs permission for both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from ..errors import Denied, NotFound
from ..file import File, links_in
from ..governance.projects import DEFAULT, ProjectStore, Role
from ..runtime.guard.credential import Claims
from ..runtime.guard.transitions import Decision
from ..runtime.guard.waiting import Reader, WaitQuery
from . import approval_files, approvals, stranded_work
from .chat_client import ChatClient
from .connection import Connection
from .end_user_view import for_end_user
from .local_chat import LocalChat

if TYPE_CHECKING:
    from ..results.approvals import ApprovalRow, Decided, Resolved, StrandedEnded
    from .local_calls import Caller
    from .users import NamedUser


class _Platform(Connection, Protocol):
    @property
    def _calls(self) -> Caller: ...

    @property
    def _projects(self) -> ProjectStore: ...


class LocalUser:
    def __init__(self, platform: _Platform, user: NamedUser) -> None:
        self._platform = platform
        self._person, self._role = user.person, user.role
        self._reader = Reader(user.person, user.role, "", "conversations" if user.role == "user" else "none")
        self.chat = LocalChat(platform, self._chat_client, for_end_user)

    async def _chat_client(self) -> ChatClient:
        if self._role != "user":
            raise Denied(
                "chat is not allowed: the role 'approver' may only list and decide the approvals that wait for it",
                hint="call `as_user` without `role` to chat as the same person",
            )
        cell = await self._platform._calls.joined()
        claims = Claims(self._person, Role.USER.included)
        payer = self._platform._projects.page().project(DEFAULT).payer
        return ChatClient(cell, self._person, self._role, person=claims, budget=payer)

    def approvals(self, *, limit: int | None = None, **wanted: Any) -> list[ApprovalRow]:
        _ = self._platform.record  # Raise if no platform runs; otherwise the list would simply be empty.
        return approvals.listed(self._platform, self._reader, limit, **wanted)

    def decide_approval(self, id: str, approve: bool, **details: Any) -> Decided:
        # An embedded platform may be moving to another worker process. Wait for that, since a decision cannot be resent.
        self._platform._await_takeover(of_draining=True)
        self._wait(id, all=True)
        return approvals.decide(
            self._platform, id, Decision.given(approve, **details), self._person, self._role, project=""
        )

    def resolve_effect(self, id: str, happened: bool, result: Any, *, comment: str) -> Resolved:
        if self._role != "approver":
            raise Denied(
                "an end user may not resolve an effect in doubt",
                hint='call `as_user` with role="approver" for a member of staff',
            )
        self._platform._await_takeover(of_draining=True)
        return approvals.resolve(
            self._platform,
            id,
            happened,
            result,
            comment=comment,
            by=self._person,
            role=self._role,
            project="",
        )

    def continue_work(self, id: str) -> StrandedEnded:
        self._platform._await_takeover(of_draining=True)
        return stranded_work.decide(self._platform, self._reader, id, "continue")

    def dismiss_work(self, id: str) -> StrandedEnded:
        self._platform._await_takeover(of_draining=True)
        return stranded_work.decide(self._platform, self._reader, id, "dismiss")

    def _approval_file(self, id: str, link: str) -> File:
        platform, wait = self._platform, self._wait(id, all=False)
        for wanted in links_in(link):
            file = approval_files.linked(wait, wanted.sha256)
            opening = approval_files.read(platform.broker, platform.home, "", wait, file)
            return File(file.name, platform.get(opening)[0])
        raise NotFound(f"{link[:80]!r} is not a valid file link (aip-file:…)")

    def _wait(self, id: str, *, all: bool) -> ApprovalRow:
        for row in approvals.waiting(self._platform, self._reader, WaitQuery.of(all=all, id=id))["rows"]:
            if row["id"] == id:
                return row
        raise approvals.not_waiting(id)
