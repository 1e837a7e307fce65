"""Approvals and questions that wait for people (docs/guides/approvals.md)."""

from __future__ import annotations

from typing import Any, TypedDict


class Asked(TypedDict):
    """`kind` is `approval`, `question` (with the `schema` of its answer), `budget` or `doubt`."""

    id: str
    kind: str
    question: str
    approvers: list[str]
    agent: str
    capability: str
    arguments: Any
    schema: Any
    run: str
    plan: str
    task: str
    message: str
    expires_at_s: float | None


class ApprovalRow(Asked):
    """`mine`: the person who lists it may decide."""

    project: str
    requested_by: str
    since_s: float | None
    mine: bool


class BudgetRow(ApprovalRow):
    usd_micro: int
    usd_micro_max: int | None


class DoubtRow(ApprovalRow):
    """An effect in doubt: `capability` is its name, and `schema` that of its result, where that is known."""

    key: str


class Resolved(TypedDict):
    """`continues` has the runs and messages that have waited for it."""

    id: str
    happened: bool
    continues: list[str]


class Decided(TypedDict):
    """`decision` is `approved`, `denied` or `answered`."""

    id: str
    decision: str
