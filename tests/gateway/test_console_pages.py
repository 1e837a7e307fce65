"""The console in a browser, on recorded runs: what is too long for every change.

The main way through it, on a real platform, is in `tests/ray/test_ray_console.py`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from aip.actors.launch.ray_head import free_port
from aip.errors import ErrorRecord
from aip.governance.projects import Role
from aip.orchestration.stored_runs import VIEW_FILE
from aip.storage.settings import Home

sync_api = pytest.importorskip("playwright.sync_api")
import sample_run as gate  # noqa: E402
from generators.console_scene import Scene  # noqa: E402

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
ROOT = Path(__file__).parents[2]
WIDE, PHONE = {"width": 1_280, "height": 900}, {"width": 390, "height": 800}

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(1_200),
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine"),
]


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with sync_api.sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    code = tmp_path / "code"
    code.mkdir()
    (code / "agents.py").write_text(gate.AGENTS)
    return Scene(Home(tmp_path / "home"), code)


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def link(scene: Scene, port: int) -> Iterator[str]:
    with scene.served(port) as link:
        yield link


def signed_in(browser: Any, link: str, **options: Any) -> Any:
    """A page in a browser profile of its own, on the list of runs."""
    page = browser.new_context(**options).new_page()
    page.goto(link.replace("#", "?runs#"))
    page.locator("main h1").wait_for()
    return page


@pytest.mark.parametrize(("day", "hours"), [("2026-03-29", 23), ("2026-06-01", 24), ("2026-10-25", 25)])
def test_the_day_filter_covers_the_local_day_across_a_clock_change(
    browser: Any, link: str, day: str, hours: int
) -> None:
    page = signed_in(browser, link, timezone_id="Europe/Berlin")
    with page.expect_request(lambda request: "until_s=" in request.url) as asked:
        page.get_by_label("Day").fill(day)
    query = dict(parse_qsl(urlsplit(asked.value.url).query))
    assert float(query["until_s"]) - float(query["since_s"]) == hours * 3_600


def large_plan(shards: int) -> str:
    lines = ["apiVersion: aip/v3", "kind: Plan", "metadata: {name: sweep}", "limits: {concurrency: 1000}"]
    lines += ["agents:", '  crawler: {use: "agents:Crawler", replicas: {max: 100}}', "tasks:"]
    lines.append("  list: {agent: crawler, capability: list}")
    for n in range(shards):
        lines.append(f"  fetch_{n}: {{needs: [list], agent: crawler, capability: fetch}}")
        lines.append(f"  read_{n}: {{needs: [fetch_{n}], agent: crawler, capability: read}}")
        lines.append(f"  check_{n}: {{needs: [read_{n}], agent: crawler, capability: check}}")
    checks = ", ".join(f"check_{n}" for n in range(shards))
    return "\n".join([*lines, f"  rank: {{needs: [{checks}], agent: crawler, capability: rank}}"])


def crawled(attempt: Any) -> tuple[float, Any, int]:
    if attempt.task in ("fetch_7", "fetch_8"):
        return 1.0, ErrorRecord("payload.invalid", "no such page"), 0
    return 1.0 + len(attempt.task) % 3, "page", 0


def test_a_thousand_tasks_are_drawn_as_a_few_boxes_and_a_hundred_rows(
    browser: Any, scene: Scene, link: str
) -> None:
    run = scene.add(large_plan(333), crawled, lasts_s=5)
    page = signed_in(browser, link, viewport=WIDE)
    page.locator(f"#run-{run}").click()
    page.locator(".graph").wait_for()
    boxes, rows = page.locator("a.box"), page.locator("tbody tr")
    assert boxes.count() <= 12
    assert rows.count() == 100
    assert page.evaluate("document.querySelectorAll('*').length") < 3_000
    assert rows.nth(0).inner_text().split("\t")[0].strip().startswith("fetch_7")
    boxes.filter(has_text="check").first.click()
    sync_api.expect(rows.first).to_contain_text("check_")
    page.get_by_role("link", name="Next").click()
    sync_api.expect(page.locator(".pages")).to_contain_text("101 to 200")


def test_run_list_shows_fifty_of_ten_thousand_runs(browser: Any, scene: Scene, link: str) -> None:
    spec = next(
        (scene.home.runs / scene.add(gate.plan(), gate.outcome, lasts_s=1)).glob("spec.msgpack")
    ).read_bytes()
    view = {
        "plan": "old",
        "state": "succeeded",
        "submitted_by": "user:ada",
        "accepted_at_s": 1.0,
        "tasks": {},
    }
    for n in range(10_000):
        folder = scene.home.runs / f"r-0{n:017}"
        folder.mkdir()
        (folder / "spec.msgpack").write_bytes(spec)
        (folder / VIEW_FILE).write_text(json.dumps(view))
    page = signed_in(browser, link, viewport=WIDE)
    sync_api.expect(page.locator(".pages")).to_contain_text("10,001 runs", timeout=60_000)
    assert page.locator("tbody tr").count() == 50
    page.get_by_role("link", name="Older runs").click()
    sync_api.expect(page.locator("tbody tr").first).to_contain_text("old")


def test_two_minutes_of_changes_leave_no_more_elements_and_no_more_memory(
    browser: Any, scene: Scene, link: str
) -> None:
    run = scene.add(large_plan(100), crawled, lasts_s=3)
    page = signed_in(browser, link, viewport=WIDE)
    page.locator(f"#run-{run}").click()
    page.locator(".graph").wait_for()
    devtools = page.context.new_cdp_session(page)

    def use() -> tuple[int, int]:
        devtools.send("HeapProfiler.collectGarbage")
        elements: int = page.evaluate("document.querySelectorAll('*').length")
        return elements, int(devtools.send("Runtime.getHeapUsage")["usedSize"])

    def change(seconds: float) -> None:
        until = time.monotonic() + seconds
        machine = scene.live[run]
        tasks = [task for task in machine.run.order if task.units is not None]
        while time.monotonic() < until:
            scene.version += 1
            tasks[scene.version % len(tasks)].worked_s += 1
            tasks[scene.version % len(tasks)].spent = {"usd_micro": scene.version * 10_000}
            page.wait_for_timeout(100)

    change(20)
    elements, memory = use()
    change(120)
    later, after = use()
    assert abs(later - elements) < 20
    assert after < memory * 1.3 + 2**20


def test_eight_tabs_are_live(browser: Any, scene: Scene, link: str) -> None:
    """Browsers allow six connections to a host, and a test's tabs all count as looked at."""
    run = scene.add(gate.plan(), gate.outcome, lasts_s=198)
    first = signed_in(browser, link, viewport=WIDE)
    tabs = [first, *(first.context.new_page() for _ in range(7))]
    for tab in tabs:
        tab.goto(f"{link.partition('#')[0]}?run={run}")
    for tab in tabs:
        sync_api.expect(tab.locator("header .state")).to_have_text("running", timeout=60_000)
    machine = scene.live[run].run
    machine.plan = replace(machine.plan, name="renamed")
    scene.version += 1
    for tab in tabs:
        sync_api.expect(tab.locator("h1")).to_have_text("renamed", timeout=60_000)


