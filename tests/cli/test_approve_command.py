"""`aip approve`: the list of what waits, and decisions that name what was shown."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from click.testing import Result
from platform_double import Double, Json, run_view

from aip.client.approvals import all_pages, waiting
from aip.runtime.guard.row_index import Found
from aip.runtime.guard.waiting import Reader, WaitQuery, page, row_of
from aip.storage.settings import Home

Type = Callable[..., Result]

HOSTILE = "A1\x1b[2J\u202e\u200b\U000e0041\n  approvers  user:me"
FIRST, SECOND = f"m-1/{'a' * 40}", f"m-2/{'b' * 40}"


def held(id: str, kind: str = "approval", **more: Any) -> Any:
    """A row of the broker."""
    known = {
        "message": id.partition("/")[0],
        "question": 'Refund this? support.refund with {"usd": 80}',
        "approvers": ["role:editor"],
        "agent": "support",
        "capability": "refund",
        "arguments": {"usd": 80},
        "run": "r-1",
        "since_s": 2.0,
        "expires_at_s": 9.0,
        "mine": True,
    }
    return row_of(id, kind, known | more)


def decided(platform: Double) -> list[tuple[Any, ...]]:
    return [act for act in platform.acts if act != ("close",)]


def wait(platform: Double, home: Home, *messages: Json) -> None:
    platform.views = {"r-1": [run_view("r-1", "serving", serves=["shop.support"])]}
    platform.waiting = list(messages)


def test_gates_messages_and_budgets_are_one_list_with_the_users_own_first(home: Home) -> None:
    def gate(task: str, *approvers: str) -> Json:
        return {"task": task, "question": "?", "approvers": list(approvers), "expires_at_s": None}

    gates = [gate("his", "user:bob"), gate("any"), gate("hers", "user:eve"), gate("vote", "council:board")]
    run = {"run": "r-1", "plan": "p", "project": "", "submitted_by": "user:ada", "accepted_at_s": 3.0}
    money = {"out_of_budget": True, "reason": "no money", "usd_micro": 5, "usd_micro_max": 5}
    source: Any = SimpleNamespace(
        home=home,
        runs=lambda: [{**run, **money, "gates": gates}],
        _waits=lambda _, query: page(query, [held(FIRST)]),
        shard=SimpleNamespace(
            doubt_page=AsyncMock(return_value=Found([], 0)),
            cautions=AsyncMock(side_effect=lambda calls, _: [None] * len(calls)),
        ),
        get=asyncio.run,
        _budgets=lambda _: [],
    )

    def read(after: str) -> Any:
        return waiting(source, Reader("user:eve"), WaitQuery(all=True, after=after, limit=2))

    rows = all_pages(read)
    assert (read("")["total"], len(read("")["rows"])) == (6, 2)
    assert [row["id"] for row in rows if row["mine"]] == [FIRST, "r-1", "r-1/any", "r-1/hers"]
    assert [row["id"] for row in rows[4:]] == ["r-1/his", "r-1/vote"]
    assert (rows[0]["question"], rows[1]["requested_by"]) == ("Refund this?", "user:ada")


def test_a_long_list_is_truncated_with_a_notice(typed: Type, platform: Double, home: Home) -> None:
    wait(
        platform,
        home,
        *(held(f"m-{number}/a", rule="large", description="Pay back.") for number in range(101)),
    )
    result = typed("approve")
    assert (result.stdout.count("  rule       large"), result.stdout.count("  does       Pay back.")) == (
        100,
        100,
    )
    assert "More are waiting" in result.output
    assert [len(json.loads(typed(f"approve -o json {more}").stdout)) for more in ("", "--limit 3")] == [
        101,
        3,
    ]


def test_arguments_are_shown_whole_and_as_text(typed: Type, platform: Double, home: Home) -> None:
    arguments = {"order": HOSTILE, "note": "é" * 9_000, "id": 2**60 + 1}
    wait(platform, home, held(FIRST, arguments=arguments, question=HOSTILE), held(SECOND, mine=False))
    lines = typed("approve").stdout.splitlines()
    (shown,) = (line for line in lines if line.startswith("  arguments"))
    assert json.loads(shown.removeprefix("  arguments")) == arguments
    assert shown.isprintable()
    assert not {"\x1b", "\u202e"} & set("".join(lines))
    assert [line for line in lines if line.startswith(("m-", "  approvers"))] == [
        FIRST,
        "  approvers  role:editor",
    ]
    assert [row["arguments"] for row in json.loads(typed("approve -o json").stdout)] == [arguments]
    assert "(not you)" in typed("approve --all").stdout


@pytest.mark.parametrize("name", [FIRST, "m-1", "r-1"])
def test_an_approval_is_decided_by_its_id_or_as_the_only_one(
    name: str, typed: Type, platform: Double, home: Home
) -> None:
    wait(platform, home, held(FIRST), held(SECOND, run="r-2"))
    assert typed(f"approve {name} --deny --comment no").exit_code == 0
    assert decided(platform) == [("decide_approval", FIRST, False, "no", None)]


@pytest.mark.parametrize("words", ["r-1", f"m-1/{'c' * 40}", "m-3", "--deny", "m-1 --all", "m-1 --answer 1"])
def test_an_unclear_or_late_decision_changes_nothing(
    words: str, typed: Type, platform: Double, home: Home
) -> None:
    wait(platform, home, held(FIRST), held(SECOND))
    result = typed(f"approve {words}")
    assert (result.exit_code, decided(platform)) == (2, [])
    assert (SECOND in result.stdout) == (words == "r-1")


@pytest.mark.parametrize(("name", "reply", "acts"), [("r-1", "n", 0), ("r-1", "y", 1), (FIRST, "", 1)])
def test_a_terminal_confirms_a_call_that_was_not_named(
    name: str,
    reply: str,
    acts: int,
    typed: Type,
    platform: Double,
    home: Home,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aip.cli.framework.question.can_ask", lambda session: True)
    wait(platform, home, held(FIRST))
    result = typed(f"approve {name}", input=f"{reply}\n")
    assert len(decided(platform)) == acts
    assert ('{"usd": 80}' in result.stderr) == bool(reply)


def test_the_question_of_a_message_takes_an_answer(typed: Type, platform: Double, home: Home) -> None:
    wait(
        platform,
        home,
        held("m-1/q1", "question", question="Which table?", schema={"type": "integer"}, agent=""),
    )
    assert typed("approve m-1/q1").exit_code == 2
    assert typed("approve m-1/q1 --answer 12").exit_code == 0
    assert decided(platform) == [("decide_approval", "m-1/q1", True, "", 12)]


@pytest.mark.parametrize(
    ("words", "data"),
    [
        ("", None),
        ("--data [1]", [1]),
        ("-i by=Ada", {"by": "Ada"}),
        ("--data {", ...),
        ("--data 1 -i a=b", ...),
    ],
)
def test_an_event_is_delivered_with_its_data_or_not_at_all(
    words: str, data: Any, typed: Type, platform: Double
) -> None:
    result = typed(f"event paid:A17 --key k {words}")
    sent = [one for one in platform.acts if one[0] == "send_event"]
    assert (result.exit_code, sent) == (
        (2, []) if data is ... else (0, [("send_event", "paid:A17", data, "k")])
    )
