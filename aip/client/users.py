"""A client that acts as one of an application's own users (docs/guides/application.md).

    customer = platform.as_user(user.id, app="shop")
    manager = platform.as_user(user.id, app="shop", role="approver")

Both clients act as the person `user:app/shop/ID`, locally and through a gateway. They have only the rights of their role, and
none of the platform client's other methods. `local_session.py` and `remote.py` send their requests.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, TypeVar
from uuid import UUID

from ..errors import Undelivered, UsageError
from ..governance.projects.project import user_of
from .chat import ChatAPI
from .lifetime import time_limit

if TYPE_CHECKING:
    from ..file import File
    from ..results.approvals import (
        ApprovalRow,
        Decided,
        DoubtRow,
        InboxRow,
        Resolved,
        SelectionDecided,
        StrandedEnded,
        StrandedRow,
    )

P = ParamSpec("P")
T = TypeVar("T")
UserId = str | int | UUID
UserRole = Literal["user", "approver"]
StaffRole = Literal["approver", "viewer", "operator", "admin"]


def person_of(id: UserId, app: str) -> str:
    """Return AIP's id of an application's user. Raises `UsageError`."""
    if not isinstance(app, str) or not app or "/" in app or app.startswith("user:") or " " in app:
        raise UsageError(
            f"not the name of an application: {app!r:.80}", hint='write one word, such as app="shop"'
        )
    return user_of(app, str(id) if isinstance(id, UUID) else id)


@dataclass(frozen=True, slots=True)
class NamedUser:
    """The checked arguments of `as_user`."""

    name: str
    app: str
    role: UserRole
    timeout_s: float
    person: str

    @classmethod
    def of(cls, id: UserId, app: str, role: UserRole, timeout_s: float) -> NamedUser:
        if role not in ("user", "approver"):
            raise UsageError(
                f"an application's user cannot have the role {role!r:.80}", hint='use "user" or "approver"'
            )
        if not isinstance(timeout_s, int | float) or not 0 < timeout_s < math.inf:
            raise UsageError(f"`timeout_s` must be a positive number of seconds, not {timeout_s!r:.80}")
        return cls(str(id), app, role, timeout_s, person_of(id, app))


def _limited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Return a stand-in for `method` that calls the method of the same name on `self._requests`, within `self._timeout_s`."""

    def request(self: UserClient | _UserChat, /, *args: Any, **named: Any) -> Any:
        with time_limit(self._timeout_s):
            return getattr(self._requests, method.__name__)(*args, **named)

    return wraps(method)(request)