def test_a_platform_that_comes_back_is_live_again(browser: Any, scene: Scene, port: int) -> None:
    run = scene.add(gate.plan(), gate.outcome, lasts_s=198)
    with scene.served(port) as link:
        page = signed_in(browser, link, viewport=WIDE)
        page.locator(f"#run-{run}").click()
        page.locator(".graph").wait_for()
        page.locator("#search").fill("review")
    status = page.locator("nav .live")
    sync_api.expect(status).to_contain_text("does not answer", timeout=60_000)
    assert page.locator("tbody tr").count() == 3  # What was there stays, and so does the search.
    with scene.served(port):
        sync_api.expect(status).to_have_text("live", timeout=60_000)
        assert page.locator("#search").input_value() == "review"


def test_a_viewer_has_no_button_that_is_refused(browser: Any, scene: Scene, port: int) -> None:
    run = scene.add(gate.plan(), gate.outcome, lasts_s=198)
    with scene.served(port, Role.VIEWER) as link:
        page = signed_in(browser, link, viewport=WIDE)
        page.locator(f"#run-{run}").click()
        page.get_by_label("Source").wait_for()
        names = {button.inner_text() for button in page.get_by_role("button").all()}
        assert names <= {"Copy", "Save", "Sign out"}


def test_console_is_usable_by_keyboard(browser: Any, scene: Scene, link: str) -> None:
    run = scene.add(gate.plan(), gate.outcome, lasts_s=198)
    page = signed_in(browser, link, viewport=WIDE)
    page.locator(f"#run-{run}").wait_for()

    def reach(name: str) -> None:
        for _ in range(80):
            page.keyboard.press("Tab")
            if name in page.evaluate("document.activeElement.id || document.activeElement.innerText"):
                return
        raise AssertionError(f"Tab does not reach {name}")

    page.evaluate("document.body.id = 'body'")

    reach(f"run-{run}")
    page.keyboard.press("Enter")
    page.locator(".graph").wait_for()
    page.keyboard.press("/")
    page.keyboard.type("hashes")
    reach("task-hashes")
    page.keyboard.press("Enter")
    page.get_by_role("complementary", name="Task hashes").wait_for()
    assert page.evaluate("document.activeElement.id") == "task-hashes"
    scene.version += 1  # A change draws the rows anew.
    page.wait_for_timeout(1_000)
    assert page.evaluate("document.activeElement.id") == "task-hashes"
    reach("Cancel…")
    page.keyboard.press("Enter")
    page.get_by_role("dialog").wait_for()
    page.keyboard.press("Escape")
    sync_api.expect(page.get_by_role("dialog")).to_have_count(0)


