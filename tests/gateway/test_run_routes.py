"""Runs over HTTP: the list with its search and pages, changes of a run, one task, and the graph. The home is a stored one."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import pytest
from stored_home import ENDED, WAITS, unpack

from aip.client.local_runs import StoredRuns
from aip.gateway.app import application
from aip.gateway.rest.run_routes import patched
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    return Home(unpack(tmp_path_factory.mktemp("home")))


@pytest.fixture
async def http(home: Home) -> AsyncIterator[httpx2.AsyncClient]:
    record, shown = mint(DEFAULT, Role.VIEWER, "user:eve", 1.0)
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    app = application(home)
    stored = StoredRuns(home)
    app.state.service.platform = SimpleNamespace(
        runs=stored.runs, _runs=stored, views=lambda run: iter([None, stored.run(run)])
    )
    async with httpx2.AsyncClient(
        transport=httpx2.ASGITransport(app=app),
        base_url="http://gateway/v1",
        headers={"Authorization": f"Bearer {shown}"},
    ) as client:
        yield client


async def test_runs_are_listed_searched_and_paged(http: httpx2.AsyncClient) -> None:
    async def found(query: str) -> tuple[list[str], str]:
        answer = await http.get(f"/runs{query}")
        return [run["run"] for run in answer.json()], answer.headers["aip-total"]

    assert await found("") == ([WAITS, ENDED], "2")
    assert await found("?limit=1") == ([WAITS], "2")
    assert await found(f"?limit=1&before={WAITS}") == ([ENDED], "2")
    assert await found("?state=succeeded") == ([ENDED], "1")
    assert await found("?state=succeeded,held") == ([WAITS, ENDED], "2")
    assert await found("?waits=true") == ([WAITS], "1")
    assert await found("?search=LETTERS&by=ada&since_s=1797844800") == ([WAITS], "1")
    assert (await http.get("/runs?since_s=today")).json()["code"] == "user.usage"


async def test_a_task_has_its_attempts_input_and_output(http: httpx2.AsyncClient) -> None:
    task = (await http.get(f"/runs/{ENDED}/tasks/write?unit=1")).json()
    assert [one["state"] for one in task["attempts"]] == ["succeeded"]
    assert len((await http.get(f"/runs/{ENDED}/tasks/write")).json()["attempts"]) == 2
    assert (task["unit"], task["units"]) == (1, 2)
    whole = await http.get(f"/runs/{ENDED}/tasks/write/output?unit=1")
    assert whole.headers["content-disposition"] == "attachment"
    assert json.loads(task["output"]["text"]) == whole.json()
    for path in (f"{ENDED}/tasks/nothing", f"{ENDED}/tasks/write?unit=2", "r-nothing/tasks/write"):
        assert (await http.get(f"/runs/{path}")).json()["code"] == "user.not_found"


async def test_graph_has_box_positions_and_edges(http: httpx2.AsyncClient) -> None:
    graph = (await http.get(f"/runs/{WAITS}/graph")).json()
    assert [(box["label"], box["x"]) for box in graph["boxes"]] == [("write", 0), ("approve", 1), ("send", 2)]
    assert [(line["from"], line["to"]) for line in graph["lines"]] == [(0, 1), (1, 2)]


async def test_change_stream_starts_with_the_whole_run(http: httpx2.AsyncClient) -> None:
    answer = await http.get(f"/runs/{WAITS}/watch?changes=true")
    first, end = answer.text.strip().split("\n\n")
    assert json.loads(first.removeprefix("data: "))["tasks"].keys() == {"write", "approve", "send"}
    assert end.startswith("event: end")


def test_later_changes_have_changed_tasks_only() -> None:
    def view(**tasks: str) -> dict[str, Any]:
        return {"state": "running", "tasks": {name: {"state": state} for name, state in tasks.items()}}

    views: Iterator[Any] = iter([view(a="running", b="pending"), None, view(a="succeeded", c="running")])
    first, nothing, later = patched(views)
    assert (first, nothing) == (view(a="running", b="pending"), None)
    assert later == {**view(a="succeeded", c="running"), "gone": ["b"]}


async def test_another_project_sees_no_run(http: httpx2.AsyncClient, home: Home) -> None:
    record, shown = mint("acme", Role.ADMIN, "user:mallory", 1.0)
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    theirs = {"Authorization": f"Bearer {shown}"}
    assert (await http.get("/runs", headers=theirs)).json() == []
    for path in ("graph", "tasks/write", "tasks/write/output", "watch?changes=true"):
        answer = await http.get(f"/runs/{WAITS}/{path}", headers=theirs)
        assert answer.status_code == 404


def test_only_files_of_the_runs_own_code_are_quoted(home: Home, tmp_path: Path) -> None:
    from aip.client.stored_task import source_of

    found = source_of(home, ENDED, "agents.py:5")
    assert found is not None
    assert (found["first"], len(found["lines"])) == (2, 7)
    for place in ("../../runs/x:1", "/etc/hostname:1", "agents.py", "agents.py:", "nothing.py:1", ":1"):
        assert source_of(home, ENDED, place) is None
