"""A service of which a quarter of the turns fail, with a team: over HTTP, and in a browser."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx2
import pytest

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
sys.path.append(str(Path(__file__).parents[1] / "models"))
from ray_kit import until
from scripted_server import Say, Status, scripted
from test_console_pages import CHROMIUM, PHONE, WIDE, axe, check_rules  # noqa: F401
from test_ray_console import link, page  # noqa: F401
from test_ray_console_chat import expect, go_to, page_of, say

from aip.client import Platform
from aip.errors import AgentFailed
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

# ruff: noqa: F811

pytestmark = pytest.mark.ray

AGENTS = '''
import aip

class Shelf(aip.Agent):
    @aip.capability(durable=True)
    async def count(self, prompt: str, ctx: aip.Context) -> str:
        return await ctx.step("shelf", lambda: "7 lamps")

class Picker(aip.LLMAgent):
    """Finds goods in the warehouse."""

    model = "writer"

    @aip.capability(durable=True)
    async def stock(self, prompt: str, ctx: aip.Context) -> str:
        return await ctx.call("shelf", "count", {"prompt": prompt})
'''
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
limits: {budget: {per_day: {usd: 120}}}
models:
  writer: {base_url: "URL", model: shop-1, prices: {input: 100, output: 200}, max_output_tokens: 100}
agents:
  front: {use: "aip.models:LLMAgent", config: {model: writer, team: [picker]}}
  picker: {use: "shop:Picker"}
  shelf: {use: "shop:Shelf"}
"""
CALL_USD_MICRO = 2_200


def obeying(request: dict[str, Any]) -> Any:
    """Calls the tool of the prompt's first word with the rest, and refuses the prompt `no`."""
    last = request["messages"][-1]
    first, _, rest = last["content"].partition(" ")
    if last["role"] == "user" and first in ("picker", "stock"):
        return Say(calls=((first, {"prompt": rest}),), after_s=0.05)
    return Status(400) if first == "no" else Say(last["content"], after_s=0.05)


@pytest.fixture(scope="module")
def shop(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("shop")
    (folder / "shop.py").write_text(AGENTS)
    with scripted(obeying) as server:
        (folder / "plan.yaml").write_text(PLAN.replace("URL", server.url))
        run = running.submit(folder / "plan.yaml", {})
        until(lambda: running.run(run)["state"] == "serving")
        for prompt in ("hello", "no", "thanks", "picker stock lamps"):
            with suppress(AgentFailed):
                running.call("shop.front/ada", "ask", {"prompt": prompt})
        yield run
        running.cancel(run)


def get(link: str, home: Home, role: Role, path: str) -> Any:
    record, key = mint(DEFAULT, role, "user:eve", time.time())
    with ProjectStore(home).changed(lambda changes: None) as keys:
        keys.add_key(record)
    url = f"{link.partition('/console')[0]}/v1{path}"
    return httpx2.get(url, headers={"Authorization": f"Bearer {key}"}, timeout=60, trust_env=False).json()


def test_viewer_gets_totals_and_the_call_tree_needs_read_access(
    link: str, home: Home, shop: str, running: Platform
) -> None:
    until(lambda: get(link, home, Role.VIEWER, f"/runs/{shop}/activity")["total"]["turns"] >= 4)
    total = get(link, home, Role.VIEWER, f"/runs/{shop}/activity")["total"]
    assert (total["turns"], total["failed"], total["usd_micro"]) == (4, 1, 6 * CALL_USD_MICRO)
    listed = {one["plan"]: one["health"] for one in get(link, home, Role.VIEWER, "/services?health=true")}
    assert (listed["shop"]["turns"], listed["shop"]["failed"]) == (4, 1)
    assert get(link, home, Role.USER, f"/runs/{shop}/activity")["code"] == "refused.role"

    (row,) = running.transcripts(run=shop, agent="front", search="picker")["transcripts"]
    found = get(link, home, Role.ADMIN, f"/transcripts/{row['id']}/tree")
    calls = [one for one in found["steps"] if one["called"]]
    assert [(one["agent"], one["capability"], one["total_usage"]["usd_micro"]) for one in calls] == [
        ("picker", "ask", 2 * CALL_USD_MICRO),
        ("picker", "stock", 0),
        ("shelf", "count", 0),
    ]
    assert (found["usage"]["usd_micro"], found["total_usage"]["usd_micro"]) == (
        2 * CALL_USD_MICRO,
        4 * CALL_USD_MICRO,
    )
    assert get(link, home, Role.OPERATOR, f"/transcripts/{row['id']}/tree")["status"] == 404


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
def test_pages_show_failures_and_have_no_accessibility_violations(
    page: Any, link: str, shop: str, home: Home, axe: str
) -> None:
    page = page_of(page, link, home, Role.ADMIN, "user:olga", "runs", bypass_csp=True)

    def check(view: str) -> None:
        for scheme in ("dark", "light"):
            for size in (PHONE, WIDE):
                page.emulate_media(color_scheme=scheme)
                page.set_viewport_size(size)
                check_rules(page, axe, f"{view}, {scheme}")

    failed = "1 of the last 4 turns failed"
    row = page.get_by_role("row").filter(has=page.locator(f"#run-{shop}"))
    expect(row).to_contain_text(failed)
    expect(row.locator(".icon.good")).to_have_count(0)
    expect(page.locator("main dl")).not_to_contain_text("$119")  # Without a quota, nothing is set aside.
    check("runs")
    go_to(page, "Services")
    expect(page.get_by_role("region", name="shop").locator(".state.bad")).to_contain_text(failed)
    check("services")
    page.locator(f"#run-{shop}").click()
    expect(page.locator("header .state.bad")).to_contain_text(failed)
    page.get_by_label("Period").select_option("1h")
    expect(page.get_by_role("region", name="Activity")).to_contain_text("25 %")
    page.get_by_text("As a table").click()
    page.get_by_role("link", name="front.ask").first.click()
    expect(page.get_by_role("list", name="Steps").locator("[aria-level='3'] summary")).to_contain_text(
        ["shelf.count"]
    )
    check("service")
    go_to(page, "Spending")
    expect(page.get_by_role("table", name="Budgets")).to_contain_text("$119.99")
    check("spending")
    go_to(page, "Services")
    page.get_by_role("link", name="Chat with shop.front").click()
    turn = say(page, "picker stock desks")
    turn.get_by_role("button", name="Transcript").click()
    expect(turn.get_by_role("list", name="Steps")).to_contain_text("shelf.count")
    check("chat")
    page.close()
