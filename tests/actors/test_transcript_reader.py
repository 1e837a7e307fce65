"""W11: lists of transcripts are whole and in order, and each person gets only what they may read."""

import random
from pathlib import Path
from typing import Any

import pytest
from processes_kit import POOL, TYPES
from step_kit import OTHER_RUN, RUN, Shard, work
from test_conversations import gateway, key
from test_step_store import shard  # noqa: F401

import aip
from aip.errors import NotFound, UsageError
from aip.governance.projects import Role
from aip.orchestration.stored_runs import transcript_reader
from aip.orchestration.stored_runs.transcript_reader import Viewer
from aip.runtime.guard.conversations import conversation_key

# ruff: noqa: F811


class Scribe(aip.Agent):
    @aip.capability(durable=True)
    async def recall(self, text: str, ctx: aip.Context) -> str:
        return await ctx.step("recall", str, text)


@pytest.mark.parametrize("seed", range(3))
async def test_pages_have_each_transcript_once_the_latest_first(
    shard: Shard, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(transcript_reader, "READ_MAX", 4)
    chance, order = random.Random(seed), {}
    works = [
        work(
            str(n),
            task=chance.choice("ab"),
            run=chance.choice([RUN, OTHER_RUN]),
            keep=chance.choice(["", "9000"]),
        )
        for n in range(25)
    ]
    for _ in range(50):
        one = chance.choice(works)
        await shard.attempt(one, state=chance.choice(["waiting", "succeeded"]))
        order.pop(one.id, None)
        order[one.id] = one
        if chance.random() < 0.3:
            await shard.store.file()
        shard.now += 1
    for viewer in (None, Viewer("", "user:ada")):
        for filters in ({}, {"run": RUN}, {"run": RUN, "task": "a"}, {"agent": "support"}):
            found, before = [], ""
            while before is not None:
                page = shard.reader(viewer).transcripts(limit=3, before=before, **filters)
                found, before = found + [row["id"] for row in page["transcripts"]], page["next"]
            assert found == [
                id
                for id, one in reversed(order.items())
                if filters.get("run", one.run) == one.run
                and filters.get("task") in (None, one.labels["task"])
            ]
    assert shard.listed(agent="other") == []


@pytest.mark.parametrize(
    "wrong",
    [{"limit": 0}, {"limit": 501}, {"before": "1"}, {"task": "a"}, {"state": "done"}, {"search": "x" * 201}],
)
def test_a_wrong_filter_is_refused(shard: Shard, wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        shard.listed(**wrong)


@pytest.mark.parametrize(
    ("viewer", "listed", "read"),
    [
        (None, "task call private", "task call private"),
        (Viewer("", "user:ada"), "task call private", "task call private"),
        (Viewer("", "user:ada", has_calls=False), "task", "task"),
        (Viewer("", "user:ada", has_tasks=False), "call private", "call private"),
        (Viewer("", "user:eve", is_admin=True), "task call private", "task call"),
        (Viewer("", "user:Ada"), "task", "task"),
        (Viewer("acme", "user:ada", is_admin=True), "", ""),
    ],
)
async def test_transcript_access_depends_on_the_viewers_name_and_role(
    shard: Shard, viewer: Viewer | None, listed: str, read: str
) -> None:
    works = {
        "task": work("task", task="a"),
        "call": work("call", run=RUN),
        "private": work("private", task="a", is_private=True),
    }
    for one in works.values():
        await shard.attempt(one, "Elm Street")
    for _ in ("in the journal", "in its file"):
        page = shard.reader(viewer).transcripts(run=RUN)
        assert {row["id"]: row["readable"] for row in page["transcripts"]} == {
            works[name].id: name in read for name in listed.split()
        }
        for row in page["transcripts"]:
            assert row.pop("preview") == ("Elm Street" if row["readable"] else "")
        assert "Elm" not in str(page)
        assert set(shard.listed(viewer, run=RUN, search="elm")) == {works[name].id for name in read.split()}
        for name, one in works.items():
            if name in read:
                assert shard.reader(viewer).transcript(one.id)["arguments"] == {"prompt": "Elm Street"}
            else:
                with pytest.raises(NotFound):
                    shard.reader(viewer).transcript(one.id)
        await shard.store.file()


async def test_a_conversation_is_read_by_its_person_alone_over_http(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(TYPES, f"waiter@{POOL}", f"{__name__}:Scribe")
    monkeypatch.setattr("processes_kit.Waiter", Scribe)
    async with gateway(tmp_path, monkeypatch) as (made, http):
        agent = f"waiter@{POOL}/{conversation_key('user:ada', 'c1')}"
        assert (await http.post(f"/v1/agents/{agent}/recall", json={"text": "Elm Street"})).status_code == 200
        (row,) = (await http.get("/v1/transcripts?agent=waiter")).json()["transcripts"]
        path = f"/v1/transcripts/{row['id']}"
        assert (await http.get(path)).json()["steps"][0]["result"] == "Elm Street"
        bob, admin = key(made, "user:bob"), key(made, "user:eve", Role.ADMIN)
        assert (await http.get("/v1/transcripts", headers=bob)).json()["transcripts"] == []
        assert (await http.get("/v1/transcripts", headers=admin)).json()["transcripts"] == [
            row | {"readable": False, "preview": ""}
        ]
        query = "/v1/transcripts?search=elm&state=succeeded&person=ada"
        assert (await http.get(query)).json()["transcripts"] == [row | {"preview": '{"text":"Elm Street"}'}]
        assert (await http.get(query, headers=admin)).json()["transcripts"] == []
        for other in (bob, admin, key(made, "user:ada", scopes=("runs",))):
            assert (await http.get(path, headers=other)).status_code == 404
        assert (await http.get(path, headers=key(made, "user:ada", scopes=("status",)))).status_code == 403
        assert (await http.get("/v1/transcripts/w-1")).status_code == 404
        assert (await http.get("/v1/transcripts?limit=0")).status_code == 400


async def test_the_message_filter_finds_only_the_viewers_own_work(shard: Shard) -> None:
    first, second = work("first"), work("second")
    for one, message in ((first, "m-1"), (second, "m-2")):
        one.labels["message"] = message
        await shard.attempt(one)
    for _ in ("in the journal", "filed"):
        for is_admin in (False, True):
            assert shard.listed(Viewer("", "user:ada", is_admin), message="m-1", limit=1) == [first.id]
            assert shard.listed(Viewer("", "user:bob", is_admin), message="m-1") == []
        await shard.store.file()
