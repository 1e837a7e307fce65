"""The socket path between processes: answers, typed errors, breaks."""

from __future__ import annotations

import asyncio
import gc
import struct
import weakref
from contextvars import ContextVar
from unittest.mock import Mock

import pytest
import uvloop

from aip.actors.ipc import link
from aip.actors.ipc.link import CHALLENGE, PACKET_BYTES_MAX, PROOF, REQUEST, Connection, Endpoint
from aip.actors.ipc.peers import Peers, by_name
from aip.actors.ipc.platform_keys import write_client_key
from aip.actors.records.membership import decode
from aip.actors.root.membership import MembershipPublisher
from aip.errors import NotFound, PlatformUnavailable
from aip.runtime.delivery.peer_identity import (
    PEER,
    VISITOR,
    PeerIdentity,
    PeerNotAuthenticated,
    PeerProver,
    PeerVerifier,
    peer_key,
)
from aip.runtime.ports import CellLost, NotSent

KEY = b"k" * 32


async def echo(payload: bytes) -> bytes:
    return payload


async def slow(payload: bytes) -> bytes:
    await asyncio.sleep(float(payload))
    return payload


async def wrong(payload: bytes) -> bytes:
    raise NotFound("not here", name="x")


@pytest.fixture
async def endpoint(tmp_path):
    server = Endpoint({"echo": echo, "slow": slow, "wrong": wrong})
    await server.open(tmp_path / "a.s")
    yield server
    await server.close()


async def test_the_first_request_is_written_at_once_and_later_ones_are_batched(endpoint, tmp_path):
    line = await Connection.connect(tmp_path / "a.s")
    await line.exchange("echo", b"")
    line.transport = Mock(wraps=line.transport)
    asked = [asyncio.ensure_future(line.exchange("echo", bytes([n]))) for n in range(10)]
    await asyncio.sleep(0)
    assert line.transport.write.call_count == 1
    assert await asyncio.gather(*asked) == [bytes([n]) for n in range(10)]
    assert line.transport.write.call_count == 2
    line.close()


async def test_concurrent_requests_on_one_connection_get_their_own_responses(endpoint, tmp_path):
    line = await Connection.connect(tmp_path / "a.s")
    payloads = [b"x" * n for n in (0, 1, 70_000, 3_000_000)]
    assert await asyncio.gather(*(line.exchange("echo", p) for p in payloads)) == payloads
    late, early = (
        asyncio.ensure_future(line.exchange("slow", b"0.05")),
        asyncio.ensure_future(line.exchange("slow", b"0")),
    )
    done, _ = await asyncio.wait({late, early}, return_when=asyncio.FIRST_COMPLETED)
    assert done == {early}
    await late
    line.close()


async def test_errors_keep_their_type_across_a_connection(endpoint, tmp_path):
    line = await Connection.connect(tmp_path / "a.s")
    with pytest.raises(NotFound) as caught:
        await line.exchange("wrong", b"")
    assert caught.value.details == {"name": "x"}
    with pytest.raises(NotFound, match="no method 'nothing'"):
        await line.exchange("nothing", b"")
    line.close()


async def test_a_missing_peer_raises_not_sent_and_a_broken_connection_cell_lost(endpoint, tmp_path):
    with pytest.raises(NotSent):
        await Connection.connect(tmp_path / "nobody.s")
    line = await Connection.connect(tmp_path / "a.s")
    waiting = asyncio.ensure_future(line.exchange("slow", b"30"))
    await asyncio.sleep(0.05)
    line.transport.abort()
    with pytest.raises(CellLost):
        await waiting
    with pytest.raises(NotSent):
        await line.exchange("echo", b"")


async def test_a_closing_endpoint_answers_requests_already_read_and_rejects_later_ones(tmp_path):
    reached, may_answer = asyncio.Event(), asyncio.Event()

    async def held(payload: bytes) -> bytes:
        reached.set()
        await may_answer.wait()
        return payload

    server = Endpoint({"held": held})
    await server.open(tmp_path / "a.s")
    line = await Connection.connect(tmp_path / "a.s")
    read = asyncio.ensure_future(line.exchange("held", b"read"))
    await reached.wait()
    unread = asyncio.ensure_future(line.exchange("held", b"unread"))
    asyncio.get_running_loop().call_soon(may_answer.set)
    await server.close()
    assert await read == b"read"
    with pytest.raises(NotSent):
        await unread
    assert line.transport.is_closing()


