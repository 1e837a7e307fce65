"""The gateway's process: real shard, fence, sockets and files; only Ray is not there, and the audit log is a list."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvicorn
from processes_kit import activate_policy

from aip.actors.base.process import Process
from aip.actors.clients.checkpoints import ShardCheckpoints
from aip.actors.clients.effects import EffectsClient
from aip.actors.effects.process import EffectGateway
from aip.actors.guard.central_opa import ask_opa_once
from aip.actors.ipc.paths import NodePaths
from aip.actors.ipc.peers import Peers
from aip.actors.ipc.platform_keys import KEY_FILE, cell_stamp_key, link_key, platform_key
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.actors.shard.process import CheckpointShard
from aip.errors import Denied, EffectInDoubt, Fenced, InvalidPayload, Killed, NotFound
from aip.governance.audit import Batch
from aip.governance.effects.configuration import EffectsInvalid
from aip.governance.effects.request_auth import NotGranted, Stamp, StampInvalid, signed
from aip.governance.kill import Fence, KillOrder, Level
from aip.governance.kill.lease import LeaseLapsed
from aip.governance.policy.bundle import from_files
from aip.governance.policy.opa_client import OpaUnanswered, load_settings
from aip.protocols.opa import Server, app
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PeerIdentity, PeerProver, peer_key

AGENT, CELL = "writer@0123456789ab/1", "cell-0123456789ab-0"
PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: writing}
agents:
  author: {use: "agents:Writer", effects: [reports, others, nothing]}
tasks:
  write: {agent: author, capability: write}
"""
YAML = "connectors:\n  reports: {{connector: file, root: {root}, modes: [create, append]}}\n"
YAML += "  ledgers: {{connector: file, root: {root}}}\n"
TOKEN = "a token of the tests, long enough"
encode = msgspec.msgpack.encode


class Log(Process):
    """An audit log in memory."""

    role = "audit"

    async def opened(self) -> None:
        self.notes: list[Any] = []
        self.methods["append"] = self._append

    async def _append(self, payload: bytes) -> bytes:
        self.notes += msgspec.msgpack.decode(payload, type=Batch).notes
        return b""


class Platform:
    """Three processes of ours in one, over their sockets."""

    def __init__(self, site: NodePaths, gateway: EffectGateway, log: Log, shard: CheckpointShard) -> None:
        self.site = site
        self.shard = shard
        self.log = log
        self.gateway = gateway
        self.root = Path(site.root) / "reports"
        self.count = 0

    async def effect(self, path: str, text: str = "x", mode: str = "create", **changes: Any) -> Any:
        request = encode({"path": path, "text": text, "mode": mode})
        stamp = self.stamp(request, **changes)
        return msgspec.msgpack.decode(await self.send(stamp, request))

    def stamp(self, request: bytes, **changes: Any) -> Stamp:
        self.count += 1
        now = time.time()
        fields: dict[str, Any] = {
            "cell": CELL, "generation": 1, "agent": AGENT, "incarnation": 1, "envelope": "m-1", "epoch": 0,
            "at": now, "nonce": str(self.count), "connector": "reports", "key": f"k{self.count}", "deadline": now + 30,
            "run": "r-1",
        }  # fmt: skip
        stamp = Stamp(**{**fields, **changes})
        return signed(
            stamp, cell_stamp_key(self.site.home, stamp.cell, stamp.generation, stamp.issued), request
        )

    async def send(self, stamp: Stamp, request: bytes) -> bytes:
        return await self.gateway.peers.request(EffectsClient.process, "effect", encode((stamp, request)))

    async def kinds(self) -> list[str]:
        await self.gateway.feed.flush()
        return [note.kind for note in self.log.notes if note.kind.startswith("effect.")]


def peers_as(site: NodePaths, name: str) -> Peers:
    """The lines of a process of that name."""
    peer, key = PeerIdentity(name, 1), link_key(site.home)
    return Peers(Path(site.sockets), prover=PeerProver(lambda: peer, lambda one: peer_key(key, one)))


@asynccontextmanager
async def platform(folder: Path, sockets: str, connectors: str = YAML) -> AsyncIterator[Platform]:
    site = NodePaths("p", str(folder), sockets)
    site.home.make()
    types = {"author": AGENT.partition("/")[0]}
    write_spec(site.home, RunSpec("r-1", PLAN, "plan.yaml", b"", types, [], "user:ada", 0.0))
    activate_policy(site.home)
    site.health.mkdir(parents=True, exist_ok=True)
    (folder / "reports").mkdir(exist_ok=True)
    (folder / "effects.yaml").write_text(connectors.format(root=folder / "reports"))
    log = Log(site, "audit", 1)
    shard = CheckpointShard(site, "checkpoint-0", 1)
    processes: list[Process] = [log, shard]
    gateway = EffectGateway(site, EffectsClient.process, 1)
    try:
        for process in (*processes, gateway):
            await process.open()
        await peers_as(site, CELL).request("checkpoint-0", "activate", encode([(AGENT, CELL, 0, False)]))
        yield Platform(site, gateway, log, shard)
    finally:
        for process in (gateway, *reversed(processes)):
            await ended(process)


