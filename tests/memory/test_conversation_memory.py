"""The memory of a person's conversation is that person's."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

import aip.testing
from aip.base.ids import key_of, owner_of_memory, well_known
from aip.memory import Memory
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.credential import Claims
from aip.testing.local_platform import CREDENTIALS

KEY = conversation_key("user:ada", "c1")


def sent_for(person: str, *roles: str) -> dict[str, Any]:
    return {"credential": CREDENTIALS.issue(Claims(person, roles, expires_at=time.time() + 600))}


async def test_conversation_memory_is_listed_for_and_erased_with_its_person(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    ada, bob, admin = sent_for("user:ada"), sent_for("user:bob"), sent_for("user:eve", "admin")
    async with aip.testing.platform(Memory) as p:
        await p.call(f"memory/{KEY}", "remember", text="I live in Elm Street", fields=ada)
        assert [len(await p.call("memory/any", "memories", fields=one)) for one in (ada, bob, admin)] == [
            1,
            0,
            1,
        ]
        assert await p.call(f"memory/{KEY}", "erase", person="user:bob", fields=admin) == 0
        tried = await p.call(f"memory/{KEY}", "erase", person="ada", dry_run=True, report=True, fields=admin)
        assert (tried["erased"], tried["erased_items"]) == (1, [])
        assert await p.call(f"memory/{KEY}", "erase", person="user:ada", fields=admin) == 1
        assert await p.call("memory/any", "memories", fields=ada) == []


async def test_an_administrator_reads_no_personal_memory_through_a_dry_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    # The test platform has no built-in memories, which alone have owners.
    monkeypatch.setattr("aip.memory.agent.owner_of_memory", lambda _: "ada")
    memory = f"memory/{key_of('user:ada')}"
    dry = {"person": "user:ada", "dry_run": True, "report": True}
    async with aip.testing.platform(Memory) as p:
        await p.call(memory, "remember", text="I live in Elm Street", fields=sent_for("user:ada"))
        for caller, listed in ({}, 1), (sent_for("user:ada", "admin"), 1), (sent_for("user:eve", "admin"), 0):
            tried = await p.call(memory, "erase", **dry, fields=caller)
            assert (tried["erased"], len(tried["erased_items"])) == (1, listed)


def test_policy_sees_no_owner_for_a_conversation_memory() -> None:
    assert owner_of_memory(f"{well_known('memory', 'acme')}/{KEY}") == ""
