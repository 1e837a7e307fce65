"""The declarations of plan keys: their descriptions, and the defaults that other code applies."""

from __future__ import annotations

from typing import Any

import pytest
import yaml
from generators.plan_keys_page import tables

from aip.base.formats.amounts import duration_s
from aip.base.principals import TRIGGERS
from aip.models.config import ModelConfig
from aip.orchestration.parse import parse
from aip.orchestration.parse.agents import A2A_CONFIG, TOOL
from aip.orchestration.parse.models import MODEL
from aip.orchestration.parse.plan_file import PLAN
from aip.orchestration.parse.plan_schema import description_of
from aip.orchestration.parse.triggers import TRIGGER
from aip.orchestration.triggers import KINDS, kind_of
from aip.protocols.a2a.remote_agent import RemoteConfig
from aip.protocols.mcp.config import ServerConfig
from aip.runtime.transcripts.lifetime import KEEP_S

HEAD = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "desk"}}
TASKS = {"tasks": {"work": {"capability": "work"}}}
# For each table, the class that applies its defaults and a function that makes a plan with further keys of that table.
CONFIGURED: list[tuple[Any, Any, Any]] = [
    (
        MODEL,
        ModelConfig,
        lambda keys: {"models": {"m": {"model": "m", "base_url": "http://host/v1", **keys}}},
    ),
    (TOOL, ServerConfig, lambda keys: {"tools": {"t": {"command": ["t"], "allow": ["*"], **keys}}}),
    (A2A_CONFIG, RemoteConfig, lambda keys: {"agents": {"a": {"use": "a2a://host/a", "config": keys}}}),
]


def test_every_key_is_described_in_sentences() -> None:
    texts = [key.description for keys in tables().values() for key in keys.values()]
    assert [text for text in texts if not (text[0].isupper() and text.endswith("."))] == []


def test_a_description_ends_with_its_default() -> None:
    assert description_of(TRIGGER.keys["role"]).endswith("The default is `user`.")


@pytest.mark.parametrize(("declared", "config", "plan"), CONFIGURED, ids=["model", "tool", "a2a"])
def test_writing_the_shown_defaults_changes_no_configuration(declared: Any, config: Any, plan: Any) -> None:
    def configured(keys: dict[str, Any]) -> Any:
        (agent,) = parse(yaml.dump(HEAD | TASKS | plan(keys)).encode(), "plan.yaml").agents.values()
        return config(**agent.config)

    shown = {
        name: yaml.safe_load(description_of(key).split("`")[-2])
        for name, key in declared.keys.items()
        if key.default is not None
    }
    assert shown
    assert configured(shown) == configured({})


def test_transcripts_are_kept_as_long_as_the_key_says() -> None:
    assert duration_s(PLAN.keys["transcripts"].default) == KEEP_S


def test_each_kind_of_trigger_has_its_keys_and_its_principal() -> None:
    assert {kind.kind for kind in KINDS} == set(TRIGGERS)
    assert all(kind.kind in kind.keys and {*kind.keys} <= TRIGGER.keys.keys() for kind in KINDS)


def test_a_trigger_is_stored_as_earlier_releases_stored_it() -> None:
    written = {
        "prompt": "Enter it.",
        "deadline": "1m",
        "with": {"a": 1},
        "secret": "secret:HOOK",
        "webhook": "stripe",
    }
    plan = HEAD | {
        "agents": {"clerk": {"use": "agents:Clerk"}},
        "triggers": {"paid": written | {"agent": "clerk"}},
    }
    (trigger,) = parse(yaml.dump(plan).encode(), "plan.yaml").typed_triggers
    assert list(trigger.stored.items()) == [
        *(("name", "paid"), ("agent", "clerk"), ("webhook", "stripe"), ("secret", "secret:HOOK")),
        *(
            ("arguments", {"a": 1}),
            ("within_s", 60.0),
            ("prompt", "Enter it."),
            ("role", "user"),
            ("mode", "live"),
        ),
    ]
    assert kind_of(trigger.stored).of(trigger.stored) == trigger