async def ended(process: Process) -> None:
    await process.closing()
    for task in list(process._tasks):
        task.cancel()
    await process.endpoint.close()
    process.peers.close()


@pytest.fixture
async def one(tmp_path: Path) -> AsyncIterator[Platform]:
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        async with platform(tmp_path, sockets) as made:
            yield made


async def test_an_effect_runs_once_and_is_audited_before_and_after(one: Platform) -> None:
    assert await one.effect("a.txt", key="k") == {"path": "a.txt", "bytes": 1}
    assert await one.effect("a.txt", key="k") == {"path": "a.txt", "bytes": 1}
    assert (one.root / "a.txt").read_text() == "x"
    assert await one.kinds() == ["effect.begun", "effect.done"]
    with pytest.raises(InvalidPayload, match="another request"):
        await one.effect("b.txt", key="k")


async def test_concurrent_effects_share_fsyncs_and_are_refused_individually(one: Platform) -> None:
    before = one.shard._journal.syncs
    found = await asyncio.gather(
        *(one.effect(f"{n}", incarnation=7 if n % 10 == 3 else 1) for n in range(40)), return_exceptions=True
    )
    assert [n for n, answer in enumerate(found) if isinstance(answer, Fenced)] == [3, 13, 23, 33]
    assert (
        len([answer for answer in found if isinstance(answer, dict)]) == len(list(one.root.iterdir())) == 36
    )
    assert one.shard._journal.syncs - before < 36, "each would need two of its own"


async def test_a_duplicate_intent_in_a_batch_is_granted_once_and_done_is_final(
    one: Platform,
) -> None:
    call = one.gateway.peers.request
    intent = (AGENT, 1, "k", False, "", ())

    async def begun(*intents: object) -> list[str]:
        answer = await call("checkpoint-0", "begin", encode(intents))
        return [grant[0] for grant, _ in msgspec.msgpack.decode(answer)]

    assert await begun(intent, intent) == ["go", "doubt"]
    outcomes = [(AGENT, "k", b"result"), (AGENT, "k", None)]
    await call("checkpoint-0", "end", encode(outcomes))
    assert await begun(intent) == ["done"]


