"""The console says how the platform is, and what it has answered: first through its routes, and then in a browser."""

import os
import re
import shutil
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
import uvicorn
from fastapi import FastAPI

import aip
from aip.errors import Killed

sys.path.append(str(Path(__file__).parents[1] / "client" / "embedded_app"))
import front_office

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
AXE = Path(__file__).parents[2] / "configs" / "console" / "node_modules" / "axe-core" / "axe.min.js"
in_browser = pytest.mark.nightly


def until(condition):
    while not (value := condition()):
        time.sleep(0.2)
    return value


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch, socket.create_server(("127.0.0.1", 0)) as listener:
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        with aip.embed(front_office.PLAN, home=tmp_path_factory.mktemp("home")) as platform:
            app = FastAPI()
            app.mount("/aip", aip.routes(app="shop", console=True))
            server = uvicorn.Server(uvicorn.Config(app, log_config=None, timeout_graceful_shutdown=1))
            (thread := threading.Thread(target=server.run, args=([listener],), daemon=True)).start()
            until(lambda: server.started)
            base = f"http://127.0.0.1:{listener.getsockname()[1]}"

            def link(role):
                return base + platform.console_link("1", app="shop", role=role)

            def client(role):
                code = link(role).partition("#code=")[2]
                key = httpx2.post(f"{base}/aip/v1/console/keys", json={"code": code}).json()["key"]
                return httpx2.Client(
                    base_url=f"{base}/aip/v1", headers={"Authorization": f"Bearer {key}"}, timeout=60
                )

            with client("admin") as admin:
                yield SimpleNamespace(
                    platform=platform, link=link, client=client, admin=admin, url=f"{base}/aip/console"
                )
            server.should_exit = True
            thread.join()


@pytest.fixture
def office(served):
    yield served
    for order in served.admin.get("/project/orders").json():
        served.admin.post("/kill/lift", json={"target": order["target"]}).raise_for_status()


@pytest.fixture(scope="module")
def busy(served):
    """Leave the service with 2 ready messages, 1 running, 3 waiting and 4 failed."""
    counts = {"wire": 2, "slow": 1, "large": 3, "fail": 4}
    for capability, count in counts.items():
        for number in range(count):
            served.platform.send(f"office.clerk/{capability}{number}", {}, capability)

    def is_settled():
        status = served.platform.status()
        (row,) = status["backlog"]
        failed = sum(group["count"] for group in served.platform.failed_messages())
        return (row.get("outages"), row["running"], row["waiting"], failed, len(status["slow_steps"])) == (
            {"bank": 2},
            1,
            3,
            4,
            1,
        )

    until(is_settled)


def last_transcript(platform, address):
    return platform.transcript(platform.transcripts(agent=address)["transcripts"][0]["id"])


# The routes


@pytest.mark.parametrize(
    "target",
    [
        "office.till",
        "till",
        "clerk",
        "office.till/a",
        "till/a",
        "capability:ping",
        "capability:till.ping",
        "capability:office.till.ping",
        "office",
        "office.til",
    ],
)
def test_an_order_is_listed_with_exactly_the_agents_that_it_stops(office, target):
    def is_stopped(address):
        with suppress(Killed):
            return office.platform.call(address, "ping") != "pong"
        return True

    office.admin.post("/kill", json={"target": target, "level": "drain"}).raise_for_status()
    stopped = {
        name: [is_stopped(f"{name}/{key}") for key in "ab"] for name in ("office.till", "office.clerk")
    }
    (order,) = office.admin.get("/project/orders").json()
    whole, in_part = (
        [name for service in order["services"] for name in service[key]] for key in ("agents", "in_part")
    )
    assert {*whole, *in_part} == {name for name, keys in stopped.items() if any(keys)}
    assert all(all(stopped[name]) for name in whole)


@pytest.mark.parametrize("target", ["platform", "plan:office", "tenant:default", "run/{run}"])
def test_a_viewer_sees_an_order_on_a_whole_service_and_cannot_lift_it(office, target):
    (service,) = office.admin.get("/services").json()
    target = target.format(**service)
    office.admin.post("/kill", json={"target": target, "level": "throttle", "rate": 1_000}).raise_for_status()
    with office.client("viewer") as viewer:
        (order,) = viewer.get("/project/orders").json()
        assert [(found["run"], found["is_whole"]) for found in order["services"]] == [(service["run"], True)]
        assert viewer.post("/kill/lift", json={"target": target}).status_code == 403
        assert not {"nodes", "database", "address", "tree"} & viewer.get("/status").json().keys()