@pytest.fixture(scope="module")
def axe() -> str:
    """The source of axe-core, which checks the rules of WCAG 2.2."""
    subprocess.run([ROOT / "scripts" / "check-console", "--install"], check=True)
    return (ROOT / "configs" / "console" / "node_modules" / "axe-core" / "axe.min.js").read_text(
        encoding="utf-8"
    )


def check_rules(page: Any, axe: str, view: str) -> None:
    rules = {"runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]}
    page.evaluate(axe)
    found = page.evaluate("rules => axe.run(document, rules)", rules)["violations"]
    told = [
        f"{view}: {one['id']}: {node['html'][:200]}: {node['failureSummary']}"
        for one in found
        for node in one["nodes"]
    ]
    assert told == [], "\n".join(told)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{view} is too wide"


@pytest.mark.parametrize("scheme", ["dark", "light"])
@pytest.mark.parametrize("size", [WIDE, PHONE], ids=["wide", "phone"])
def test_axe_finds_no_accessibility_violations(
    browser: Any, scene: Scene, link: str, axe: str, scheme: str, size: dict[str, int]
) -> None:
    run = scene.add(gate.plan(), gate.outcome, lasts_s=198, log={"licences": ["read 41 of 107 wheels"]})
    big = scene.add(large_plan(100), crawled, lasts_s=4)
    page = signed_in(browser, link, viewport=size, color_scheme=scheme, bypass_csp=True)
    check = partial(check_rules, page, axe)
    page.locator(f"#run-{run}").wait_for()
    check("runs")
    page.locator(f"#run-{run}").click()
    assert re.fullmatch(r"[\d:]+ read 41 of 107 wheels\n", page.get_by_label("Log").inner_text())
    if size is WIDE:
        page.locator("a.box").first.wait_for()
    check("run")
    page.get_by_role("button", name="Stop…").click()
    check("dialog")
    page.keyboard.press("Escape")
    page.goto(f"{link.partition('#')[0]}?run={big}")
    page.get_by_role("heading", name="sweep").wait_for()
    page.get_by_role("complementary", name="Task fetch_7").wait_for()
    check("large run")
    page.evaluate("localStorage.clear()")
    page.reload()
    page.get_by_role("heading", name="Signed out").wait_for()
    check("signed out")
