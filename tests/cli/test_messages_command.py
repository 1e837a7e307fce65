"""`aip messages`, for a person and for a program."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner
from platform_double import Double

from aip.cli.framework.session import Session
from aip.cli.main import aip as command

SHOWN: dict[str, Any] = {
    "message": "m-1",
    "state": "asking",
    "sender": "client/user:ada",
    "recipient": "waiter@3f2a9c01d2e4/1",
    "capability": "serve",
    "accepted_at": 0.0,
    "ended_at": None,
    "failures": 0,
    "due_at": None,
    "arguments": {"table": 12},
    "answer": None,
    "error": {
        "message": "which seat?",
        "details": {"questions": [{"id": "q", "text": "Which seat?", "schema": {"type": "string"}}]},
    },
}


@pytest.fixture
def platform() -> Double:
    double = Double()
    double.sent["m-1"] = SHOWN
    return double


def typed(platform: Double, *words: str, code: int = 0) -> str:
    done = CliRunner().invoke(command, ["messages", *words], obj=Session(client=platform))
    assert done.exit_code == code, done.output
    return done.stdout


def test_messages_are_listed_and_shown(platform: Double) -> None:
    assert "waiter/1.serve" in typed(platform, "list")
    assert json.loads(typed(platform, "list", "--state", "asking", "-o", "json")) == [SHOWN]
    assert json.loads(typed(platform, "list", "--state", "done", "-o", "json")) == []
    assert "which seat?" in typed(platform, "show", "m-1")


def test_each_subcommand_calls_the_matching_client_method(platform: Double) -> None:
    assert typed(platform, "send", "greeter/ada", "Ada", "--key", "k") == "m-1\n"
    typed(platform, "cancel", "m-1")
    typed(platform, "retry", "m-1")
    typed(platform, "answer", "m-1", "3")
    typed(platform, "answer", "m-1", code=2)  # There is no terminal that could ask.
    typed(platform, "send", "greeter/ada", "Ada", "-i", "name=Ada", code=2)
    assert "tea" in typed(platform, "take", "queue/orders", "--count", "3", "--lease", "5m")
    typed(platform, "settle", "m-1", "1f", "--error", "no tea")
    typed(platform, "subscribe", "topic/news", "greeter/ada", "--capability", "greet")
    typed(platform, "unsubscribe", "topic/news", "greeter/ada")
    assert "queue/orders" in typed(platform, "subscriptions")
    assert [act for act in platform.acts if act != ("close",)] == [
        ("send", "greeter/ada", "Ada", "", "k"),
        ("cancel", "m-1"),
        ("retry", "m-1"),
        ("answer", "m-1", {"q": "3"}),
        ("take", "queue/orders", 3, 300.0),
        ("settle", "m-1", "1f", "no tea"),
        ("subscribe", "topic/news", "greeter/ada", "greet"),
        ("unsubscribe", "topic/news", "greeter/ada"),
        ("subscribe", "topic/news", "queue/orders", ""),
    ]


@pytest.mark.parametrize(
    "words", ["retry", "dismiss", "retry m-1 --all", "retry m-1 --cause model", "retry --all --fresh"]
)
def test_bulk_commands_need_an_explicit_selection(platform: Double, words: str) -> None:
    typed(platform, *words.split(), code=2)
    assert platform.acts == []


def test_a_retry_that_leaves_dead_letters_fails(platform: Double) -> None:
    typed(platform, "retry", "--cause", "model", "--agent", "shop", code=1)
    assert platform.acts[0] == ("retry", "model", "shop", 0.0, 0.0)
    platform.sent.clear()
    assert json.loads(typed(platform, "retry", "--all", "-o", "json"))["retried"] == 2