@pytest.mark.parametrize("capability", ["by_call", "by_method", "by_effect"])
def test_only_the_step_of_a_repeat_is_marked_as_answered_from_its_record(office, capability):
    marks = []
    for address in (f"office.clerk/{capability}",) * 2:
        assert office.platform.call(address, capability, {"order": capability}) == f"paid {capability}"
        marks.append(
            [
                step["capability"]
                for step in last_transcript(office.platform, address)["steps"]
                if step.get("from_record")
            ]
        )
    assert marks == [[], ["pay" if capability == "by_effect" else "refund"]]
    assert front_office.paid.count(capability) == 1


def test_each_count_of_the_backlog_has_its_list(office, busy):
    (row,) = office.platform.status()["backlog"]
    for kind, capability in {"ready": "wire", "running": "slow", "waiting": "large"}.items():
        listed = office.platform.messages(kind, agent="office")
        assert [message["capability"] for message in listed] == [capability] * row[kind]
        awaited = {"ready": "outage", "waiting": "approval"}.get(kind)
        assert {message.get("waits_for") for message in listed} == {awaited}


def stopped_message(office):
    """Return the row of a message that waits for the lift of an order on `office.till`."""
    office.admin.post("/kill", json={"target": "office.till", "level": "pause"}).raise_for_status()
    id = office.platform.send("office.till/stopped", {}, "ping")
    office.admin.post("/kill", json={"target": "office.till"}).raise_for_status()
    return until(lambda: [row for row in office.platform.messages("scheduled") if row["message"] == id])[0]


def test_a_message_names_the_order_for_whose_lift_it_waits(office):
    row = stopped_message(office)
    assert (row["waits_for"], row["order"]) == ("lift", "office.till")
    office.admin.post("/kill/lift", json={"target": "office.till"}).raise_for_status()
    assert office.platform.wait(row["message"]) == "pong"


# The pages


@pytest.fixture(scope="module")
def browser():
    sync_api = pytest.importorskip("playwright.sync_api")
    if CHROMIUM is None:
        pytest.skip("there is no Chromium on this machine")
    with sync_api.sync_playwright() as playwright:
        sync_api.expect.set_options(timeout=30_000)
        yield playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)


@pytest.fixture
def expect(browser):
    return pytest.importorskip("playwright.sync_api").expect


@pytest.fixture
def enter(browser, office):
    """Return a function that signs a new page in. No page may raise an error."""
    errors, pages = [], []

    def entered(role="admin", **options):
        pages.append(page := browser.new_page(**options))
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.goto(office.link(role) if role else office.url)
        page.locator("main h1").wait_for()
        return page

    yield entered
    for page in pages:
        page.close()
    assert errors == []


def stop(page, name):
    page.get_by_role("button", name="Stop…").click()
    page.fill("dialog [name=agent]", name)
    page.get_by_role("button", name="Stop now").click()


@in_browser
def test_each_figure_of_the_first_page_leads_to_its_rows(office, busy, enter, expect):
    page = enter()
    service, problems = page.get_by_role("region", name="office"), page.get_by_label("Problems")
    expect(problems).to_contain_text("bank holds up 2 messages of office")
    expect(service).to_contain_text(office.admin.get("/services").json()[0]["release"]["id"][:12])
    expect(service.locator(".chart")).to_have_count(2)
    # The turns that the outage has cut off count as failed until they are tried again.
    for name, rows in {"Ready: 2": 2, "Running: 1": 1, "Waiting: 3": 3, "6 failed": 6}.items():
        service.get_by_role("link", name=name).first.click()
        expect(page.locator("table.calls tbody tr")).to_have_count(rows)
        page.go_back()
    figures = page.locator("main dd a")
    expect(figures).to_have_count(8)
    for label in [figure.get_attribute("aria-label") for figure in figures.all()]:
        page.get_by_role("link", name=label, exact=True).click()
        expect(page.locator("h1")).not_to_have_text("Overview")
        expect(page.locator("main").get_by_text("Reading")).to_have_count(0)
        expect(page.locator("main tbody tr, .items li"), label).to_have_count(int(label.split()[-1]))
        page.go_back()
    problems.get_by_role("link", name="bank holds up 2").click()
    expect(page.locator("tbody tr").filter(has_text="waits for the end of an outage")).to_have_count(2)
    page.go_back()
    problems.get_by_role("link", name=re.compile("has run for")).click()
    expect(page.get_by_role("complementary", name="Transcript")).to_contain_text("hang")


