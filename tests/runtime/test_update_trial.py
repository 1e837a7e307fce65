"""Which failures count against an update, and when they roll it back (semantics R14)."""

from __future__ import annotations

import re
import sqlite3
from urllib.error import URLError

import httpx
import pydantic
import pytest

from aip.errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    ApprovalDenied,
    BudgetExceeded,
    DeadlineExceeded,
    Denied,
    InvalidPayload,
    UsageError,
)
from aip.models.errors import ModelFailed, QuotaExhausted, Rejected
from aip.runtime.agent_error import agent_error
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.state.update_verdict import TYPES_MAX, OutcomeCounter, Outcomes, blame, fails

KIND = "payer@1"
BUG = agent_error(KeyError("Ada Lovelace"), "")


class OutOfStock(Exception):
    pass


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def work(key: str, kind: str = KIND, run: str = "r-1") -> Envelope:
    return Envelope("1", Kind.CALL, "client/ada", f"{kind}/a", "ask", b"", run=run, idempotency_key=key)


def counted(*errors: AIPError | None) -> Outcomes:
    counter = OutcomeCounter()
    for number, error in enumerate(errors):
        counter.answered(work(str(number)), error)
    return counter.read([KIND]).get(KIND, Outcomes())


@pytest.mark.parametrize(
    ("raised", "in_turn", "in_tool"),
    [
        (NameError("VERSOIN"), True, True),
        (AttributeError("nmuber"), True, True),
        (AgentFailed("no text", type="return"), True, True),
        (ValueError("no such order"), True, False),
        (RuntimeError("broken"), True, False),
        (FileNotFoundError("prompt.md"), True, False),
        (UsageError("instructions returned None"), True, False),
        (ConnectionRefusedError(), False, False),
        (TimeoutError(), False, False),
        (URLError("no route"), False, False),
        (OutOfStock(), True, False),
        (sqlite3.ProgrammingError("no such column"), True, False),
        (sqlite3.OperationalError("database is locked"), False, False),
        (httpx.ConnectError("refused"), False, False),
        (caused(RuntimeError("the shop is down"), ConnectionRefusedError()), False, False),
        (caused(OutOfStock(), KeyError("A17")), True, False),
        (re.error("unbalanced parenthesis"), True, False),
        (pydantic.ValidationError.from_exception_data("Order", []), True, False),
        *(
            (kind("no"), False, False)
            for kind in (Denied, ApprovalDenied, BudgetExceeded, AgentLost, DeadlineExceeded, InvalidPayload)
        ),
        (ModelFailed("503"), False, False),
        (QuotaExhausted("no credit"), False, False),
    ],
)
def test_only_errors_that_point_at_the_code_count(raised: Exception, in_turn: bool, in_tool: bool) -> None:
    error = agent_error(raised, "")
    assert (bool(blame(error)), bool(blame(error, is_of_tool=True))) == (in_turn, in_tool)
    assert counted(error).turns == in_turn


def test_all_attempts_of_one_piece_of_work_count_once_and_the_cause_has_none_of_its_data() -> None:
    counter = OutcomeCounter()
    for error in (BUG, BUG, BUG, None):
        counter.answered(work("bad"), error)
    counter.answered(work("good"), None)
    (found,) = counter.read([KIND], restart=True).values()
    assert (found.turns, found.failures) == (2, 1)
    assert found.cause.startswith("KeyError")
    assert "Ada" not in found.cause
    assert counter.read([KIND]) == {}


def test_a_rejected_request_counts_only_with_new_models_and_a_rejected_key_never() -> None:
    unknown = counted(*[Rejected("no such model", status=404)] * 5)
    assert not fails(unknown, Outcomes())
    assert fails(unknown.with_rejected(), Outcomes())
    assert counted(*[Rejected("wrong key", status=401)] * 5).with_rejected() == Outcomes()


@pytest.mark.parametrize(
    ("new", "old", "is_worse"),
    [
        ((3, 3), (0, 0), True),
        ((8, 3), (5, 0), True),
        ((1_000, 300), (1_000, 50), True),
        ((2, 2), (10_000, 0), False),  # Too few.
        ((1_000, 100), (10_000, 0), False),  # Perhaps a new check of bad input.
        ((50, 50), (5, 5), False),  # The old version is no better.
        ((1_000, 350), (1_000, 250), False),
        ((4, 3), (10, 2), False),  # Chance explains it.
    ],
)
def test_an_update_fails_if_it_is_clearly_worse(
    new: tuple[int, int], old: tuple[int, int], is_worse: bool
) -> None:
    assert fails(Outcomes(*new), Outcomes(*old)) == is_worse


def test_a_cell_keeps_the_counts_of_a_bounded_number_of_types() -> None:
    counter, kinds = OutcomeCounter(), [f"payer@{number}" for number in range(TYPES_MAX + 5)]
    for kind in kinds:
        counter.answered(work("one", kind), None)
    assert list(counter.read(kinds)) == kinds[5:]
