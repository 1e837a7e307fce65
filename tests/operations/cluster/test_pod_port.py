"""The port of a pod, which passes connections on to the head's gateway."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import closing, suppress

import httpx2
import msgspec
import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from aip.errors import PlatformUnavailable
from aip.gateway.transport.http_server import serving
from aip.gateway.transport.overload import GatewayFull
from aip.gateway.transport.problem import problem_response
from aip.operations.pod import forwarder
from aip.operations.pod.forwarder import Address, Forwarder
from aip.operations.pod.head import report_of
from aip.operations.pod.messages import PodReport


class Pod:
    gateway: Address | None = None
    port: int
    echo: Address
    forwarder: Forwarder


@pytest.fixture
async def pod(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pod]:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(4_096):
                writer.write(data)

    monkeypatch.setattr(forwarder, "CONNECT_WITHIN_S", 120.0)
    monkeypatch.setattr(forwarder, "REQUEST_WITHIN_S", 120.0)
    made = Pod()
    made.forwarder = Forwarder(lambda: made.gateway)
    with (
        closing(await made.forwarder.listen("127.0.0.1", 0)) as own,
        closing(await asyncio.start_server(echo, "127.0.0.1", 0)) as head,
    ):
        made.port, made.echo = own.sockets[0].getsockname()[1], head.sockets[0].getsockname()
        yield made


async def test_bytes_and_their_end_pass_in_both_directions(pod: Pod) -> None:
    pod.gateway, data = pod.echo, os.urandom(2**20)
    reader, writer = await asyncio.open_connection("127.0.0.1", pod.port)
    with closing(writer):
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == data


@pytest.mark.parametrize("has_head", [False, True])
async def test_without_a_gateway_a_client_gets_the_gateways_retryable_error(pod: Pod, has_head: bool) -> None:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        pod.gateway = deaf.getsockname() if has_head else None
        async with httpx2.AsyncClient(trust_env=False, timeout=None) as client:
            answer = await client.post(f"http://127.0.0.1:{pod.port}/v1/runs", content=bytes(2**20))
    error = PlatformUnavailable(answer.json()["detail"], hint="repeat the request", retry_after_s=2)
    expected = problem_response(error)
    assert (answer.status_code, answer.json()) == (503, msgspec.json.decode(expected.body))
    assert answer.headers["Retry-After"] == expected.headers["Retry-After"]


async def test_connections_end_when_another_head_serves_and_not_before(pod: Pod) -> None:
    pod.gateway = pod.echo
    reader, writer = await asyncio.open_connection("127.0.0.1", pod.port)
    with closing(writer):
        for gateway in (pod.echo, None):  # A head that drains is no longer announced.
            pod.gateway = gateway
            pod.forwarder.drop_others()
            writer.write(b"a")
            assert await reader.read(1) == b"a"
        pod.gateway = ("127.0.0.2", pod.echo[1])
        pod.forwarder.drop_others()
        assert await reader.read() == b""


@pytest.fixture
async def full(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[httpx2.AsyncClient]:
    """A client of a pod whose only connection is taken. The gateway's own server answers with the request's body."""

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        await Response(await Request(scope, receive).body())(scope, receive, send)

    monkeypatch.setattr(forwarder, "CONNECTIONS_MAX", 1)
    options = {"base_url": f"http://127.0.0.1:{pod.port}", "trust_env": False, "timeout": None}
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    pod.gateway = listener.getsockname()
    async with (
        serving(application, listener, 100),
        httpx2.AsyncClient(**options) as first,
        httpx2.AsyncClient(**options) as client,
    ):
        assert (await first.get("/v1/runs")).status_code == 200
        yield client


@pytest.mark.parametrize("path", ["/v1/ready", "/v1/kill", "/v1/approvals/a%2D1?state=open"])
async def test_a_full_pod_passes_on_an_urgent_request_and_no_other_after_it(
    full: httpx2.AsyncClient, path: str
) -> None:
    body = os.urandom(2**18)
    answer = await full.post(path, content=body)
    assert (answer.status_code, answer.content) == (200, body)
    refused = await full.post("/v1/runs?next=/v1/kill", content=body)
    assert (refused.status_code, refused.json()["code"]) == (503, GatewayFull.code)
    assert "Retry-After" in refused.headers


async def test_the_room_for_urgent_requests_has_a_limit(
    full: httpx2.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarder, "SPARE_CONNECTIONS", 0)
    assert (await full.get("/v1/ready")).status_code == 503


@pytest.mark.usefixtures("full")
@pytest.mark.parametrize("rest", [b"", b"A: " + b"a" * 2**17 + b"\r\n\r\n"], ids=["cut off", "too long"])
async def test_a_full_pod_refuses_a_request_whose_head_it_cannot_read(pod: Pod, rest: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", pod.port)
    with closing(writer):
        writer.write(b"GET /v1/ready HTTP/1.1\r\n" + rest)
        writer.write_eof()
        assert (await reader.read()).startswith(b"HTTP/1.1 503")


def test_only_voters_that_have_caught_up_make_their_pods_ready() -> None:
    rows = [
        ("leader", 0),
        ("follower", 3),
        ("follower", 5_000),
        ("learner", 0),
        ("lost", 0),
        ("follower", None),
    ]
    members = [{"node": f"n{at}", "role": role, "behind": behind} for at, (role, behind) in enumerate(rows)]
    assert report_of({"holds": True, "members": members}) == PodReport(True, ("n0", "n1"))
