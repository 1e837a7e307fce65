"""Calls of agents through the gateway, with the platform's real processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from processes_kit import POOL, Processes, Waiter, processes

from aip.actors.launch.ray_head import free_port
from aip.client import Place, RemotePlatform
from aip.errors import InputNeeded
from aip.governance.audit.feed import AuditFeed
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

EVENTS = "text/event-stream"
WAITER = f"waiter@{POOL}/live.1"


@pytest.fixture
async def one_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        yield made


async def test_a_client_that_hangs_up_cancels_its_call(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one_cell.gateway_app(monkeypatch) as (app, headers):
        said: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        answers: list[dict[str, Any]] = []

        async def send(message: Any) -> None:
            answers.append(message)

        scope = {
            "type": "http",
            "http_version": "1.1",
            "method": "POST",
            "path": f"/v1/agents/{WAITER}/wait",
            "query_string": b"",
            "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
            "client": ("192.0.2.1", 1),
        }
        request = asyncio.ensure_future(app(scope, said.get, send))
        said.put_nowait({"type": "http.request", "body": b'{"name": "left"}'})
        async with asyncio.timeout(60):
            while "left" not in Waiter.begun:
                await asyncio.sleep(0.01)
            said.put_nowait({"type": "http.disconnect"})
            await request
            while "left" not in Waiter.stopped:
                await asyncio.sleep(0.01)
        assert [one["status"] for one in answers if "status" in one] == [499]


async def test_a_streaming_capability_answers_with_events_if_the_client_accepts_them(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one_cell.gateway(monkeypatch) as http:
        words = f"/v1/agents/talker@{POOL}/1/words"
        for accept in (EVENTS, f"application/json, {EVENTS}", f"{EVENTS};q=0.5, application/json;q=0.1"):
            answer = await http.post(words, json={"text": "a b"}, headers={"Accept": accept})
            assert answer.headers["content-type"] == EVENTS
            assert answer.text == 'data: "a "\n\ndata: "b "\n\nevent: end\ndata: {}\n\n'
        for accept in ("*/*", f"{EVENTS};q=0", f"application/json, {EVENTS};q=0.9"):
            answer = await http.post(words, json={"text": "a b"}, headers={"Accept": accept})
            assert answer.json() == ["a ", "b "]
        wrong = await http.post(words, json={}, headers={"Accept": EVENTS})
        assert (wrong.status_code, wrong.json()["code"]) == (422, "payload.invalid")
        plain = await http.post(f"/v1/agents/echo@{POOL}/1/echo", json={"n": 3}, headers={"Accept": EVENTS})
        assert plain.json() == 3


async def test_a_remote_client_reads_parts_as_they_come_and_cancels_by_leaving(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    async with one_cell.gateway_app(monkeypatch, port) as (_, headers):

        def read() -> None:
            place = Place(f"http://127.0.0.1:{port}", headers["Authorization"].split()[1])
            with RemotePlatform(place) as platform:
                with closing(platform.stream(WAITER, "numbers", {"name": "read"})) as endless:
                    assert list(islice(endless, 100)) == list(range(100))
                assert list(platform.stream(f"echo@{POOL}/1", "echo", {"n": 3})) == [3]
                asked = platform.stream(WAITER, "courses", on_question=lambda question: "soup")
                assert list(asked) == ["bread", "bread", "soup"]
                with pytest.raises(InputNeeded):
                    list(platform.stream(WAITER, "courses"))

        await asyncio.to_thread(read)
        async with asyncio.timeout(60):
            while "read" not in Waiter.stopped:
                await asyncio.sleep(0.01)


async def test_a_call_that_a_key_may_not_make_is_audited_with_its_person(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    record, shown = mint(DEFAULT, Role.OPERATOR, "user:bob", time.time(), may=("waiter.wait",))
    with ProjectStore(one_cell.site.home).changed(lambda changes: None) as page:
        page.add_key(record)
    noted: list[Any] = []
    monkeypatch.setattr(AuditFeed, "note", lambda _, kind, subject, detail: noted.append((kind, detail)))
    async with one_cell.gateway(monkeypatch) as http:
        answer = await http.post(
            f"/v1/agents/echo@{POOL}/1/echo", headers={"Authorization": f"Bearer {shown}"}
        )
    assert answer.status_code == 403
    assert [detail["person"] for kind, detail in noted if kind == "message.refused"] == ["user:bob"]
