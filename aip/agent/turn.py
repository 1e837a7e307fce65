"""The `Turn` protocol, which backs a `Context`, and the `Principal` on whose behalf a turn runs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from ..base.ids import memory_address
from ..base.principals import APP, issuer_of, kind_of, subject_of
from ..errors import Denied
from ..runtime.guard.conversations import TEMPORARY, own_memory

if TYPE_CHECKING:
    from pathlib import Path

    from ..runtime.durable.turn_keys import TurnKeys
    from ..runtime.guard.question import Question
    from ..runtime.terms import Approval, Function


class Turn(Protocol):
    """The services of a cell for a running turn; `Context` is their public interface."""

    agent: str
    restored: Any

    @property
    def sender(self) -> str: ...
    @property
    def run(self) -> str: ...
    @property
    def idempotency_key(self) -> str: ...
    @property
    def labels(self) -> Mapping[str, str]: ...
    @property
    def principal(self) -> Principal: ...
    @property
    def is_personal(self) -> bool: ...
    @property
    def keys(self) -> TurnKeys: ...
    @property
    def is_durable(self) -> bool: ...
    @property
    def work(self) -> str: ...
    @property
    def instance(self) -> object: ...
    def now_s(self) -> float: ...
    def remaining_s(self) -> float: ...
    def data_dir(self) -> Path: ...
    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> Any: ...
    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        action: Callable[[], Awaitable[Any]] | None = None,
        needs: Approval | None = None,
        function: Function | None = None,
    ) -> Any: ...
    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any]) -> None: ...
    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str,
        timer: Mapping[str, Any] | None = None,
        given_key: str = "",
        priority: str = "",
    ) -> str: ...
    def stream(
        self, target: str | None, capability: str, arguments: Mapping[str, Any], timeout_s: float | None
    ) -> AsyncIterator[Any]: ...
    async def step(self, name: str, action: Callable[[], Any]) -> Any: ...
    async def update(self, name: str, key: str, action: Callable[[], Awaitable[Any]]) -> Any: ...
    async def sleep(self, name: str, duration_s: float) -> None: ...
    async def event(self, step: str, name: str, timeout_s: float) -> list[Any]: ...
    async def patched(self, step: str) -> bool: ...
    def progress(self, fraction: float | None, text: str) -> Awaitable[None]: ...
    async def ask_caller(self, asked: Question) -> Any: ...
    async def spawn(self, kind: str, key: str | None) -> str: ...
    async def kill(self, target: str, reason: str) -> None: ...
    async def checkpoint(self, state: Any) -> None: ...
    async def effect(
        self,
        name: str,
        action: Callable[[], Any],
        key: str | None,
        idempotent: bool,
        timeout_s: float | None,
        arguments: bytes = b"",
        bound: Callable[[], Any] | None = None,
        marks: tuple[bytes, ...] = (),
    ) -> Any: ...
    async def ask_effect(
        self, connector: str, request: Any, key: str | None, timeout_s: float | None
    ) -> Any: ...
    async def spend(self, amounts: Mapping[str, int]) -> None: ...
    async def hold(self, amounts: Mapping[str, int]) -> Any:
        """Reserve budget until `unhold`. Durable work may instead return a `RecordedHold`, whose `end` replaces `unhold`."""

    async def unhold(self, held: Mapping[str, int], spent: Mapping[str, int]) -> None: ...
    async def split(self, name: str, amounts: Mapping[str, int]) -> Turn: ...
    def only(self, capabilities: Sequence[str]) -> Turn: ...
    async def store_file(self, name: str, data: bytes, is_read: bool) -> None: ...
    async def read_file(self, link: str, is_whole: bool) -> tuple[bytes, str, str]: ...
    async def view_file(self, link: str, page: int) -> bytes: ...
    async def read_files(self, call: bytes) -> Any: ...
    async def reads_untrusted(self) -> None: ...
    async def is_called_by_agent(self) -> bool: ...
    async def plan_models(self) -> list[Any]: ...
    async def resource_updated(self, uri: str) -> None: ...
    async def add_tasks(self, tasks: Mapping[str, Any]) -> None: ...
    async def data_labels(self, more: Sequence[str]) -> Sequence[str]: ...
    async def note(
        self, kind: str, detail: Mapping[str, Any], person: str, personal: Mapping[str, Any]
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class Principal:
    """The person on whose behalf a message was sent, as proven by a credential of this platform."""

    id: str  # Such as "user:ada"; empty if the caller is unknown.
    roles: tuple[str, ...] = ()
    attributes: Mapping[str, Any] = field(default_factory=dict)

    @property
    def kind(self) -> str:
        """The kind of principal: `person`, `trigger`, `agent` (authenticated by its DID), or "" if the caller is unknown."""
        return kind_of(self.id)

    @property
    def issuer(self) -> str:
        """The id's issuer: `app/NAME`, `webhook`, `cron`, the name of a secondary token issuer, or "" in all other cases."""
        return issuer_of(self.id)

    @property
    def name(self) -> str:
        """The id without its issuer, such as `7` of `user:app/shop/7`. Two issuers may give the same name."""
        return subject_of(self.id)

    def id_in(self, app: str) -> str:
        """Return the application's own id for this person, as it was passed to `as_user`.

        Args:
            app: The application's name.

        Raises:
            Denied: The person is not a user of this application.
        """
        if self.issuer != f"{APP}/{app}":
            raise Denied(
                f"{self.id or 'an unknown caller'} is not a user of the application {app!r}",
                hint=f'call on behalf of one of its users, with `as_user(ID, app="{app}")`',
            )
        return self.name


def address_of_memory(turn: Turn, name: str | None) -> str:
    """Return the stored address of the memory that `ctx.memory(name)` opens in this turn."""
    if name is not None:
        return memory_address(turn.agent, name)
    person = turn.principal.id if turn.is_personal else ""
    return own_memory(turn.agent, person, turn.labels.get(TEMPORARY, ""))
