"""A replica beyond its limits: its own error, the requests that are answered all the same, and the client that waits."""

from __future__ import annotations

import asyncio
import gc
import socket
import time
from contextlib import aclosing

import httpx2
import pytest
from starlette.responses import JSONResponse

from aip.client import Place, RemotePlatform, retrying_http
from aip.errors import AIPError
from aip.gateway.app import application
from aip.gateway.settings import Limits
from aip.gateway.transport import http_server, overload
from aip.gateway.transport.overload import GatewayFull, OverloadMiddleware, capacity
from aip.gateway.transport.problem import problem_response, unhandled
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home


class Held:
    """An app that answers `/held` when it is released, and all else at once."""

    def __init__(self):
        self.paths, self.released = [], asyncio.Event()

    async def __call__(self, scope, receive, send):
        self.paths.append(scope["path"])
        if scope["path"] == "/held":
            await self.released.wait()
        await JSONResponse({"ok": True})(scope, receive, send)

    async def until(self, count):
        while len(self.paths) < count:
            await asyncio.sleep(0.01)


@pytest.fixture
async def full():
    """A server with both of its two requests in progress, and room for six connections."""
    app, listener = Held(), socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    app.port = listener.getsockname()[1]
    app.url = f"http://127.0.0.1:{app.port}"
    limited = OverloadMiddleware(app, 2, lambda _, error: problem_response(error))
    async with http_server.serving(limited, listener, 6), httpx2.AsyncClient(timeout=60) as http:
        held = asyncio.gather(*(http.get(f"{app.url}/held") for _ in range(2)))
        await app.until(2)
        yield app
        app.released.set()
        assert [one.status_code for one in await held] == [200, 200]


URGENT = (
    "ready",
    "health",
    "kill",
    "kill/lift",
    "approvals",
    "approvals/m-1/a",
    "chat/conversations/c/resume",
)


async def test_full_replica_raises_gateway_full_but_answers_urgent_requests(full):
    async with httpx2.AsyncClient(base_url=f"{full.url}/v1", timeout=60) as http:
        for path in ("chat/turns", "killer", "runs/kill", "chat/conversations/c/turns/stop"):
            answer = await http.post(path)
            assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
            assert answer.json()["code"] == GatewayFull.code
        assert [(await http.post(path)).status_code for path in URGENT] == [200] * len(URGENT)
    assert len(full.paths) == 2 + len(URGENT)


@pytest.mark.parametrize("crowd", [100, 1_000])
async def test_urgent_request_overtakes_queued_requests_which_stay_in_order(crowd):
    begun = []

    async def app(scope, receive, send):
        begun.append(scope["path"])

    limited = OverloadMiddleware(app, crowd, None)
    paths = [*(f"/v1/runs/{number}" for number in range(crowd)), "/v1/kill"]
    tasks = [asyncio.create_task(limited({"type": "http", "path": path}, None, None)) for path in paths]
    await asyncio.sleep(0)
    assert begun == [*paths[: overload.BEGUN_IN_ROUND], "/v1/kill"]
    begun.pop()
    for left in (60, 61):  # Their clients have given up.
        tasks.pop(left).cancel()
        del paths[left]
    while not all(task.done() for task in tasks):
        before = len(begun)
        await asyncio.sleep(0)
        assert len(begun) - before <= overload.BEGUN_IN_ROUND
    assert begun == paths[:-1]


@pytest.mark.parametrize("owns_process", [True, False])
async def test_full_garbage_collections_are_rarer_only_under_load(monkeypatch, owns_process):
    monkeypatch.setattr(overload, "CROWD_REQUESTS", 3)
    usual, set_to, released = gc.get_threshold(), [], asyncio.Event()
    monkeypatch.setattr(gc, "set_threshold", lambda *thresholds: set_to.append(thresholds))
    limited = OverloadMiddleware(lambda *_: released.wait(), 10, None, owns_process)
    crowd = asyncio.gather(*(limited({"type": "http", "path": "/v1/runs"}, None, None) for _ in range(5)))
    await asyncio.sleep(0)
    rarer = (*usual[:2], usual[2] * overload.CROWD_COLLECTIONS_RARER)
    assert set_to == [rarer] * owns_process
    released.set()
    await crowd
    assert set_to == [rarer, usual] * owns_process


