"""Errors of agents, as callers read them: the cause first, with the author's own line."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.errors import AgentFailed, AIPError, BudgetExceeded, DeadlineExceeded
from aip.runtime.agent_error import CAUSES_MAX, agent_error

CODE = """
import asyncio, json, sys
from pathlib import Path


def look_up(key):
    return {}[key]  # line 7


def price(row):
    try:
        return look_up(row)
    except KeyError as error:
        raise ValueError(f"row {row} has no price") from error  # line 14


def all_of(*rows):
    errors = []
    for row in rows:
        try:
            price(row)
        except ValueError as error:
            errors.append(error)
    raise ExceptionGroup(f"{len(rows)} rows failed", errors)  # line 24


async def group(*rows):
    async with asyncio.TaskGroup() as tasks:
        for row in rows:
            tasks.create_task(asyncio.to_thread(price, row))


def parse(text):
    return json.loads(text)  # line 34


def leave(code=None):
    sys.exit(code)  # line 38


def read(name):
    return Path(name).read_text()  # line 42
"""


@pytest.fixture
def code(tmp_path: Path) -> ModuleType:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "prices.py").write_text(CODE)
    spec = importlib.util.spec_from_file_location("prices", tmp_path / "shop" / "prices.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def raised(code: ModuleType, action: Callable[[], Any]) -> AIPError:
    assert code.__file__ is not None
    try:
        action()
    except BaseException as error:
        return agent_error(error, str(Path(code.__file__).parents[1]))
    raise AssertionError("nothing was raised")


def test_a_plain_exception_has_its_type_text_and_line(code: ModuleType) -> None:
    error = raised(code, lambda: code.look_up("a"))
    assert error.message == "KeyError: 'a'"
    assert error.details["location"] == "shop/prices.py:7"
    assert error.details["type"] == "builtins.KeyError"


def test_a_cause_is_named_with_its_line(code: ModuleType) -> None:
    error = raised(code, lambda: code.price(7))
    assert error.message == "ValueError: row 7 has no price, caused by KeyError: 7 (shop/prices.py:7)"
    assert error.details["location"] == "shop/prices.py:14"


def test_redundant_cause_is_left_out(code: ModuleType) -> None:
    def wrap() -> None:
        try:
            code.parse("{")
        except ValueError as error:
            raise RuntimeError(f"bad answer: {error}") from error

    error = raised(code, wrap)
    assert "caused by" not in error.message
    assert error.details["location"] == "shop/prices.py:34", "of the cause: the wrapper is not the author's"


async def test_task_group_error_reports_its_inner_exception(code: ModuleType) -> None:
    try:
        await code.group(7)
    except ExceptionGroup as group:
        error = agent_error(group, str(Path(str(code.__file__)).parents[1]))
    assert error.message.startswith("ValueError: row 7 has no price")
    assert error.message.endswith("(shop/prices.py:14)")
    assert error.details["location"] == "shop/prices.py:14"
    assert error.details["type"] == "builtins.ValueError"


def test_exception_group_lists_each_error_after_its_message(code: ModuleType) -> None:
    error = raised(code, lambda: code.all_of(1, 2))
    assert error.message.startswith("2 rows failed: ValueError: row 1 has no price")
    assert "; ValueError: row 2 has no price" in error.message


def test_nested_groups_are_flattened_and_excess_errors_are_counted(code: ModuleType) -> None:
    inner = ExceptionGroup("inner", [ValueError(str(number)) for number in range(CAUSES_MAX + 3)])
    error = agent_error(ExceptionGroup("unhandled errors in a TaskGroup", [KeyError("first"), inner]), "")
    assert error.message.startswith("KeyError: 'first'; ValueError: 0; ")
    assert error.message.endswith("; and 4 more")


@pytest.mark.parametrize(
    ("errors", "kind"),
    [
        ([BudgetExceeded("no tokens")], BudgetExceeded),
        ([BudgetExceeded("no tokens"), BudgetExceeded("no money")], BudgetExceeded),
        ([AgentFailed("ValueError: a"), AgentFailed("ValueError: b")], AgentFailed),
        ([BudgetExceeded("no tokens"), DeadlineExceeded("late")], AgentFailed),
        ([DeadlineExceeded("late"), ValueError("b")], AgentFailed),
    ],
)
def test_typed_error_keeps_its_type_if_it_represents_the_whole_group(
    errors: list[Exception], kind: type[AIPError]
) -> None:
    error = agent_error(ExceptionGroup("unhandled errors in a TaskGroup", errors), "")
    assert type(error) is kind
    if kind is AgentFailed:
        assert all(str(one) in error.message for one in errors)


@pytest.mark.parametrize(
    ("code_given", "said"), [(2, "SystemExit: 2"), (None, "SystemExit"), ("no input", "SystemExit: no input")]
)
def test_sys_exit_is_an_error_with_a_line_and_a_hint(code: ModuleType, code_given: Any, said: str) -> None:
    error = raised(code, lambda: code.leave(code_given))
    assert (error.message, error.details["location"]) == (said, "shop/prices.py:38")
    assert "sys.exit()" in error.hint


@pytest.mark.parametrize(
    ("place", "hint"),
    [
        ("data/rows.csv", "Path(__file__).parent.parent / 'data/rows.csv'"),
        ("shop/data/rows.csv", "Path(__file__).parent / 'data/rows.csv'"),
    ],
)
def test_missing_file_that_exists_beside_the_plan_gets_a_hint(
    code: ModuleType, place: str, hint: str
) -> None:
    file = Path(str(code.__file__)).parents[1] / place
    file.parent.mkdir(parents=True)
    file.write_text("1")
    error = raised(code, lambda: code.read("data/rows.csv"))
    assert error.hint.endswith(hint)
    assert error.details["location"] == "shop/prices.py:42"


@pytest.mark.parametrize("name", ["data/rows.csv", "/data/rows.csv", "../nowhere"])
def test_nonexistent_file_gets_no_hint(code: ModuleType, name: str) -> None:
    assert raised(code, lambda: code.read(name)).hint == ""


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no words")

    __repr__ = __str__


def test_unprintable_exception_still_becomes_an_agent_error() -> None:
    circle: list[Any] = []
    circle.append(circle)
    assert agent_error(Mute(Mute()), "").message.startswith("Mute: ")
    assert agent_error(ValueError(circle), "").details["args"] == []


def _nested(children: st.SearchStrategy[Exception]) -> st.SearchStrategy[Exception]:
    groups = st.builds(ExceptionGroup, st.text(max_size=5), st.lists(children, min_size=1, max_size=4))
    return groups | st.builds(_from, children, children)


def _from(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause  # Circles too, where both are one.
    return error


_PLAIN = st.builds(ValueError, st.text()) | st.builds(DeadlineExceeded, st.text()) | st.builds(Mute)


@given(st.recursive(_PLAIN, _nested, max_leaves=12))
def test_any_exception_becomes_a_bounded_typed_error(error: Exception) -> None:
    assert len(agent_error(error, "/nowhere").message) <= 8_000