async def test_requests_of_a_client_that_is_late_to_read_the_goaway_may_be_sent_again(tmp_path, monkeypatch):
    """D5."""
    monkeypatch.setattr(link, "LINGER_S", 3_600.0)
    server = Endpoint({"echo": echo}, PeerVerifier("a", KEY))
    await server.open(tmp_path / "a.s")
    write_client_key(tmp_path, KEY)
    line = await Connection.connect(tmp_path / "a.s")
    await line.exchange("echo", b"")
    line.transport.pause_reading()
    closing, late = asyncio.ensure_future(server.close()), []
    for _ in range(3):
        await asyncio.sleep(0.01)
        late.append(asyncio.ensure_future(line.exchange("echo", b"late")))
    await asyncio.sleep(0.01)
    assert not closing.done()
    line.transport.resume_reading()
    assert [type(error) for error in await asyncio.gather(*late, return_exceptions=True)] == [NotSent] * 3
    await closing


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_a_request_that_is_written_to_a_closed_socket_may_be_sent_again(tmp_path, new_loop):
    """D5. The failed write ends the connection before the GOAWAY is read."""

    async def write_late():
        server = Endpoint({"echo": echo})
        await server.open(tmp_path / "a.s")
        line = await Connection.connect(tmp_path / "a.s")
        await line.exchange("echo", b"")
        line.transport.pause_reading()
        (served,) = server._connections
        await server.close()
        await served.lost
        await asyncio.sleep(0)
        await line.exchange("echo", b"late")

    with pytest.raises(NotSent), asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(write_late())


@pytest.mark.parametrize("ticks", range(6))
@pytest.mark.parametrize("how", ["close", "abort"])
async def test_an_ended_endpoint_serves_no_connection_that_it_was_accepting(tmp_path, how, ticks):
    """asyncio takes several iterations of the loop to accept a connection, and the endpoint may end after any of them."""
    endpoint = Endpoint({"echo": echo})
    await endpoint.open(tmp_path / "e.s")
    connecting = asyncio.create_task(Connection.connect(tmp_path / "e.s"))
    for _ in range(ticks):
        await asyncio.sleep(0)
    if how == "close":
        await endpoint.close()
    else:
        endpoint.abort()
    with pytest.raises((NotSent, CellLost)):
        async with asyncio.timeout(60):
            await (await connecting).exchange("echo", b"late")


async def test_an_oversized_packet_closes_the_connection(endpoint, tmp_path):
    reader, writer = await asyncio.open_unix_connection(str(tmp_path / "a.s"))
    writer.write(struct.pack("<IQBB", PACKET_BYTES_MAX + 1, 1, 0, 0))
    # The server sends only its challenge, which is empty here, and then closes the connection.
    challenge = await asyncio.wait_for(reader.read(), 60)
    assert challenge == struct.pack("<IQBB", 0, 0, CHALLENGE, 0)
    writer.close()


async def test_a_new_process_takes_the_path_over_and_peers_find_it(endpoint, tmp_path):
    peers = Peers(tmp_path)
    assert await peers.request("a", "echo", b"1") == b"1"

    async def other(payload: bytes) -> bytes:
        return b"other"

    second = Endpoint({"echo": other})
    await second.open(tmp_path / "a.s")
    peers.forget("a")
    assert await peers.request("a", "echo", b"1") == b"other"
    await second.close()
    peers.close()


async def test_peers_keep_neither_ended_connections_nor_the_context_of_a_caller(tmp_path):
    """A cell answers each run by a connection of its own, from the turn of an agent."""
    turn, peers, agents = ContextVar("turn"), Peers(tmp_path), weakref.WeakSet()

    async def answer(name):
        agents.add(agent := Mock())
        turn.set(agent)
        await peers.request(name, "echo")

    for name in ("run-1", "run-2", "run-3"):
        server = Endpoint({"echo": echo})
        await server.open(tmp_path / f"{name}.s")
        await asyncio.create_task(answer(name))
        await asyncio.sleep(0)  # The loop still has the finished task.
        gc.collect()
        assert not agents
        assert list(peers._connections) == [name]
        await server.close()
        while peers.is_connected(name):
            await asyncio.sleep(0.01)


async def test_request_with_retry_waits_for_a_restarting_peer_and_times_out(tmp_path):
    peers = Peers(tmp_path)
    waiting = asyncio.ensure_future(peers.request_with_retry("late", "echo", b"x", timeout_s=60))
    await asyncio.sleep(0.1)
    server = Endpoint({"echo": echo})
    await server.open(tmp_path / "late.s")
    assert await waiting == b"x"
    await server.close()
    peers.close()
    with pytest.raises(PlatformUnavailable, match="nobody"):
        await peers.request_with_retry("nobody", "echo", b"x", timeout_s=0.2)


# Who speaks ------------------------------------------------------------------------------------------------------------


async def whoami(payload: bytes) -> bytes:
    await asyncio.sleep(0)
    return str(PEER.get()).encode()


def prover(name: str, generation: int = 1, key: bytes = KEY) -> PeerProver:
    return PeerProver(lambda: PeerIdentity(name, generation), lambda peer: peer_key(key, peer))


@pytest.fixture
async def guarded(tmp_path):
    refused = []
    server = Endpoint({"whoami": whoami}, PeerVerifier("a", KEY), refused.append)
    server.refused = refused
    await server.open(tmp_path / "a.s")
    yield server
    await server.close()


async def test_a_handler_knows_the_peer_of_each_connection(guarded, tmp_path):
    lines = [await Connection.connect(tmp_path / "a.s", prover(name)) for name in ("cell-1", "run-2")]
    answers = await asyncio.gather(*(line.exchange("whoami", b"") for _ in range(5) for line in lines))
    assert answers == [b"cell-1#1", b"run-2#1"] * 5
    for line in lines:
        line.close()


