"""The Python clients against one real platform: local and remote, synchronous and asynchronous."""

from __future__ import annotations

import asyncio
import importlib
import random
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import anyio
import httpx2
import pytest
from anyio.from_thread import start_blocking_portal
from fastapi.testclient import TestClient
from pydantic import BaseModel, Field
from ray_kit import until

from aip.actors.launch.ray_head import free_port
from aip.client import AsyncPlatform, Place, Platform, RemotePlatform
from aip.client.async_platform import THREADS_MAX
from aip.client.http_values import MSGPACK
from aip.errors import AIPError, InvalidPayload, Refused, UsageError
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.message import Message

pytestmark = pytest.mark.ray

PAYABLES = Path(__file__).parents[2] / "examples" / "payables"
MIRROR = "clients.mirror/1"
AGENTS = """
import asyncio, pathlib
from typing import Any
import aip

class Mirror(aip.Agent):
    @aip.capability
    async def echo(self, result_type: Any) -> Any:
        return result_type

    @aip.capability
    async def show(self, value: Any):
        yield repr(value)
        yield value

    @aip.capability
    async def order(self, ctx: aip.Context, value: Any = None) -> Any:
        return [repr(value), (await ctx.question("What?", aip.Message)).parts]

    @aip.capability
    async def hold(self, folder: str, name: str = "held"):
        mark = pathlib.Path(folder, name)
        mark.touch()
        try:
            yield name
            while not mark.with_name("go").exists():
                await asyncio.sleep(0.2)
        finally:
            mark.unlink()

    @aip.capability
    async def ask_stream(self, prompt: str):
        for letter in prompt:
            yield letter
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\n"
SERVICE = HEAD + "metadata: {name: clients}\nagents: {mirror: {use: 'mirrors:Mirror'}}\n"
GATED = f"""{HEAD}
metadata: {{name: gated}}
inputs: {{bill: {{type: object}}, at: {{type: string, default: ""}}}}
tasks:
  ask: {{gate: {{question: "Pay?", exclude_requester: false}}}}
outputs: {{usd: "${{{{ inputs.bill.usd }}}}", bill: "${{{{ inputs.bill }}}}", at: "${{{{ inputs.at }}}}"}}
"""


@dataclass
class Bill:
    usd: Decimal


class Scan(BaseModel, strict=True):
    day: date
    pdf: bytes = Field(alias="PDF")


NOON = datetime(2026, 1, 2, 12, 0, 0, 5, UTC)
KEYS = ["a", "", "1", "$type", "msgpack", 1, -2.5, None, True, b"typed", (1, "a"), NOON, Decimal("1.10")]
LEAVES = [
    *KEYS,
    *(b"", b"%PDF\xff", bytearray(b"x"), "é\r\n\0\u2028", 2**53 + 1, 2**64 - 1, -(2**63), 1.0, -0.0, 1e300),
    *(float("nan"), float("-inf"), NOON.replace(tzinfo=None), NOON.date(), timedelta(1), UUID(int=7)),
    *(Path("a/b"), {3}, Bill(Decimal(8)), Scan(day=NOON.date(), PDF=b"\xfe"), {"msgpack": "wA=="}),
]
REFUSED = [2**64, "\ud800", object()]


def drawn(rng: random.Random, depth: int = 3) -> Any:
    if not depth or rng.random() < 0.2:
        return rng.choice(LEAVES)
    items = [drawn(rng, depth - 1) for _ in range(rng.randrange(4))]
    return rng.choice([items, tuple(items), {rng.choice(KEYS): one for one in items}])


@pytest.fixture(scope="module")
def place(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    folder, port = tmp_path_factory.mktemp("clients"), free_port()
    (folder / "mirrors.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(SERVICE)
    run = running.submit(folder / "plan.yaml", {})
    list(running.watch(run))
    record, key = mint(DEFAULT, Role.ADMIN, "user:ada", time.time())
    with ProjectStore(running.home).changed(lambda changes: None) as page:
        page.add_key(record)
    app = application(running.home, [Endpoint("127.0.0.1", port)])
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(app.router.lifespan_context(app)),
    ):
        yield Place(f"http://127.0.0.1:{port}", key)
    running.cancel(run)


@pytest.fixture(params=["local", "remote"])
def unopened(request: pytest.FixtureRequest, platform: Platform, place: Place) -> AsyncPlatform:
    return AsyncPlatform(place if request.param == "remote" else platform.home)


@pytest.fixture
async def client(unopened: AsyncPlatform) -> AsyncIterator[AsyncPlatform]:
    async with unopened:
        yield unopened


WEB_SERVER = """
import asyncio, sys
import aip
from aip.client import Place

