"""The process of a checkpoint shard forgets and erases agents, also those that sleep on disk."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from aip.actors.clients.shard import HolderAnswer, ReadActs, Release, Save
from aip.actors.ipc.paths import NodePaths
from aip.actors.shard import process
from aip.actors.shard.process import CheckpointShard
from aip.base.ids import served_key
from aip.errors import Fenced
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, PeerIdentity
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.state import checkpoint, effect_archive, passivated_agents

RUN = "r-" + "1" * 18
ADA = "user:ada@example.org"
TALK = conversation_key(ADA, "one")
KEYS = {
    "run": f"{RUN}.clerk.0",
    "talk": TALK,
    "served": served_key("r-" + "2" * 18, "desk", TALK),
    "other": "bob",
}


class Shard:
    def __init__(self, site: NodePaths) -> None:
        self.site = site

    async def open(self) -> None:
        self.process = CheckpointShard(self.site, "checkpoint-0", 1)
        await self.process.open()

    async def close(self) -> None:
        tasks = list(self.process._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.process.closing()
        await self.process.endpoint.close()

    async def ask(self, method: str, request: Any) -> Any:
        answer = await self.process.methods[method](msgspec.msgpack.encode(request))
        return answer and msgspec.msgpack.decode(answer)

    def states(self) -> set[str]:
        return {name for name, key in KEYS.items() if self.process._table.state(f"clerk/{key}")}


@pytest.fixture
async def shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shard]:
    """A shard that was restarted, and whose agents sleep."""
    monkeypatch.setattr(passivated_agents, "PAGE_BYTES", 1)

    async def no_services(_: CheckpointShard) -> Membership:
        return Membership(0)

    # The agent "served" has the type and key of "talk", so the shard asks the orchestrator whether that is its twin.
    monkeypatch.setattr(CheckpointShard, "_members", no_services)
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        site = NodePaths("p", str(tmp_path), sockets)
        site.home.make()
        site.health.mkdir(parents=True, exist_ok=True)
        shard = Shard(site)
        await shard.open()
        for name, key in KEYS.items():
            await shard.ask("activate", [(f"clerk/{key}", "cell", 0, False)])
            saved = Save(f"clerk/{key}", 1, f"state of {name}".encode())
            await shard.ask("for_agents", [saved, Release(f"clerk/{key}", 1)])
        await shard.close()
        await shard.open()
        assert shard.process._table.store.contents()[0] == {}
        yield shard
        await shard.close()


async def test_agents_of_runs_and_conversations_are_forgotten_for_good(shard: Shard) -> None:
    request = {"runs": [RUN], "conversations": [TALK.rpartition("+")[2]]}
    assert await shard.ask("forget", request) == {"agents": 3, "held": []}
    assert await shard.ask("forget", request) == {"agents": 0, "held": []}
    late, other = Save(f"clerk/{KEYS['run']}", 1, b"late"), ReadActs("clerk/bob", 1, "aip.acts:work:1")
    answers = msgspec.convert(await shard.ask("for_agents", [late, other]), list[HolderAnswer])
    assert [answer.error and answer.error.code for answer in answers] == [Fenced.code, None]
    await shard.close()
    await shard.open()
    assert shard.states() == {"other"}


async def test_a_cell_cannot_have_agents_forgotten(shard: Shard) -> None:
    before = PEER.set(PeerIdentity("cell-0123456789ab-0", 1))
    with pytest.raises(SenderNotAllowed):
        await shard.ask("forget", {"runs": [RUN]})
    PEER.reset(before)
    assert shard.states() == set(KEYS)


async def test_erasing_a_person_covers_passivated_conversations(shard: Shard) -> None:
    assert await shard.ask("erase_conversations", {"person": ADA, "tenant": "", "by": "user:root"}) == [2, 0]
    stored = b"".join(path.read_bytes() for path in (shard.site.home.state / "checkpoint-0").iterdir())
    assert {name for name in KEYS if f"state of {name}".encode() in stored} == {"run", "other"}
    assert shard.states() == {"run", "other"}


async def test_the_shard_counts_the_days_of_archived_effects(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "EFFECTS_KEPT_MAX", 1)
    monkeypatch.setattr(effect_archive, "DAY_S", 1e-9)
    monkeypatch.setattr(process, "FINAL_EVERY_S", 0.0)
    monkeypatch.setattr(process, "ASKED_EVERY_S", 0.0)
    # This shard has no orchestrator to ask for its undecided work.
    monkeypatch.setattr(
        process.CheckpointShard, "_all_in_use", lambda self: asyncio.sleep(0, self._own_in_use())
    )
    for key in ("old", "new"):
        await shard.ask("begin", [("clerk/bob", 1, key, False, "", ())])
        await shard.ask("end", [("clerk/bob", key, b"paid")])
    await shard.close()
    await shard.open()
    table = shard.process._table
    while table.effect("clerk/bob", "old") == ("done", b"paid"):
        await asyncio.sleep(0)
    assert table.archive.contents().day > effect_archive.KEPT_DAYS
    assert table.effect("clerk/bob", "new") == ("done", b"paid")
