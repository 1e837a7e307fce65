"""The broker starts with its first use, which may take longer than a request."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from aip.actors.broker_client import BROKER, ROOT, BrokerClient
from aip.actors.link import Endpoint
from aip.actors.peers import Peers
from aip.errors import PlatformUnavailable


async def echo(payload):
    return payload


async def test_only_the_first_answer_may_take_longer_than_the_timeout():
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        peers = Peers(Path(sockets))
        root, broker = Endpoint({"want_broker": echo}), Endpoint({"echo": echo})
        await root.open(peers.socket(ROOT))
        client = BrokerClient(peers, timeout_s=0.0)
        first = asyncio.ensure_future(client.request("echo", b"1"))
        await asyncio.sleep(0.1)
        await broker.open(peers.socket(BROKER))
        assert await first == b"1"

        await broker.close()
        with pytest.raises(PlatformUnavailable, match="for 0 s"):
            await client.request("echo", b"2")
        await root.close()
        peers.close()
