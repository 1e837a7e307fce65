"""R7: cancelling waiting work runs its `finally` on the real platform, whatever dies. A kill order does not."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, kill9, pids, until

from aip.actors.sandboxed import host_features
from aip.client import Platform
from aip.compute.sandbox import Demand
from aip.errors import AIPError, Sleeping, UsageError
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AGENTS = """
import asyncio
import os

import aip


class Books(aip.Agent):
    @aip.capability(effect=True)
    async def note(self, text: str) -> None:
        with open("FOLDER/ledger", "a") as ledger:
            print(text, file=ledger)

    @aip.capability(approval=aip.Approval("role:editor"))
    async def allow(self) -> None:
        pass

    @aip.capability
    async def gate(self) -> None:
        while not os.path.exists("FOLDER/open"):
            await asyncio.sleep(0.05)


class Saga(aip.Agent):
    @aip.capability(durable=True)
    async def book(self, ctx: aip.Context, then: str = "") -> None:
        await ctx.call("books", "note", {"text": "hold"})
        try:
            await ctx.sleep("1h")
        finally:
            if then == "gate":
                await ctx.call("books", "note", {"text": "begin"})
            if then:
                await ctx.call("books", then)
            await ctx.call("books", "note", {"text": "release"})
"""
NAMES = (f"sagas-{number}" for number in itertools.count())
ENDED = ("cancelled", "killed", "failed")


class Shop:
    def __init__(self, platform: Platform, home: Home, folder: Path) -> None:
        self.platform, self.aip, self.folder = platform, CommandLine(home), folder
        self.name, self.run = next(NAMES), ""
        self.agent = f"{self.name}.saga/ada"
        (folder / "plan").mkdir()
        (folder / "plan" / "sagas.py").write_text(AGENTS.replace("FOLDER", str(folder)))
        (folder / "ledger").touch()

    def submit(self, isolation: str = "cell", **more: Any) -> None:
        agents = {"saga": {"use": "sagas:Saga", "isolation": isolation}, "books": {"use": "sagas:Books"}}
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": self.name}, "agents": agents}
        (path := self.folder / "plan" / "plan.yaml").write_text(json.dumps(plan | more))
        self.run = self.platform.submit(path, {})

    def sleeping_message(self, then: str = "", isolation: str = "cell") -> str:
        self.submit(isolation)
        self.becomes("serving")
        id = self.platform.send(self.agent, {"then": then}, "book")
        until(lambda: self.platform.message(id)["state"] == "scheduled")
        return id

    def sleeping_task(self, then: str = "") -> None:
        def note(text: str) -> dict[str, Any]:
            return {"agent": "books", "capability": "note", "with": {"text": text}}

        book = {"agent": "saga", "capability": "book", "with": {"then": then}, "needs": ["seat"]}
        tasks = {"seat": {**note("seat"), "compensate": note("unseat")}, "book": book}
        self.submit(**{"tasks": tasks, "finally": {"sweep": note("sweep")}})
        until(lambda: self.platform.run(self.run).get("wakes_at_s"))

    def notes(self) -> list[str]:
        return (self.folder / "ledger").read_text().split()

    def becomes(self, *states: str) -> Any:
        return until(lambda: (view := self.platform.run(self.run))["state"] in states and view)

    def clean_up(self, id: str, *states: str) -> Any:
        ends = (*states, "done", "failed", "refused")
        view = until(lambda: (one := self.platform.message(id)["clean_up"])["state"] in ends and one)
        assert view["state"] in states, self.platform.message(view["message"])
        return view


@pytest.fixture
def shop(platform: Platform, home: Home, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(platform, home, tmp_path)
    yield shop
    (tmp_path / "open").touch()
    with suppress(AIPError):
        platform.cancel(shop.run)
    shop.becomes(*ENDED)


NO_SANDBOX = pytest.mark.skipif(
    bool(host_features().missing(Demand())), reason="this machine cannot close a sandbox"
)


@pytest.mark.parametrize(
    "isolation", ["cell", pytest.param("container", marks=[NO_SANDBOX, pytest.mark.nightly])]
)
def test_cancelled_message_runs_its_clean_up(shop: Shop, isolation: str) -> None:
    id = shop.sleeping_message(isolation=isolation)
    assert shop.aip.json("messages", "cancel", id)["state"] == "cancelled"
    own = shop.clean_up(id, "done")["message"]
    shop.aip("messages", "cancel", id)
    assert shop.notes() == ["hold", "release"]
    assert shop.aip("messages", "show", id).split()[-2:] == ["clean-up", "done"]
    assert own not in shop.aip("messages", "list")
    until(lambda: id in shop.aip("audit", "query", "--kind", "clean_up.done", "-o", "ndjson"))
    again = shop.platform.retry_message(id)["message"]
    until(lambda: shop.platform.message(again)["ended_at"])
    assert shop.platform.message(again)["error"]["code"] == "undelivered.cancelled"
    assert shop.notes() == ["hold", "release"]


@pytest.mark.nightly
def test_the_clean_up_of_a_call_waits_for_its_approval(shop: Shop) -> None:
    shop.submit()
    shop.becomes("serving")
    with pytest.raises(Sleeping) as sleeps:
        shop.platform.call(shop.agent, "book", {"then": "allow"})
    shop.platform.cancel_message(id := sleeps.value.details["message_id"])
    own = shop.clean_up(id, "held")["message"]
    assert f"clean-up of {id}" in json.dumps(shop.aip("messages", "show", own))
    with pytest.raises(UsageError, match="has not ended"):
        shop.platform.retry_message(id)
    shop.platform.decide_message(own, shop.platform.message(own)["approval"]["approval"])
    shop.clean_up(id, "done")
    assert shop.notes() == ["hold", "release"]


@pytest.mark.slow
def test_a_clean_up_outlasts_kill_9_of_the_broker(shop: Shop) -> None:
    shop.platform.cancel_message(id := shop.sleeping_message("gate"))
    until(lambda: "begin" in shop.notes())
    kill9(pids(shop.platform)["broker"])
    (shop.folder / "open").touch()
    shop.clean_up(id, "done")
    assert shop.notes() == ["hold", "begin", "release"]


@pytest.mark.nightly
def test_a_kill_order_holds_a_clean_up_until_its_lift(shop: Shop) -> None:
    id = shop.sleeping_message()
    shop.platform.kill(f"plan:{shop.name}", "a drill")
    try:
        shop.platform.cancel_message(id)
        shop.clean_up(id, "scheduled")
        assert shop.notes() == ["hold"]
    finally:
        shop.platform.lift(f"plan:{shop.name}")
    shop.clean_up(id, "done")
    assert shop.notes() == ["hold", "release"]


def test_a_cancelled_service_cleans_up_its_messages_before_it_ends(shop: Shop) -> None:
    id = shop.sleeping_message("gate")
    shop.aip("cancel", shop.run)
    until(lambda: "begin" in shop.notes())
    assert "waits for messages.clean-up" in shop.becomes("compensating")["reason"]
    with pytest.raises(AIPError, match="answers no calls"):
        shop.platform.call(shop.agent, "book")
    (shop.folder / "open").touch()
    assert shop.becomes(*ENDED)["tasks"]["messages.clean-up"]["state"] == "succeeded"
    assert shop.notes() == ["hold", "begin", "release"]
    assert shop.platform.message(id)["error"]["code"] == "refused.service_ended"


def test_a_task_is_cleaned_up_before_compensations_and_finally(shop: Shop) -> None:
    shop.sleeping_task("allow")
    shop.aip("cancel", shop.run)
    (gate,) = until(lambda: shop.platform.run(shop.run)["gates"])
    assert "book.clean-up" in shop.aip("approve")
    shop.aip("approve", f"{shop.run}/{gate['task']}")
    view = shop.becomes(*ENDED)
    assert (view["state"], view["tasks"]["book"]["state"]) == ("cancelled", "cancelled")
    assert shop.notes() == ["seat", "hold", "release", "unseat", "sweep"]


@pytest.mark.slow
def test_a_clean_up_outlasts_kill_9_of_its_run(shop: Shop) -> None:
    shop.sleeping_task("gate")
    shop.platform.cancel(shop.run)
    until(lambda: "begin" in shop.notes())
    kill9(pids(shop.platform)[f"run-{shop.run}"])
    (shop.folder / "open").touch()
    assert shop.becomes(*ENDED)["state"] == "cancelled"
    assert shop.notes() == ["seat", "hold", "begin", "release", "unseat", "sweep"]