async def test_clients_authenticate_with_the_key_beside_the_sockets(guarded, tmp_path):
    line = await Connection.connect(tmp_path / "a.s")
    with pytest.raises(PeerNotAuthenticated, match="without a proof"):
        await line.exchange("whoami", b"")
    line.close()
    write_client_key(tmp_path, bytes(32))  # Of a platform that was here before.
    write_client_key(tmp_path, KEY)
    peers = Peers(tmp_path)
    assert await peers.request("a", "whoami") == str(VISITOR).encode()
    peers.close()


async def test_a_forged_proof_fails_every_request_and_is_reported(guarded, tmp_path):
    line = await Connection.connect(tmp_path / "a.s", prover("cell-1", key=bytes(32)))
    for _ in range(2):
        with pytest.raises(PeerNotAuthenticated, match="cell-1#1 does not verify"):
            await line.exchange("whoami", b"")
    assert [refusal.details["reason"] for refusal in guarded.refused] == ["forged", "forged"]
    line.close()


async def test_the_connection_of_a_replaced_cell_is_refused(guarded, tmp_path):
    old = await Connection.connect(tmp_path / "a.s", prover("cell-1", 1))
    assert await old.exchange("whoami", b"") == b"cell-1#1"
    new = await Connection.connect(tmp_path / "a.s", prover("cell-1", 2))
    assert await new.exchange("whoami", b"") == b"cell-1#2"
    with pytest.raises(PeerNotAuthenticated, match="replaced"):
        await old.exchange("whoami", b"")
    assert await new.exchange("whoami", b"") == b"cell-1#2"
    old.close()
    new.close()


async def test_a_challenge_allows_one_authentication_attempt(guarded, tmp_path):
    """A client gets one attempt to authenticate, and cannot change its identity afterwards."""
    reader, writer = await asyncio.open_unix_connection(str(tmp_path / "a.s"))
    head = struct.Struct("<IQBB")
    size, _, verb, _ = head.unpack(await reader.readexactly(head.size))
    assert verb == CHALLENGE
    challenge = await reader.readexactly(size)
    for name in ("cell-1", "cell-2"):
        proof = prover(name).prove("a", challenge)
        writer.write(head.pack(len(proof), 0, PROOF, 0) + proof)
    writer.write(head.pack(6, 1, REQUEST, 6) + b"whoami")
    answered = await reader.readexactly(head.size)
    assert await reader.readexactly(head.unpack(answered)[0]) == b"cell-1#1"
    writer.close()


async def test_calls_awaiting_the_challenge_raise_not_sent_when_the_connection_breaks(tmp_path):
    ends = []

    async def silent(reader, writer):
        ends.append(writer)

    server = await asyncio.start_unix_server(silent, str(tmp_path / "a.s"))
    line = await Connection.connect(tmp_path / "a.s", prover("cell-1"))
    waiting = [asyncio.ensure_future(line.exchange("whoami", b"")) for _ in range(3)]
    while not ends:
        await asyncio.sleep(0)
    waiting[0].cancel()
    await asyncio.sleep(0)
    assert not waiting[1].done()
    ends[0].close()
    for outcome in (await asyncio.gather(*waiting, return_exceptions=True))[1:]:
        assert isinstance(outcome, NotSent)  # Nothing was sent: it may be sent elsewhere.
    server.close()


async def test_an_actor_on_another_node_is_looked_up_once_until_its_end_is_known(monkeypatch):
    import ray
    from ray.core.generated.gcs_pb2 import ActorTableData

    handle = Mock(spec=ray.actor.ActorHandle)
    handle._get_local_state.return_value = ActorTableData.ALIVE
    monkeypatch.setattr(ray, "get_actor", look_up := Mock(return_value=handle))
    monkeypatch.setattr("aip.actors.ipc.peers._handles", {})
    for _ in range(100):
        assert await by_name("cell-a-0", lambda _: echo(b"1")) == b"1"
    assert look_up.call_count == 1
    handle._get_local_state.return_value = ActorTableData.DEAD
    look_up.side_effect = ValueError("no such actor")
    with pytest.raises(NotSent):
        await by_name("cell-a-0", lambda _: echo(b"1"))


async def test_a_restarted_orchestrator_publishes_to_existing_clients(tmp_path):
    heard = []

    async def membership(payload: bytes) -> bytes:
        heard.append(decode(payload).epoch)
        return b""

    client, peers = Endpoint({"membership": membership}), Peers(tmp_path)
    await client.open(tmp_path / "client-1.s")
    (tmp_path / "client-killed.s").touch()
    publisher = MembershipPublisher(peers, {}, {}, epoch=7)
    publisher.adopt_clients()
    publisher.is_complete.set()
    await publisher.publish()
    assert (heard, list(publisher.clients)) == ([8], ["client-1"])
    peers.close()
    await client.close()
