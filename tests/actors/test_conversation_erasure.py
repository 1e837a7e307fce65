"""An admin, or the person, erases a person's conversations: from agents, lists and the disk."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from processes_kit import POOL, Waiter
from test_conversations import gateway, key

from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc.peers import Peers
from aip.governance.projects import Role
from aip.runtime.guard.conversations import conversation_key


async def test_erased_conversations_leave_no_byte_and_others_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(tmp_path, monkeypatch) as (made, http):
        loop, peers = asyncio.get_running_loop(), Peers(Path(made.site.sockets))

        async def note(person: str, text: str, headers: dict[str, str]) -> Any:
            agent = f"waiter@{POOL}/{conversation_key(person, 'c1')}"
            return (await http.post(f"/v1/agents/{agent}/note", json={"text": text}, headers=headers)).json()

        def on_disk(text: str) -> bool:
            files = (one for one in made.site.home.state.rglob("*") if one.is_file())
            return any(text.encode() in one.read_bytes() for one in files)

        made.platform.get = lambda request: asyncio.run_coroutine_threadsafe(request, loop).result()
        made.platform.broker, made.platform.shard = BrokerClient(peers), ShardClient(peers)
        made.platform.orchestrator = ledger = AsyncMock()
        bob, admin = key(made, "user:bob"), key(made, "user:eve", Role.ADMIN)
        await note("user:ada", "Elm Street", {})
        await note("user:bob", "Oak Street", bob)
        waiting = {"target": f"waiter@{POOL}/{conversation_key('user:ada', 'c2')}", "capability": "wait"}
        assert (
            await http.post("/v1/messages", json={**waiting, "message": "Pine Street"})
        ).status_code == 202
        async with asyncio.timeout(60):
            while "Pine Street" not in Waiter.begun:
                await asyncio.sleep(0.01)
        assert (on_disk("Elm Street"), on_disk("Pine Street")) == (True, True)

        assert (await http.delete("/v1/conversations/user:ada", headers=bob)).status_code == 403
        erased = await http.delete("/v1/conversations/user:ada", headers=admin)
        assert erased.json() == {"person": "user:ada", "agents": 2, "messages": 1, "transcripts": 0}
        assert (on_disk("Elm Street"), on_disk("Pine Street")) == (False, False)
        ledger.erase_spender.assert_awaited_once_with("user:ada", "")
        assert (await http.get("/v1/messages")).json() == []
        assert await note("user:ada", "again", {}) == ["again"]
        assert await note("user:bob", "again", bob) == ["Oak Street", "again"]
        assert (await http.delete("/v1/conversations/user:bob", headers=bob)).json()["agents"] == 1
        peers.close()
