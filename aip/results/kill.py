"""Kill orders, and the reports on them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict


class OrderView(TypedDict):
    """A kill order that was issued, or with `lifted` its revocation."""

    target: str
    at: float
    by: str
    reason: str
    lifted: bool
    level: str
    rate: float
    remains: str | None
    nonce: str
    signers: Sequence[str]
    epoch: int
    origin: str
    origin_epoch: int


class Reach(TypedDict):
    """The processes and nodes that a new order cannot reach, and open effects of its target.

    `near` is None if the target exists, else it has similar known names. `unread` and `names_unread` name unreadable files.
    """

    unreachable: list[str]
    in_doubt: list[dict[str, Any]]
    near: list[str] | None
    unread: NotRequired[str]
    names_unread: NotRequired[str]


class Enforced(TypedDict):
    """Gateways in `unsettled` may commit one more effect. `killed` and `left` are the processes of a local kill."""

    unsettled: list[str]
    killed: NotRequired[Sequence[str]]
    left: NotRequired[Sequence[str]]
    replicated: NotRequired[bool]


class KillReport(OrderView, Enforced, Reach):
    """A new order, and how far it has come."""


class KillStatus(TypedDict):
    epoch: int
    revision: int
    orders: list[OrderView]
    reset_signers: int
    operators: list[str]
    follows: str | None
    lease: str
    nodes: dict[str, dict[str, Any]]
    unreachable: list[str]
    in_doubt: list[dict[str, Any]]


class ResetView(TypedDict):
    """A document that lowers an order, for operators to sign."""

    fence: str
    scope: str
    epoch: int
    reason: str
    expires_at: int
    nonce: str
    level: str | None
    rate: int
