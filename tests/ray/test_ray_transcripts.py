"""Transcripts on the real platform: of a team's task and of a service, as spans, in a browser, and until they are removed."""

from __future__ import annotations

import json
import time
from collections import Counter
from typing import Any

import pytest
from ray_kit import CommandLine, until
from test_ray_console import HOSTILE, link, needs_chromium, page, sync_api  # noqa: F401
from test_ray_teams import PLAN, TASKS, obeying, scripted, submitted

from aip.client import RemotePlatform
from aip.client.interface import Place
from aip.errors import NotFound
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

# ruff: noqa: F811

pytestmark = pytest.mark.ray


def on_disk(home: Home, text: str) -> bool:
    files = [*(home.state / "steps").iterdir(), *(home.state / "transcripts").glob("??/*")]
    try:
        return any(text.encode() in path.read_bytes() for path in files)
    except FileNotFoundError:
        return on_disk(home, text)


def opened(page: Any, link: str, query: str) -> None:
    page.locator("main h1").wait_for()
    page.goto(f"{link.partition('#')[0]}?{query}")


@needs_chromium
@pytest.mark.nightly
def test_a_task_has_its_steps_in_spans_and_in_its_panel(platform, home, tmp_path, page, link) -> None:
    aip = CommandLine(home)
    with scripted(obeying) as server:
        run = submitted(platform, tmp_path, PLAN.replace("URL", server.url) + TASKS)
        (gate,) = until(lambda: platform.run(run)["gates"])
        assert {row["state"] for row in aip.json("transcript", "list", f"{run}/work")} == {"waiting"}
        aip("approve", f"{run}/{gate['task']}")
        until(lambda: platform.run(run)["state"] == "succeeded")

    def spans(*more: str) -> list[dict[str, Any]]:
        found = json.loads(aip("run", "trace", run, "-o", "otlp-json", *more))
        return found["resourceSpans"][0]["scopeSpans"][0]["spans"]

    def has_all_messages() -> bool:
        """Each cell reports its messages by itself, and a message is joined with its step only once its cause is logged."""
        return all(
            {"aip.sender", "aip.step"} <= keys(span) for span in spans() if span["name"] == "chat small-1"
        )

    def keys(span: dict[str, Any]) -> set[str]:
        return {attribute["key"] for attribute in span["attributes"]}

    until(has_all_messages)
    plain = spans()
    assert Counter(one["name"] for one in plain if "aip.step" in str(one) and "chat" in one["name"]) == {
        "chat small-1": 6
    }
    assert sum(one["name"] == "chat small-1" for one in plain) == 6
    assert {one.get("parentSpanId") for one in plain} <= {None, *(one["spanId"] for one in plain)}
    assert "helper payer pay" not in str(plain)
    assert "helper payer pay" in str(spans("--content"))

    opened(page, link, f"run={run}&task=work")
    rows = page.get_by_role("list", name="Transcripts").get_by_role("link")
    sync_api.expect(rows).to_contain_text(["boss.ask", "helper.ask", "payer.ask"])
    rows.last.click()
    sync_api.expect(page.get_by_role("list", name="Steps")).to_contain_text("Approved by")


@needs_chromium
@pytest.mark.nightly
def test_a_service_shows_its_calls_until_their_person_is_erased(platform, home, tmp_path, page, link) -> None:
    record, key = mint(DEFAULT, Role.OPERATOR, "user:tess", time.time())
    with ProjectStore(home).changed(lambda changes: None) as book:
        book.add_key(record)
    with scripted(obeying) as server, RemotePlatform(Place(link.partition("/console")[0], key)) as remote:
        run = submitted(platform, tmp_path, PLAN.replace("URL", server.url).replace("crew}", "counter}"))
        until(lambda: platform.run(run)["state"] == "serving")
        platform.call("counter.boss/a", "ask", {"prompt": "hello from the owner"})
        remote.call("counter.boss/b", "ask", {"prompt": f"hello Yew Street {HOSTILE}"})
        (row,) = remote.transcripts(run=run)["transcripts"]
        assert remote.transcript(row["id"], whole=True)["usage"]["tokens"] == 17
        assert remote.transcripts(run=run, search="owner")["transcripts"] == []
        found = CommandLine(home).json("transcript", "list", "--search", "yew", "--person", "tess")
        assert [one["preview"][:16] for one in found] == ["hello Yew Street"]

        opened(page, link, f"run={run}")
        calls = page.locator("tbody tr").filter(has=page.get_by_role("link"))
        sync_api.expect(calls).to_contain_text(["tess", "boss.ask"])
        assert "0 of 0" not in page.locator("main").inner_text()
        calls.first.get_by_role("link").click()
        sync_api.expect(page.get_by_role("list", name="Steps")).to_contain_text("<img src=x")

        assert CommandLine(home).json("audit", "erase", "tess", "--yes")["transcripts"] == 1
        assert not on_disk(home, "Yew Street")
        assert remote.transcripts(search="yew")["transcripts"] == []
        with pytest.raises(NotFound):
            remote.transcript(row["id"])
        sync_api.expect(calls).to_have_count(1)
        platform.cancel(run)


def test_a_plan_without_transcripts_leaves_none_when_its_run_has_ended(platform, home, tmp_path) -> None:
    with scripted(obeying) as server:
        tasks = TASKS.replace("helper payer pay", "hello Fir Street")
        run = submitted(platform, tmp_path, f"{PLAN.replace('URL', server.url)}transcripts: off\n{tasks}")
        until(lambda: platform.run(run)["state"] == "succeeded")
    assert CommandLine(home).json("transcript", "list", run) == []
    until(lambda: not on_disk(home, "Fir Street"))
