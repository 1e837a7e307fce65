"""Work is found by agent and key on Ray: through a gateway, asynchronously, and in the console."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.append(str(Path(__file__).parents[1] / "client"))
sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from finding_kit import ADA, check_keys, write_shop
from ray_kit import until
from test_console_pages import CHROMIUM, PHONE, WIDE, axe, check_rules  # noqa: F401
from test_ray_console import link, page  # noqa: F401
from test_ray_console_chat import expect, go_to, page_of
from test_ray_gateway import contained

from aip import AsyncPlatform
from aip.client import Platform
from aip.client.remote import Place, RemotePlatform
from aip.errors import UsageError
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

# ruff: noqa: F811

pytestmark = pytest.mark.ray
ORDER = "market.order/A17"


@pytest.fixture(scope="module")
def market(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    run = running.submit(write_shop(tmp_path_factory.mktemp("market"), "market"), {})
    until(lambda: running.run(run)["state"] == "serving")
    for order in (ORDER, "market.order/B4"):
        running.call(order, "place", {"customer": ADA})
    until(lambda: len(running.messages("done", agent="market")) == 2)
    yield running
    running.cancel(run)


def test_each_client_finds_the_same_work(market: Platform, link: str, home: Home) -> None:
    record, key = mint(DEFAULT, Role.ADMIN, "user:olga", time.time())
    with ProjectStore(home).changed(lambda changes: None) as keys:
        keys.add_key(record)
    timer, greeting = market.messages(agent=ORDER)
    (placed,) = market.transcripts(agent=ORDER)["transcripts"]
    assert (timer["timer"], greeting["capability"], placed["capability"]) == ("remind", "greet", "place")

    async def awaited() -> Any:
        async with AsyncPlatform(home) as platform:
            return await platform.messages(agent=ORDER, state="done")

    with RemotePlatform(Place(link.partition("/console")[0], key)) as remote:
        (first,) = remote.messages(agent=ORDER, limit=1)
        assert [first, *remote.messages(agent=ORDER, before=first.pop("next"))] == [timer, greeting]
        assert remote.transcripts(agent=ORDER, since_s=placed["started_at_s"])["transcripts"] == [placed]
        assert remote.transcripts(agent=ORDER, until_s=1.0)["transcripts"] == []
        with pytest.raises(UsageError, match="not a period"):
            remote.messages(since_s=2.0, until_s=1.0)
        check_keys(remote, "market")
    assert asyncio.run(awaited()) == [greeting]


def test_the_registry_knows_the_plan_that_has_brought_an_agent(market: Platform) -> None:
    """An offer needs this to tell the agents of two plans apart."""
    assert any(row["plans"].get("market") == ["order"] for row in market.types())


@contained
def test_an_agent_in_a_sandbox_knows_its_key(running: Platform, tmp_path: Path) -> None:
    plan = write_shop(tmp_path, "booth")
    plan.write_text(plan.read_text().replace('"}', '", isolation: container}'))
    run = running.submit(plan, {})
    until(lambda: running.run(run)["state"] == "serving")
    assert running.call("booth.order/A17", "place", {"customer": ADA}) == "A17"
    greeting = until(lambda: running.messages("done", agent=f"booth.customer/{ADA}"))[0]
    assert running.message(greeting["message"])["answer"] == ADA
    running.cancel(run)


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
def test_the_console_finds_an_orders_work(
    market: Platform, page: Any, link: str, home: Home, axe: str
) -> None:
    page = page_of(page, link, home, Role.ADMIN, "user:olga", "runs", bypass_csp=True)
    go_to(page, "Work")
    page.get_by_label("Agent", exact=True).fill(ORDER)
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_contain_text(["order/A17 remind", f"customer/{ADA} greet"])
    expect(page.locator("tbody tr")).to_have_count(2)
    for size in (PHONE, WIDE):
        page.set_viewport_size(size)
        check_rules(page, axe, "work")
    page.get_by_label("State").select_option("scheduled")
    expect(page.locator("tbody tr")).to_have_count(1)
    page.get_by_role("link", name="Transcripts").click()
    page.get_by_role("link", name="order.place").click()
    expect(page.get_by_role("complementary", name="Transcript")).to_contain_text("A17")
    page.get_by_label("Until").fill("2020-01-01T00:00")
    expect(page.get_by_text("No transcript matches.")).to_be_visible()
    page.close()