@in_browser
def test_an_order_shows_on_every_page_until_it_is_lifted(office, enter, expect):
    page, viewer = enter(), enter("viewer")
    stop(page, "office.till")
    expect(page.get_by_role("alert")).to_contain_text("office.till is stopped")
    office.admin.post("/kill", json={"target": "office.clerk", "level": "throttle", "rate": 500})
    run = office.admin.get("/services").json()[0]["run"]
    for query in ("", "?services", "?runs", f"?run={run}", "?inbox", "?work"):
        viewer.goto(office.url + query)
        expect(viewer.get_by_label("Kill orders")).to_contain_text("Kill order on office.till")
        if query not in ("?inbox", "?work"):
            expect(viewer.locator("main")).to_contain_text("partly stopped")
            assert not viewer.locator("main .state, main td").filter(has_text="serving").count()
    assert not viewer.get_by_role("button", name=re.compile("Lift|Stop")).count()
    for target in ("office.till", "office.clerk"):
        page.get_by_role("button", name=f"Lift the order on {target}").click()
        page.get_by_role("dialog").get_by_role("button", name="Lift the order").click()
        expect(page.get_by_role("alert")).to_contain_text(f"The order on {target} is lifted")
    expect(page.get_by_role("region", name="office").locator(".state")).to_contain_text("serving")
    assert office.platform.call("office.till/a", "ping") == "pong"


@in_browser
def test_a_lift_says_which_work_goes_on(office, enter, expect):
    page, id = enter(), stopped_message(office)["message"]
    page.goto(f"{office.url}?work=messages")
    expect(page.get_by_text(id)).to_have_text(f"{id} · waits for the lift of the kill order on office.till")
    page.get_by_role("button", name="Lift the order on office.till").click()
    expect(page.get_by_role("dialog")).to_contain_text(
        re.compile("Waiting work goes on at once.*1 message of this project waits", re.DOTALL)
    )
    page.get_by_role("dialog").get_by_role("button", name="Lift the order").click()
    assert office.platform.wait(id) == "pong"


@in_browser
def test_a_notice_has_the_warnings_of_the_response_and_an_error_stays_in_its_dialog(office, enter, expect):
    page = enter()
    stop(page, "office.til")
    expect(page.get_by_role("alert")).to_contain_text(
        re.compile(r"Nothing was stopped.*Similar names: office\.till", re.DOTALL)
    )

    def with_gaps(route):
        doubts = [{"effect": f"wire{number}", "agent": "till/a", "at": 1, "key": "k"} for number in range(7)]
        route.fulfill(
            json=route.fetch().json() | {"unreachable": ["node-7"], "in_doubt": doubts, "obeyed": False}
        )

    page.route("**/v1/kill", with_gaps, times=1)
    stop(page, "office.till")
    page.get_by_text("4 more").click()
    for words in ("No machine has obeyed", "node-7 cannot be reached", "The outcome of wire6"):
        expect(page.get_by_role("alert").get_by_text(words)).to_be_visible()

    stop(page, "no name!")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("not a kill target")
    page.keyboard.press("Escape")
    expect(page.get_by_role("alert")).to_have_count(0)
    page.get_by_role("button", name="Stop…").click()
    assert not page.get_by_role("alert").count()


@in_browser
def test_a_status_that_cannot_be_read_leaves_no_old_figure(office, busy, enter, expect):
    page = enter()
    page.get_by_role("link", name="Ready: 2").wait_for()
    page.route(
        "**/v1/status",
        lambda route: route.fulfill(status=503, json={"detail": "the database does not commit"}),
    )
    expect(page.get_by_label("Problems")).to_contain_text(
        "The status cannot be read: the database does not commit"
    )
    assert not page.get_by_role("link", name="Ready: 2").count()


