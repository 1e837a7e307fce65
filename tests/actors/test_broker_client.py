"""The broker starts with its first use, which may take longer than a request."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from aip.actors.clients.broker import BrokerClient
from aip.actors.ipc.link import Endpoint
from aip.actors.ipc.peers import Peers
from aip.errors import PlatformUnavailable


async def echo(payload):
    return payload


async def test_only_the_first_answer_may_take_longer_than_the_timeout():
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        peers = Peers(Path(sockets))
        root, broker = Endpoint({"want_broker": echo}), Endpoint({"ping": echo})
        await root.open(peers.socket("orchestrator"))
        client = BrokerClient(peers, timeout_s=0.0)
        first = asyncio.ensure_future(client.ping(b"1"))
        await asyncio.sleep(0.1)
        await broker.open(peers.socket("broker"))
        assert await first == b"1"

        await broker.close()
        with pytest.raises(PlatformUnavailable, match="for 0 s"):
            await client.ping(b"2")
        await root.close()
        peers.close()


async def test_a_start_that_the_orchestrator_has_lost_is_asked_for_again(monkeypatch):
    monkeypatch.setattr("aip.actors.clients.orchestrator.START_WITHIN_S", 0.0)
    with tempfile.TemporaryDirectory() as sockets:
        peers, broker, wishes = Peers(Path(sockets)), Endpoint({"ping": echo}), []

        async def want_broker(payload):
            wishes.append(payload)
            if len(wishes) > 1:  # The first orchestrator ended right after its answer.
                await broker.open(peers.socket("broker"))
            return b""

        root = Endpoint({"want_broker": want_broker})
        await root.open(peers.socket("orchestrator"))
        client = BrokerClient(peers, timeout_s=0.0)
        with pytest.raises(PlatformUnavailable):
            await client.ping(b"1")
        assert [await client.ping(b"2"), await client.ping(b"3")] == [b"2", b"3"]
        assert len(wishes) == 2
        await broker.close()
        await root.close()
        peers.close()
