"""Runs operations on a local platform, for its owner or for an application's user.

Any program that can open the data directory counts as the platform's owner. It may therefore act as the application's users,
and offer agents to them. A client of a gateway needs permission for both. A user has the same rights as through a gateway.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, Protocol

from ..errors import Denied, NotFound, PlatformUnavailable
from .api import Operations
from .api.operation import Operation, result_of
from .api.session import Clients, Host, Session

if TYPE_CHECKING:
    from aip.actors.kill.service import KillService

    from ..file import File
    from ..governance.projects import ProjectStore
    from ..storage.settings import Home
    from .api.caller import Caller
    from .chat_client import ChatClient
    from .interface import Sent
    from .local_calls import Caller as Calls
    from .users import NamedUser


class _Platform(Host, Clients, Protocol):
    @property
    def _calls(self) -> Calls: ...

    @property
    def _projects(self) -> ProjectStore: ...

    @property
    def _unloaded_home(self) -> Home: ...

    def _send(self, sent: Sent) -> str: ...


class LocalSession(Session):
    """A session that blocks wherever an operation waits. So the caller's own thread runs the operation, without an event loop."""

    def __init__(self, platform: _Platform, caller: Caller | None = None) -> None:
        self._platform, self.caller = platform, caller

    def run(self, operation: Operation, args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        self.may(operation.right)
        if operation.takeover == "repeat":
            return self._platform._across_takeover(lambda: result_of(operation.body(self, *args, **named)))
        if operation.takeover == "wait":
            self._platform._await_takeover(of_draining=True)
        return result_of(operation.body(self, *args, **named))

    @property
    def platform(self) -> _Platform:
        return self._platform

    clients = platform

    @property
    def home(self) -> Home:
        return self._platform.home

    async def get[T](self, request: Coroutine[Any, Any, T]) -> T:
        try:
            return self._platform.get(request)
        except CancelledError:
            raise PlatformUnavailable("the client was closed during this request", is_closed=True) from None

    async def blocking[**P, T](self, work: Callable[P, T], /, *args: P.args, **named: P.kwargs) -> T:
        return work(*args, **named)

    async def accept(self, sent: Sent) -> str:
        return self._platform._send(sent)

    async def visible(self, address: str) -> str:
        return address

    async def check_stored(self) -> None:
        """Do nothing, since the owner has no quota."""

    def record(self, changes: Iterable[tuple[str, str, dict[str, Any]]]) -> None:
        raise Denied("a local client may not read the conversations of others for a user")

    def kill_switch(self) -> KillService:
        from .kill_switch import kill_switch

        return kill_switch(self._platform._unloaded_home, self.person)


class LocalUser(Operations):
    """The requests of an application's user. `UserClient` offers those that the user's role can make."""

    def __init__(self, platform: _Platform, user: NamedUser) -> None:
        from .end_user_view import for_end_user
        from .local_chat import LocalChat

        self._platform, self._user = platform, user
        self.chat = LocalChat(platform, self._chat_client, for_end_user)

    def _caller(self) -> Caller:
        from ..governance.projects import DEFAULT, Role
        from .api.caller import Caller

        return Caller(
            self._user.person, self._platform._projects.page().project(DEFAULT), Role.named(self._user.role)
        )

    def _perform(self, operation: Operation, args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        return LocalSession(self._platform, self._caller()).run(operation, args, named)

    async def _chat_client(self) -> ChatClient:
        from ..runtime.guard.credential import Claims
        from .chat_client import ChatClient

        if self._user.role != "user":
            raise Denied(
                "chat is not allowed: the role 'approver' may only list and decide the approvals that wait for it",
                hint="call `as_user` without `role` to chat as the same person",
            )
        cell, caller = await self._platform._calls.joined(), self._caller()
        claims = Claims(caller.person, caller.role.included)
        return ChatClient(cell, caller.person, "user", person=claims, budget=caller.project.payer)

    def _approval_file(self, id: str, link: str) -> File:
        from ..file import File, links_in
        from . import approval_files, approvals

        platform = self._platform
        if (wait := next((row for row in self.approvals(id=id) if row["id"] == id), None)) is None:
            raise approvals.not_waiting(id)
        for wanted in links_in(link):
            file = approval_files.linked(wait, wanted.sha256)
            opening = approval_files.read(platform.broker, platform.home, "", wait, file)
            return File(file.name, platform.get(opening)[0])
        raise NotFound(f"{link[:80]!r} is not a valid file link (aip-file:…)")