@in_browser
def test_a_database_that_does_not_commit_is_a_problem(office, enter, expect):
    problem = {"code": "database", "message": "no commit for 9 s", "hint": "check the server"}
    database = {"name": "db/aip", "holder": "web-1", "term": 3, "lease": "expired", "problem": problem}
    page = enter()
    page.route(
        "**/v1/status", lambda route: route.fulfill(json=route.fetch().json() | {"database": database})
    )
    expect(page.get_by_label("Problems")).to_contain_text(
        re.compile("no commit for 9 s.*lease of web-1 is expired", re.DOTALL)
    )
    expect(page.get_by_label("Platform")).to_contain_text("db/aip · does not commit")
    page.unroute_all(behavior="ignoreErrors")


@in_browser
def test_a_transcript_is_whole_and_exact_and_names_a_repeat(office, enter, expect):
    page, platform = enter(), office.platform

    def opened(capability, **arguments):
        platform.call("office.clerk/reader", capability, arguments)
        page.goto(
            f"{office.url}?work=transcripts&transcript={last_transcript(platform, 'office.clerk/reader')['id']}"
        )
        return page.get_by_role("complementary", name="Transcript")

    panel = opened("read", steps=205)
    expect(panel).to_contain_text("1234567890123456789")
    expect(panel.get_by_text("the end")).to_be_hidden()
    panel.get_by_text(re.compile(r"All 5,\d+ characters")).click()
    expect(panel.get_by_text("the end")).to_be_visible()
    panel.get_by_role("button", name="5 more steps").click()
    expect(panel.locator(".steps > li")).to_have_count(205)
    platform.call("office.till/a", "refund", {"order": "A17"})
    expect(opened("by_call", order="A17")).to_contain_text("a repeat, not done again")


@in_browser
def test_estimated_spending_is_marked(office, enter, expect):
    def with_estimate(route):
        found, sums = route.fetch().json(), {"calls": 2, "usd_micro": 110_000, "estimated_usd_micro": 100_000}
        route.fulfill(json=found | {"total": found["total"] | sums})

    page = enter()
    page.route("**/v1/spending?*", with_estimate)
    page.get_by_role("link", name="Spending").click()
    expect(page.locator("header dd").first).to_have_text("≈ $0.11 $0.10 of it estimated")


@in_browser
def test_a_fresh_link_signs_a_signed_out_tab_in_and_a_used_one_says_so(office, enter, expect):
    page, link = enter(""), office.link("approver")
    expect(page.locator("h1")).to_have_text("Signed out")
    page.goto(link)
    expect(page.locator("h1")).to_have_text("Inbox")
    other = enter("")
    other.goto(link)
    expect(other.get_by_role("alert")).to_contain_text("This link was used already")


@in_browser
@pytest.mark.skipif(not AXE.exists(), reason="run `scripts/check-console --install`")
@pytest.mark.parametrize(("scheme", "width"), [("light", 1_280), ("dark", 390)])
def test_the_first_page_is_accessible_and_fits_its_window(office, busy, enter, expect, scheme, width):
    page = enter(color_scheme=scheme, viewport={"width": width, "height": 900}, bypass_csp=True)
    stop(page, "office.til")
    office.admin.post("/kill", json={"target": "office.till", "reason": "it pays too much"})
    expect(page.get_by_label("Kill orders").get_by_role("listitem")).to_have_count(2)
    expect(page.locator(".chart")).to_have_count(2)
    page.evaluate(AXE.read_text(encoding="utf-8"))
    assert [
        (found["id"], found["nodes"][0]["html"]) for found in page.evaluate("axe.run()")["violations"]
    ] == []
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@in_browser
def test_after_everything_is_stopped_nothing_serves(office, enter, expect):
    """This test comes last, since its order ends the service's work."""
    page = enter()
    page.get_by_role("region", name="office").wait_for()
    page.get_by_role("button", name="Stop…").click()
    page.select_option("dialog select", "Everything")
    page.fill("dialog [name=typed]", "platform")
    page.get_by_role("button", name="Stop now").click()
    expect(page.get_by_role("alert")).to_contain_text("Everything is stopped")
    expect(page.get_by_label("Kill orders")).to_contain_text("Kill order on platform")
    expect(page.get_by_role("region", name="office").locator(".state")).to_contain_text(
        re.compile("stopped|paused")
    )
