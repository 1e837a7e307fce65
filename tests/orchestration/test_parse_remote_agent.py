"""`use: a2a://…`: an outside agent in a plan."""

from __future__ import annotations

from typing import Any

import pytest
import yaml
from test_parse import HEAD
from test_parse_tools import TASK, VALIDATOR, mistake, used

from aip.orchestration.egress import is_egress
from aip.orchestration.parse import parse


@pytest.mark.parametrize(
    ("use", "url"),
    [
        ("a2a://agents.example.com/a2a/historian", "https://agents.example.com/a2a/historian"),
        ("a2a://agents.example.com:8443", "https://agents.example.com:8443"),
        ("a2a://127.0.0.1:9999/agent", "http://127.0.0.1:9999/agent"),
        ("a2a://localhost:9999", "http://localhost:9999"),
    ],
)
@pytest.mark.parametrize(
    ("config", "read"),
    [
        ("{}", {}),
        (
            "{headers: {Authorization: 'Bearer secret:KEY'}, timeout: 1m, result_bytes_max: 64Ki}",
            {
                "headers": {"Authorization": "Bearer secret:KEY"},
                "timeout_s": 60.0,
                "result_bytes_max": 65_536,
            },
        ),
    ],
)
def test_an_address_is_an_agent_of_the_plan(use: str, url: str, config: str, read: dict[str, Any]) -> None:
    text = used(use, config)
    agent = parse(text.encode(), "plan.yaml").agents["a"]
    assert agent.config == {"name": "a", "url": url, **read}
    assert is_egress(agent.use, agent.config)
    assert [error.message for error in VALIDATOR.iter_errors(yaml.safe_load(text))] == []


@pytest.mark.parametrize(
    ("entry", "told"),
    [
        ("use: 'a2a://'", "agents.a.use cannot be"),
        ("use: 'a2a://h/a?key=1'", "agents.a.use cannot be"),
        ("use: 'a2a://h/a b'", "agents.a.use cannot be"),
        ("use: 'a2a://h', replicas: 3", "agents.a.replicas only applies to agents of the plan's own code"),
        ("use: 'a2a://h', config: {allow: [x]}", "agents.a.config has no `allow`"),
        ("use: 'a2a://h', config: {headers: {Authorization: key}}", "secret"),
    ],
)
def test_remote_agent_mistakes_are_reported(entry: str, told: str) -> None:
    text = HEAD + f"agents: {{a: {{{entry}}}}}\n" + TASK
    assert told in mistake(text)["message"]


def test_a_password_in_the_address_is_refused_and_not_repeated() -> None:
    assert "sk-12345" not in str(mistake(used("a2a://me:sk-12345@h/a", "{}")))