async def test_a_crash_after_recording_intents_leaves_only_those_effects_in_doubt(
    one: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    """E3. The first gateway stands still where its group is durable and no effect has begun; a second one takes its place."""
    stands = asyncio.Event()

    async def stand_still(*arguments: Any) -> None:
        stands.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(one.gateway.feed, "record", stand_still)
    cut_off = [asyncio.ensure_future(one.effect(f"{n}", key=f"cut-{n}")) for n in range(5)]
    await stands.wait()
    first, one.gateway = one.gateway, EffectGateway(one.site, EffectsClient.process, 2)
    await one.gateway.open()
    again = await asyncio.gather(
        *(one.effect(f"{n}", key=f"cut-{n}") for n in range(5)), return_exceptions=True
    )
    assert [type(answer) for answer in again] == [EffectInDoubt] * 5
    assert list(one.root.iterdir()) == []
    await one.effect("another", key="another")
    assert [path.name for path in one.root.iterdir()] == ["another"]
    for task in (*cut_off, *first.endpoint._tasks):
        task.cancel()
    await ended(one.gateway)
    one.gateway = first


async def test_errors_arrive_typed(one: Platform) -> None:
    with pytest.raises(NotFound):
        await one.effect("a", connector="nothing")
    with pytest.raises(Fenced):
        await one.effect("a", incarnation=7)
    with pytest.raises(InvalidPayload):
        await one.effect("../a")
    assert list(one.root.iterdir()) == []


@pytest.mark.parametrize("target", ["platform", "run/r-1", "writer", AGENT])
async def test_a_stored_kill_order_stops_effects_without_the_kill_switch_process(
    one: Platform, target: str
) -> None:
    await one.effect("before")
    Fence(one.site.fence).write(KillOrder(target, time.time(), "user:ada", "test"))
    with pytest.raises(Killed):
        await one.effect("after")
    assert [path.name for path in one.root.iterdir()] == ["before"]


async def test_a_kill_order_raised_during_preparation_stops_the_commit(
    one: Platform,
) -> None:
    record = one.gateway.feed.record

    async def then_killed(*arguments: Any) -> None:
        await record(*arguments)
        Fence(one.site.fence).write(KillOrder("run/r-1", time.time(), "user:ada", "test"))

    one.gateway.feed.record = then_killed  # type: ignore[method-assign]
    with pytest.raises(Killed):
        await one.effect("a")
    assert list(one.root.iterdir()) == []


async def test_an_invalid_stamp_performs_no_effect(one: Platform) -> None:
    request = encode({"path": "a", "text": "x", "mode": "create"})
    stamp = one.stamp(request)
    with pytest.raises(StampInvalid):
        await one.send(signed(stamp, bytes(32), request), request)
    with pytest.raises(StampInvalid):
        await one.send(msgspec.structs.replace(stamp, agent="other@0123456789ab/1"), request)
    await one.send(one.stamp(request), request)
    assert [path.name for path in one.root.iterdir()] == ["a"]


async def test_an_unfinished_effect_is_in_doubt_after_a_gateway_restart(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory() as sockets:
        async with platform(tmp_path, sockets) as made:
            intent = (AGENT, 1, "reports:k", False, "", ())
            await made.gateway.peers.request("checkpoint-0", "begin", encode([intent]))
            with pytest.raises(EffectInDoubt):
                await made.effect("a", key="k")
            assert list(made.root.iterdir()) == []


async def test_reloading_connectors_is_atomic(one: Platform) -> None:
    call = one.gateway.peers.request
    path = Path(one.site.root) / "effects.yaml"
    path.write_text("connectors: {x: {connector: nonsense}}")
    with pytest.raises(Exception, match="x"):
        await call(EffectsClient.process, "reload", encode({}))
    await one.effect("still")
    path.write_text(f"connectors: {{others: {{connector: file, root: {one.root}}}}}")
    assert msgspec.msgpack.decode(await call(EffectsClient.process, "reload", encode({}))) == ["others"]
    await one.effect("new", connector="others")
    with pytest.raises(NotFound):
        await one.effect("gone")
    shown = msgspec.msgpack.decode(await call(EffectsClient.process, "connectors", encode({})))
    assert shown["others"]["root"] == str(one.root)
    asked = encode({"connector": "others", "request": {"path": "a", "text": "x"}})
    assert (
        msgspec.msgpack.decode(await call(EffectsClient.process, "describe", asked))
        == "replace file reports/a with 1 bytes"
    )


def test_the_stamp_key_is_made_once_and_for_its_owner_only(tmp_path: Path) -> None:
    home = NodePaths("p", str(tmp_path), "").home
    key = platform_key(home)
    assert platform_key(home) == key
    assert len(key) == 32
    path = home.platform / KEY_FILE
    assert path.stat().st_mode & 0o777 == 0o600
    assert [found.name for found in home.platform.iterdir()] == [KEY_FILE]
    path.chmod(0o644)
    with pytest.raises(Denied, match="others can read"):
        platform_key(home)


async def test_a_cell_stamps_for_the_agents_it_holds_and_no_others(one: Platform) -> None:
    with pytest.raises(Fenced, match="not held by cell-0123456789ab-1"):
        await one.effect("a.txt", cell="cell-0123456789ab-1")
    assert list(one.root.iterdir()) == []


@pytest.mark.parametrize("run", ["", "r-2", "../runs/r-1", ".", "r-1/"])
async def test_an_unknown_run_grants_no_effects(one: Platform, run: str) -> None:
    with pytest.raises((NotGranted, NotFound)):
        await one.effect("a", run=run)
    assert list(one.root.iterdir()) == []


async def test_an_effect_not_granted_by_the_plan_is_refused_and_audited(one: Platform) -> None:
    with pytest.raises(NotGranted, match="they have: nothing, others, reports"):
        await one.effect("a", connector="ledgers")
    assert await one.kinds() == ["effect.refused"]


async def test_an_invalid_connector_file_fails_every_effect_until_it_is_fixed(
    tmp_path: Path,
) -> None:
    with tempfile.TemporaryDirectory() as sockets:
        async with platform(tmp_path, sockets, "connectors: {{x: {{connector: nonsense}}}}") as made:
            with pytest.raises(EffectsInvalid, match="nonsense"):
                await made.effect("a")
            assert await made.kinds() == ["effect.connectors_refused"]
            (tmp_path / "effects.yaml").write_text(YAML.format(root=made.root))
            await made.gateway.peers.request(EffectsClient.process, "reload", encode({}))
            assert await made.effect("a") == {"path": "a", "bytes": 1}


async def test_stamps_issued_before_a_revocation_stay_refused_after_the_order_is_lowered(
    one: Platform,
) -> None:
    fence = Fence(one.site.fence)
    await one.effect("before")
    fence.write(KillOrder("writer", time.time(), "user:ada", "stolen", level=Level.REVOKE))
    fence.write(KillOrder("writer", time.time(), "user:ada", "found", lifted=True))
    with pytest.raises(Killed, match="revoked"):
        await one.effect("old")
    await one.effect("new", issued=fence.orders().epoch)
    assert sorted(path.name for path in one.root.iterdir()) == ["before", "new"]


async def test_a_lease_that_lapses_while_the_effect_prepares_is_seen_at_the_commit(
    one: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = one.gateway.feed.record

    async def then_cut_off(*arguments: Any) -> None:
        await record(*arguments)
        Fence(one.site.fence).lease.require()

    monkeypatch.setattr(one.gateway.feed, "record", then_cut_off)
    with pytest.raises(LeaseLapsed) as refused:
        await one.effect("late")
    assert refused.value.retryable
    assert list(one.root.iterdir()) == []


@pytest.mark.parametrize(
    ("method", "said"),
    [
        ("activate", (CELL, 1, True)),
        ("save", (1, b"forged")),
        ("release", (1,)),
        ("read_acts", (1, "aip.acts:work:1")),
        ("count_tries", (1, "tries", 1)),
    ],
)
async def test_only_the_cell_that_holds_an_agent_changes_its_records(
    one: Platform, method: str, said: Any
) -> None:
    """B6, beneath the incarnation, which another cell may guess."""
    with pytest.raises(SenderNotAllowed, match=r"cell-liar-0#1 does not hold writer@"):
        await getattr(ShardCheckpoints(peers_as(one.site, "cell-liar-0")), method)(AGENT, *said)
    await ShardCheckpoints(peers_as(one.site, CELL)).save(AGENT, 1, b"mine")


CENTRAL = b"""package company

effects := {"allow": input.capability == "create", "reasons": [{"rule": "company.append", "text": "new files only"} |
	input.capability != "create"
]}
"""


@asynccontextmanager
async def opa_server(decided: list[dict[str, Any]]) -> AsyncIterator[int]:
    """AIP's own, which speaks OPA's REST API, with a policy of the organisation's."""

    async def told(event: dict[str, Any]) -> None:
        decided.append(event)

    manifest = b'{"revision": "2026-12", "roots": ["company"]}'
    theirs = from_files({".manifest": manifest, "company/effects.rego": CENTRAL})
    serving = app(lambda: Server(theirs, {}), token=TOKEN, decided=told)
    server = uvicorn.Server(uvicorn.Config(serving, "127.0.0.1", 0, log_level="error", lifespan="on"))
    task = asyncio.create_task(server.serve())
    while not server.started:
        await asyncio.sleep(0.01)
    try:
        yield server.servers[0].sockets[0].getsockname()[1]
    finally:
        server.should_exit = True
        await task


async def test_an_effect_also_needs_permission_from_the_external_opa_server(
    one: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    """E8."""
    monkeypatch.setenv("OPA_TOKEN", TOKEN)
    path = one.site.home.root / "aip.yaml"
    decided: list[dict[str, Any]] = []
    async with opa_server(decided) as port:
        path.write_text(
            f"opa: {{url: 'http://127.0.0.1:{port}', path: company/effects, token: 'secret:OPA_TOKEN', deadline_s: 20}}"
        )
        await one.gateway.opa.poll()
        await one.effect("a")
        with pytest.raises(Denied, match=r"OPA server: new files only \[company.append\]"):
            await one.effect("a", mode="append")
        assert await ask_opa_once(load_settings(one.site.home), one.site.home) == "aip 2026-12"
    with pytest.raises(OpaUnanswered):
        await one.effect("b")
    assert [found.name for found in one.root.iterdir()] == ["a"]
    assert (one.root / "a").read_text() == "x"

    await one.gateway.feed.flush()
    begun, refused, unanswered = (
        note.detail for note in one.log.notes if note.kind in ("effect.begun", "effect.refused")
    )
    assert [begun["opa_decision"], refused["opa_decision"]] == [event["decision_id"] for event in decided[:2]]
    assert begun["opa_policy"] == refused["opa_policy"] == "aip 2026-12"
    assert begun["policy"] == refused["policy"] == one.gateway.policy.revision
    assert unanswered["code"] == "refused.opa"

    path.write_text("opa: {url: 'https://opa.example.com', ca_file: /nowhere}")
    await one.gateway.opa.poll()
    with pytest.raises(OpaUnanswered, match="/nowhere cannot be trusted"):
        await one.effect("b")
    path.write_text("opa: {url: opa.example.com}")
    await one.gateway.opa.poll()
    with pytest.raises(OpaUnanswered, match="/nowhere"):  # A file that cannot be taken changes nothing.
        await one.effect("b")
    path.unlink()
    await one.gateway.opa.poll()
    await one.effect("b")