def _keyed(send: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Return a stand-in for `send` whose error gives the idempotency key, if the message may have been taken."""

    def request(self: _UserChat, /, *args: Any, **named: Any) -> Any:
        key = named["key"] = named.get("key") or secrets.token_hex(16)
        try:
            return send(self, *args, **named)
        except Undelivered as error:
            error.details["idempotency_key"] = key
            error.hint = f"the message may have been taken, so repeat it only with key={key!r}; {error.hint}"
            raise

    return wraps(send)(request)


class UserClient:
    """A client that acts as one user of an application. It shares its parent client's connections, so it needs no closing.

    Attributes:
        person: The user's id in AIP, such as `user:app/shop/7`.
        chat: The user's conversations and files, as a `ChatAPI`. The role `approver` has none.
    """

    def __init__(self, user: NamedUser, requests: Any) -> None:
        self.person = user.person
        self.chat: ChatAPI = _UserChat(requests.chat, user.timeout_s)
        self._requests = requests
        self._timeout_s = user.timeout_s

    def inbox(self, /, ids: Sequence[str] = (), **filters: Any) -> list[InboxRow]:
        """List all work that needs a person, as far as this user may see it (docs/guides/inbox.md).

        Args:
            ids: Only the rows with these ids, and those of the messages with these ids.
            filters: The other arguments of `Platform.inbox`.
        """
        with time_limit(self._timeout_s):
            rows: list[InboxRow] = self._requests.inbox(ids, **filters)
        return rows

    def decide_inbox(self, /, verb: str, ids: Sequence[str] = (), **options: Any) -> SelectionDecided:
        """Apply a verb to a selection of `inbox`, in this user's name, and report each item.

        Args:
            verb: One of the rows' `verbs`.
            ids: The whole ids of rows.
            options: The other arguments of `Platform.decide_inbox`.
        """
        with time_limit(self._timeout_s):
            decided: SelectionDecided = self._requests.decide_inbox(verb, ids, **options)
        return decided

    def approvals(
        self, *, all: bool = False, agent: str = "", id: str = "", limit: int | None = None
    ) -> list[ApprovalRow]:
        """List the approvals and questions that this user may decide, the oldest first.

        Args:
            all: For the role `user`, also list those in the user's conversations that wait for other people.
            agent: Only the rows of this agent.
            id: Only the row with this id, or the rows of this message.
            limit: The maximum number of rows.
        """
        with time_limit(self._timeout_s):
            rows: list[ApprovalRow] = self._requests.approvals(all=all, agent=agent, id=id, limit=limit)
        return rows

    def decide_approval(
        self,
        id: str,
        approve: bool = True,
        *,
        comment: str = "",
        answer: Any = None,
        arguments: dict[str, Any] | None = None,
        totals: Sequence[Mapping[str, Any]] | None = None,
    ) -> Decided:
        """Decide an approval as `Platform.decide_approval` does. The receipt names this user.

        Args:
            id: The `id` of a row of `approvals`.
            approve: False denies the request.
            comment: The reason, for the audit log.
            answer: The answer to a question.
            arguments: Corrected arguments. The call is approved with these in place of all its original arguments.
            totals: The row's `totals` as this user saw them. If a total has grown since, approval is requested again.

        Raises:
            NotFound: The approval no longer waits, or is not among this user's `approvals(all=True)`.
            Denied: The approval waits for another person.
        """
        if type(approve) is not bool:  # The string "false" from a web form is truthy, and would approve.
            raise UsageError(f"`approve` must be True or False, not {approve!r:.80}")
        with time_limit(self._timeout_s):
            decided: Decided = self._requests.decide_approval(
                id, approve, comment=comment, answer=answer, arguments=arguments, totals=totals
            )
        return decided

    def effects_in_doubt(self, *, agent: str = "", id: str = "", limit: int | None = None) -> list[DoubtRow]:
        """List the effects with an unknown outcome that this user may resolve, the oldest first.

        A user with the role `approver` may resolve an effect that they may approve, unless it was performed for them, or for
        a user of another application. For the role `user`, the list is empty.

        Args:
            agent: Only the rows of this agent.
            id: Only the row with this id.
            limit: The maximum number of rows.
        """
        with time_limit(self._timeout_s):
            rows: list[DoubtRow] = self._requests.approvals(kinds=["doubt"], agent=agent, id=id, limit=limit)
        return rows

    def resolve_effect(self, id: str, happened: bool, result: Any = None, *, comment: str = "") -> Resolved:
        """Record whether an effect in doubt happened. Its work continues, and the audit log names this user.

        Args:
            id: The `id` of a row of `effects_in_doubt`.
            happened: If False, the work that waits performs the effect, without a new approval.
            result: What the effect would have returned, if it happened. It must fit the row's `schema`.
            comment: How the outcome was found, for the audit log.

        Raises:
            NotFound: The effect is already resolved, or is not among this user's `effects_in_doubt`.
            Denied: The user's role is `user`.
        """
        if type(happened) is not bool:
            raise UsageError(f"`happened` must be True or False, not {happened!r:.80}")
        with time_limit(self._timeout_s):
            resolved: Resolved = self._requests.resolve_effect(id, happened, result, comment=comment)
        return resolved

    def stranded_work(self, *, kinds: Sequence[str] = (), agent: str = "") -> list[StrandedRow]:
        """List failed runs, abandoned calls and dropped times for a member of staff, as `Platform.stranded_work` does.

        The role `approver` sees all but the work of conversations, and of another application's users. For the role `user`,
        the list is empty.

        Args:
            kinds: Only rows of these kinds: `failed_run`, `abandoned` or `dropped`.
            agent: Only the rows of this agent or service, named as for `messages`: `shop.order/A17`, `order` or `shop`.
        """
        from ..runtime.stranded import kinds_of

        with time_limit(self._timeout_s):
            rows: list[StrandedRow] = self._requests.approvals(all=True, kinds=kinds_of(kinds), agent=agent)
        return rows

    def restored_work(self) -> list[ApprovalRow]:
        """List the work that is on hold after a restore, such as a turn whose approval has left `approvals`.

        The role `approver` sees all but the work of another application's users. An operator releases it, in the console or with
        `aip restored`. For the role `user`, the list has only what is held in the user's own conversations.
        """
        with time_limit(self._timeout_s):
            rows: list[ApprovalRow] = self._requests.approvals(all=True, kinds=["restored"])
        return rows

    def continue_work(self, id: str) -> StrandedEnded:
        """Continue a row of `stranded_work`, in this user's name. Raises `Denied` for work that was done for this user."""
        with time_limit(self._timeout_s):
            ended: StrandedEnded = self._requests.continue_work(id)
        return ended

    def dismiss_work(self, id: str) -> StrandedEnded:
        """Give up a row of `stranded_work`, in this user's name. Raises `Denied` for work that was done for this user."""
        with time_limit(self._timeout_s):
            ended: StrandedEnded = self._requests.dismiss_work(id)
        return ended

    def approval_file(self, id: str, link: str) -> File:
        """Download a file in the arguments of an approval that this user may decide. Raises `NotFound`.

        Args:
            id: The `id` of a row of `approvals`.
            link: One of that row's `files`.
        """
        with time_limit(self._timeout_s):
            file: File = self._requests._approval_file(id, link)
        return file


class _UserChat(ChatAPI):
    def __init__(self, requests: ChatAPI, timeout_s: float) -> None:
        self._requests = requests
        self._timeout_s = timeout_s

    agents = _limited(ChatAPI.agents)
    send = _keyed(_limited(ChatAPI.send))
    upload = _limited(ChatAPI.upload)
    download = _limited(ChatAPI.download)
    events = _limited(ChatAPI.events)
    resume = _limited(ChatAPI.resume)
    stop = _limited(ChatAPI.stop)
    conversations = _limited(ChatAPI.conversations)
    conversation = _limited(ChatAPI.conversation)
    rename = _limited(ChatAPI.rename)
    rate = _limited(ChatAPI.rate)
    delete = _limited(ChatAPI.delete)
    memory = _limited(ChatAPI.memory)
    forget = _limited(ChatAPI.forget)
