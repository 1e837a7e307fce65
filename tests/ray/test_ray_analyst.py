"""examples/analyst on the real platform: a workbook goes in, and its total and a chart come back, with and without a browser."""

from __future__ import annotations

import io
import random
import re
import runpy
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from openpyxl import Workbook, load_workbook
from PIL import Image

sys.path.append(str(Path(__file__).parents[1] / "compute/sandbox"))
from ray_kit import until
from sandbox_kit import needs_container
from test_ray_console import link, needs_chromium, page, sync_api  # noqa: F401

from aip import File
from aip.client import Place, Platform, RemotePlatform
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.sign_in import new_code
from aip.storage.settings import Home

# ruff: noqa: F811

pytestmark = pytest.mark.ray
EXAMPLE = Path(__file__).parents[2] / "examples" / "analyst"
ANALYST = "sales.analyst"


@pytest.fixture(scope="module")
def stand_in(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """The example's plan is served. The result has the `reply` of its model, which a test may replace."""
    needs_container()
    model, plan = runpy.run_path(str(EXAMPLE / "model.py")), tmp_path_factory.mktemp("analyst") / "plan.yaml"
    with model["server"](0, lambda request: model["reply"](request)) as server:  # noqa: PLW0108 - it may be replaced
        threading.Thread(target=server.serve_forever, daemon=True).start()
        plan.write_text(
            (EXAMPLE / "plan.yaml").read_text().replace(f":{model['PORT']}/", f":{server.server_port}/")
        )
        run = running.submit(plan, {})
        until(lambda: running.run(run)["state"] == "serving")
        yield model
        running.cancel(run)
        server.shutdown()


@pytest.fixture
def sales(tmp_path: Path) -> Path:
    subprocess.run([sys.executable, EXAMPLE / "workbook.py"], cwd=tmp_path, check=True)
    return tmp_path / "sales.xlsx"


def total_of(workbook: Path) -> str:
    return f"{sum(cell.value for cell in load_workbook(workbook).active['C'][1:]):,.2f}"


def test_the_readme_names_the_total_of_its_workbook(sales: Path) -> None:
    assert f"The total of USD is **{total_of(sales)}**." in (EXAMPLE / "README.md").read_text()


def test_any_workbook_gets_its_total_and_a_chart_through_the_gateway(
    stand_in: dict[str, Any], link: str, home: Home
) -> None:
    amounts, book = [random.randrange(-100, 10**6) for _ in range(50)], Workbook()
    for row in [("Shop", "EUR"), *((f"shop {n % 3}", amount) for n, amount in enumerate(amounts))]:
        book.active.append(row)
    book.save(data := io.BytesIO())
    with ProjectStore(home).changed(lambda changes: None) as keys:
        code = new_code(keys, DEFAULT, Role.OPERATOR, "user:ana", time.time())
    url = link.partition("/console")[0]
    key = httpx2.post(f"{url}/v1/console/keys", json={"code": code}, timeout=120).json()["key"]

    with RemotePlatform(Place(url, key)) as ana:
        sent = ana.chat.send("Total?", agent=ANALYST, files=[File("Ana's shops (1).xlsx", data.getvalue())])

        def ended() -> Any:
            (turn,) = ana.chat.conversation(sent["conversation"])["turns"]
            return turn["state"] not in ("accepted", "working") and turn

        turn = until(ended, 280)
        assert turn["text"] == f"The total of EUR is **{sum(amounts):,.2f}**."
        (shared,) = [one for event in turn["events"] for one in event.get("files", ())]
        chart = ana.chat.download(shared)
    assert (chart.name, Image.open(io.BytesIO(chart.data)).format) == ("chart.png", "PNG")


@needs_chromium
@pytest.mark.nightly
def test_the_chat_takes_a_workbook_and_shows_the_chart_once(
    stand_in: dict[str, Any], page: Any, link: str, sales: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expect, reply = sync_api.expect, stand_in["reply"]

    def ask() -> Any:
        number = page.locator(".turn").count()
        page.get_by_role("textbox", name="Message").fill("What did we sell in all, and where?")
        page.get_by_role("button", name="Send").click()
        return page.locator(".turn").nth(number)

    def shows_one_chart(turn: Any) -> None:
        expect(turn.locator(".answer")).to_contain_text(f"The total of USD is {total_of(sales)}.")
        turn.scroll_into_view_if_needed()
        expect(turn.locator("img")).to_have_js_property("naturalWidth", 720)

    def with_a_picture(request: dict[str, Any]) -> dict[str, Any]:
        """As real models do, the answer has the link of the shared file as a Markdown picture."""
        if "content" in (message := reply(request)):
            address = re.search(r"aip-file:\w+/chart.png", str(request["messages"][-1]["content"]))[0]
            message["content"] += f"\n\n![Sales by region]({address})"
        return message

    page.wait_for_url(re.compile(r"/console$"))
    page.locator("main h1").wait_for()
    page.goto(f"{link.partition('#')[0]}?chat={ANALYST}")
    page.set_input_files("#files", sales)
    shows_one_chart(first := ask())
    with page.expect_download() as saved:
        first.get_by_role("button", name="Download chart.png").click()
    assert (saved.value.suggested_filename, Image.open(saved.value.path()).width) == ("chart.png", 720)

    monkeypatch.setitem(stand_in, "reply", with_a_picture)
    shows_one_chart(second := ask())
    page.reload()
    for turn in (first, second):
        shows_one_chart(turn)
    expect(second.locator(".answer p").last).to_have_text("Sales by region")
    expect(second.locator(".attached button")).to_have_text(["↓ chart.png"])