async def test_idle_connections_make_room_for_a_request(full, monkeypatch):
    monkeypatch.setattr(http_server, "CLOSED_AT_ONCE", 4)
    monkeypatch.setattr(http_server, "IDLE_AFTER_S", 1.0)
    silent = [await asyncio.open_connection("127.0.0.1", full.port) for _ in range(7)]
    async with httpx2.AsyncClient(timeout=60) as http:
        assert (await http.get(f"{full.url}/v1/ready")).status_code == 200
    assert await silent[0][0].read() == b""
    for _, writer in silent:
        writer.close()


@pytest.mark.parametrize("is_async", [False, True])
async def test_the_client_waits_for_room_and_its_call_is_made_once(full, monkeypatch, is_async):
    loop, pause_s = asyncio.get_running_loop(), retrying_http.pause_s

    def release(*given):
        loop.call_soon_threadsafe(full.released.set)
        return pause_s(*given)

    monkeypatch.setattr(retrying_http, "pause_s", release)
    if is_async:
        async with aclosing(retrying_http.AsyncClient(timeout=60)) as http:
            assert (await http.post(f"{full.url}/v1/pay", content=b"{}")).status_code == 200
    else:
        with RemotePlatform(Place(full.url, "")) as remote:
            assert await asyncio.to_thread(remote._post, "/pay", {}) == {"ok": True}
    assert full.paths.count("/v1/pay") == 1


async def test_the_client_gives_up_with_the_gateways_error(full, monkeypatch):
    monkeypatch.setattr(retrying_http, "WAIT_S_MAX", 0.0)
    with (
        RemotePlatform(Place(full.url, "")) as remote,
        pytest.raises(AIPError, match="2 requests in progress"),
    ):
        await asyncio.to_thread(remote._post, "/pay", {})


async def test_a_call_does_not_wait_for_room_beyond_its_own_time_out(full, monkeypatch):
    pauses, pause_s = [], retrying_http.pause_s
    monkeypatch.setattr(retrying_http, "pause_s", lambda *given: pauses.append(pause_s(*given)))
    with RemotePlatform(Place(full.url, "")) as remote:
        for timeout_s in (0.5, 100):
            with pytest.raises(GatewayFull):
                await asyncio.to_thread(remote.call, "bank/a", "pay", {}, timeout_s=timeout_s)
    assert [one is None for one in pauses] == [True, False]


def test_an_agents_error_never_makes_the_client_repeat_a_call():
    def pause_s(error):
        answer = problem_response(error)
        return retrying_http.pause_s(
            httpx2.Request("POST", "/"),
            httpx2.Response(answer.status_code, headers=answer.headers),
            time.monotonic(),
        )

    assert pause_s(GatewayFull("full", retry_after_s=1, is_unhandled=True)) is None
    assert 1 <= pause_s(unhandled(GatewayFull("full", retry_after_s=1))) < 2


@pytest.mark.parametrize(
    ("files", "expected"), [(2**20, (15_000, 16_000)), (4_096, (2_322, 3_096)), (256, (96, 128))]
)
def test_the_limit_on_open_files_lowers_the_limits_and_leaves_room(monkeypatch, files, expected):
    monkeypatch.setattr(overload, "open_files_max", lambda _: files)
    assert capacity(Limits()) == expected


async def test_a_key_beyond_its_rate_still_reaches_approvals_and_the_kill_switch(tmp_path):
    home = Home(tmp_path)
    home.make()
    (tmp_path / "gateway.yaml").write_text("limits: {burst: 2, requests_per_s: 0.001}")
    record, key = mint(DEFAULT, Role.ADMIN, "user:eve", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    transport, headers = httpx2.ASGITransport(app=application(home)), {"Authorization": f"Bearer {key}"}
    async with httpx2.AsyncClient(transport=transport, base_url="http://gateway/v1", headers=headers) as http:
        answers = [await http.options(path) for path in ("runs", "runs", "runs", "kill", "approvals")]
    assert [one.status_code for one in answers] == [204, 204, 429, 204, 204]
    assert "aip-unhandled" in answers[2].headers