async def main(where, key, plan):
    async with aip.AsyncPlatform(Place(where, key) if key else where) as platform:
        assert await platform.call("clients.mirror/1", "echo", {"result_type": 7}) == 7
        assert len([part async for part in platform.stream("clients.mirror/1", "show", {"value": 7})]) == 2
        turn = await platform.chat.send("hi", agent="clients.mirror")
        assert [event async for event in platform.chat.events(turn["conversation"], turn["turn"])]
        await platform.send("queue/web-server", {"order": 7})
        await platform.cancel(await platform.submit(plan, {}))
        for ask in (platform.status, platform.approvals, platform.runs, platform.types, platform.agents, platform.messages):
            await ask()

asyncio.run(main(*sys.argv[1:]))
print(*sys.modules)
"""
WAITING = HEAD + "metadata: {name: web-server}\ntasks: {ask: {gate: {question: 'Pay?'}}}\n"
SERVER_PACKAGES = {
    "ray",
    "numpy",
    "faiss",
    "fastapi",
    "starlette",
    "uvicorn",
    "regorus",
    "regopy",
    "grpc",
    "mcp",
}
CLIENT_MODULES_MAX = 720  # With the standard library.


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
def test_a_web_server_imports_neither_ray_nor_numpy(
    platform: Platform, place: Place, tmp_path: Path, is_remote: bool
) -> None:
    (plan := tmp_path / "plan.yaml").write_text(WAITING)
    where = (place.url, place.key) if is_remote else (platform.home.root, "")
    modules = subprocess.check_output([sys.executable, "-c", WEB_SERVER, *where, plan], text=True).split()
    assert SERVER_PACKAGES.intersection(modules) == set()
    assert len(modules) <= CLIENT_MODULES_MAX


async def soon(is_so: Callable[[], Any]) -> None:
    async with asyncio.timeout(40):
        while not is_so():
            await asyncio.sleep(0.02)


def seen_by(client: Platform | RemotePlatform, value: Any) -> list[str]:
    def queued() -> Any:
        client.send("queue/clients", {1: value})
        client.send_all([{"target": "queue/clients", "message": {"msgpack": value}}])
        taken = client.take_messages("queue/clients", 2)
        assert [client.settle_message(one["message"], one["lease"])["state"] for one in taken] == ["done"] * 2
        return [one["content"] for one in taken]

    seen, answer = [], Message([{"type": "data", "data": value}])
    for way in (
        lambda: client.call(MIRROR, "echo", {"result_type": value}),
        lambda: list(client.stream(MIRROR, "show", {"value": value})),
        lambda: client.call(MIRROR, "order", {"value": value}, on_question=lambda _: answer),
        queued,
    ):
        try:
            seen.append(repr(way()))
        except AIPError as error:
            seen.append(error.code)
    return seen


@pytest.mark.parametrize("seeds", [4, pytest.param(100, marks=pytest.mark.nightly)])
def test_values_cross_a_gateway_as_they_do_locally(platform: Platform, place: Place, seeds: int) -> None:
    values = [drawn(random.Random(seed)) for seed in range(seeds)]
    with RemotePlatform(place) as remote:
        for seed, value in enumerate([*values, LEAVES, dict.fromkeys(KEYS), *REFUSED]):
            local = seen_by(platform, value)
            assert seen_by(remote, value) == local, f"seed {seed}"
            assert (
                set(local) == {InvalidPayload.code}
                if value in REFUSED
                else all(local[0] in one for one in local)
            )


def test_other_http_clients_get_json_and_clear_errors(platform: Platform, place: Place) -> None:
    id = platform.send(MIRROR, {"result_type": {None: b"a", (1, 2): float("nan")}}, "echo")
    until(lambda: platform.message(id)["state"] == "done")
    with httpx2.Client(
        base_url=f"{place.url}/v1", headers={"Authorization": f"Bearer {place.key}"}, timeout=60
    ) as http:
        shown = http.get(f"/messages/{id}").json()
        assert shown.get("answer") == {"None": "YQ==", "(1, 2)": None}, shown
        for path in (f"/agents/{MIRROR}/echo", "/messages"):
            for body in (b"", b"\xc1", b"\x81\x80\x01", b"\x81\x01\x01", b"\x91" * 10**5, b"\xa1\xff"):
                answer = http.post(path, content=body, headers={"Content-Type": MSGPACK})
                assert answer.status_code in (400, 422), body[:9]
    with RemotePlatform(place) as remote:
        assert repr(remote.message(id)) == repr(platform.message(id))
        with pytest.raises(UsageError, match="bytes as keys"):
            remote.resolve_effect("d-1", True, {b"typed": 1})


async def test_a_result_has_the_callers_type(client: AsyncPlatform, platform: Platform) -> None:
    scans = [Scan(day=NOON.date(), PDF=b"\xff")]
    call = MIRROR, "echo", {"result_type": scans}
    assert await client.call(*call, result_type=list[Scan]) == scans
    assert platform.call(*call, result_type=list[Scan] | None) == scans
    assert list(platform.stream(MIRROR, "show", {"value": 2}, result_type=int)) == [2, 2]
    assert [one async for one in client.stream(MIRROR, "show", {"value": 2}, result_type=int)] == [2, 2]
    with pytest.raises(
        InvalidPayload, match=r"echo does not fit list.*Bill.: 0\.usd: Field required"
    ) as misfit:
        await client.call(*call, result_type=list[Bill])
    assert misfit.value.details["result"] == [{"day": "2026-01-02", "pdf": b"\xff"}]
    for unusable in (threading.Thread, "Scan", [Scan], 3, {"type": "object"}):
        with pytest.raises(UsageError, match="cannot be a result_type"):
            await client.call("nobody/1", "echo", result_type=unusable)


async def test_questions_and_chats_are_awaited(client: AsyncPlatform) -> None:
    async def answer(question: Any) -> str:
        return await client.call(MIRROR, "echo", {"result_type": "tea"})

    for on_question in (answer, lambda _: "tea"):
        assert await client.call(MIRROR, "order", on_question=on_question) == [
            "None",
            [{"type": "text", "text": "tea"}],
        ]
    turn = await client.chat.send("hello", agent="clients.mirror")
    texts = [one.get("text", "") async for one in client.chat.events(turn["conversation"], turn["turn"])]
    assert "".join(texts) == "hello"
    await client.chat.delete(turn["conversation"])


@pytest.mark.parametrize("count", [50, pytest.param(500, marks=pytest.mark.nightly)])
async def test_waiting_calls_hold_no_threads(client: AsyncPlatform, tmp_path: Path, count: int) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    names = [str(number) for number in range(count)]
    calls = asyncio.gather(
        *(client.call(f"{MIRROR}{one}", "hold", {"folder": str(tmp_path), "name": one}) for one in names)
    )
    await soon(lambda: calls.done() or len(list(tmp_path.iterdir())) == count)
    assert count > THREADS_MAX
    assert await client.answers()
    await asyncio.to_thread((tmp_path / "go").touch)
    assert await calls == [[one] for one in names]


async def test_a_cancellation_reaches_the_agent(client: AsyncPlatform, tmp_path: Path) -> None:
    call, mark = (MIRROR, "hold", {"folder": str(tmp_path)}), tmp_path / "held"
    task = asyncio.create_task(client.call(*call))
    await soon(mark.exists)
    task.cancel()
    await soon(lambda: task.cancelled() and not mark.exists())
    async with aclosing(client.stream(*call)) as parts:
        await anext(parts)
    await soon(lambda: not mark.exists())
    with anyio.CancelScope() as scope:  # As Starlette ends a response whose client has left.
        async for _ in client.stream(*call):
            scope.cancel()
    await soon(lambda: not mark.exists())


async def test_closing_ends_the_calls_that_wait(unopened: AsyncPlatform, tmp_path: Path) -> None:
    async with unopened as client:
        task = asyncio.create_task(client.call(f"{MIRROR}.left", "hold", {"folder": str(tmp_path)}))
        await soon((tmp_path / "held").exists)
    with pytest.raises(AIPError):
        await asyncio.wait_for(task, 30)
    await soon(lambda: not (tmp_path / "held").exists())
    with pytest.raises(UsageError, match="not open"):
        await client.runs()


async def test_a_run_is_followed_approved_and_read(client: AsyncPlatform, tmp_path: Path) -> None:
    (tmp_path / "plan.yaml").write_text(GATED)
    run = await client.submit(tmp_path / "plan.yaml", {"bill": Bill(Decimal("1.10")), "at": NOON})
    with pytest.raises(Refused, match="waits for a person"):
        await client.result(run)
    (row,) = [one for one in await client.approvals(all=True) if run in one["id"]]
    await client.decide_approval(row["id"])
    assert await client.result(run, result_type=Bill) == Bill(Decimal("1.10"))
    with pytest.raises(UsageError, match="bytes in base64"):
        await client.result(run, result_type=Scan)
    assert (await client.result(run))["at"] == "2026-01-02T12:00:00.000005Z"
    assert [one async for one in client.events(run, follow=True)] == [one async for one in client.events(run)]


def test_the_payables_app_works_locally_and_remotely(
    platform: Platform, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = platform.submit(PAYABLES / "plan.yaml", {}, update=True)
    list(platform.watch(run))
    monkeypatch.syspath_prepend(PAYABLES / "src")
    monkeypatch.setenv("AIP_HOME", str(platform.home.root))
    monkeypatch.setenv("AIP_KEY", place.key)
    try:
        for url in ("", place.url):
            monkeypatch.setenv("AIP_URL", url)
            sys.modules.pop("payables.app", None)
            sent = {"number": f"A{url}", "vendor": "Lamps", "usd": "80.10", "issued": "2026-01-15"}
            with TestClient(importlib.import_module("payables.app").app) as web:
                added = web.post("/invoices", json=sent).json()
                assert added == {**sent, "is_paid": False}
                assert added in web.get("/invoices").json()
    finally:
        platform.cancel(run)
