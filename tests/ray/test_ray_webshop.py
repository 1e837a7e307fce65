"""`examples/webshop` behind its own login: in a browser, across a crash, and with a hundred chats at once."""

from __future__ import annotations

import asyncio
import json
import os
import re
from contextlib import ExitStack

import httpx2
import jwt
import pytest
from ray_kit import until
from test_ray_console import CHROMIUM, needs_chromium, sync_api
from tutorial_model import EXAMPLES
from webshop_kit import CHAT, POOL_SIZE, Shop

from aip.actors.launch import launcher
from aip.client import connect

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENT, CHATS = "webshop.support", 100
WIDTHS = {"wide": {"width": 1_280, "height": 800}, "phone": {"width": 390, "height": 800}}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path_factory.mktemp("shop"))
        shop.start()
        shop.wait_for_agents()
        yield shop


def test_the_glue_has_at_most_40_lines_and_only_the_start_command_names_the_environment():
    folder = EXAMPLES / "webshop"
    glue = [line for line in (folder / "shop/support.py").read_text().splitlines() if line]
    glue += [line for line in (folder / "shop/app.py").read_text().splitlines() if "support" in line]
    assert len(glue) <= 40
    users = {
        path.name for path in folder.glob("shop/*.py") if re.search(r"(import|from) aip\b", path.read_text())
    }
    assert users == {"support.py", "agent.py"}
    assert "AIP_ENVIRONMENT=production" in (folder / "Procfile").read_text()
    assert "AIP_" not in (folder / ".env.example").read_text()


@needs_chromium
def test_a_customer_chats_and_a_manager_reads_and_approves_after_a_crash(shop, tmp_path):
    expect, errors = sync_api.expect, []
    expect.set_options(timeout=120_000)

    def picture(page, name):
        for width, size in WIDTHS.items():
            page.set_viewport_size(size)
            page.screenshot(path=tmp_path / f"{name}-{width}.png", full_page=True)
            assert page.evaluate("document.documentElement.scrollWidth") <= size["width"], name
        page.set_viewport_size(WIDTHS["wide"])

    def say(text):
        customer.get_by_label("Message").fill(text)
        customer.get_by_role("button", name="Send").click()

    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
        customer, manager = browser.new_page(), browser.new_page()
        for name, page in ("customer", customer), ("manager", manager):
            page.set_default_timeout(120_000)
            page.on("pageerror", errors.append)
            page.goto(shop.url)
            page.get_by_label("Name").fill(name)
            page.get_by_label("Password").fill("demo")
            picture(page, "login")
            page.get_by_role("button", name="Sign in").click()
        last_message = customer.locator("#messages li").last
        with shop.model.pausing():
            say("my <b>orders</b>")
            expect(last_message).to_have_text("Result:")  # The model has written only this word so far.
        expect(last_message).to_contain_text("A17: a lamp")
        say("Please refund A17, since it flickers")
        expect(last_message).to_have_text("Our staff will look at this refund.")
        customer.reload()
        expect(customer.locator("#messages")).to_contain_text("my <b>orders</b>")
        expect(customer.get_by_role("button", name="Open the console")).to_be_hidden()
        picture(customer, "waiting")

        shop.kill()
        expect(customer.get_by_role("alert")).to_have_text("The shop cannot be reached.")
        picture(customer, "outage")
        shop.start()
        expect(customer.get_by_role("alert")).to_be_hidden()

        expect(manager.get_by_role("button", name="Open the console")).to_be_visible()
        picture(manager, "staff")
        manager.get_by_role("button", name="Open the console").click()
        expect(manager.get_by_role("navigation", name="Console")).to_contain_text("Grace Hopper")
        expect(manager.get_by_role("main")).to_contain_text("from Ada Lovelace")
        picture(manager, "console")
        manager.get_by_role("link", name="Inbox").click()
        manager.get_by_role("link", name="order_id: A17").click()
        conversation = manager.get_by_role("list", name="Conversation")
        expect(conversation).to_contain_text("since it flickers")
        expect(conversation).to_contain_text("my <b>orders</b>")
        expect(manager.get_by_label("Facts")).to_contain_text("80 USD, of which 0 are refunded")
        picture(manager, "approval")
        manager.get_by_role("button", name="Approve", exact=True).click()

        expect(last_message).to_have_text("Result: refunded 80 USD for A17.")
        expect(customer.locator("#orders")).to_contain_text("80 of 80 USD refunded")
        picture(customer, "refunded")
        manager.get_by_role("link", name="Work", exact=True).click()
        manager.get_by_role("link", name="Transcripts").click()
        expect(manager.get_by_role("main")).to_contain_text("Ada Lovelace")
        picture(manager, "transcripts")

        customer.on("dialog", lambda dialog: dialog.accept())
        with customer.expect_response(lambda response: response.request.method == "DELETE") as deleted:
            customer.get_by_role("button", name="Delete my account").click()
        assert deleted.value.ok
        expect(customer.get_by_role("button", name="Sign in")).to_be_visible()
        browser.close()
    assert errors == []


async def test_a_hundred_chats_at_once_pass_a_pooler_with_20_connections(shop):
    ids = shop.sql(
        "INSERT INTO users SELECT gen_random_uuid(), 'user' || n, 'User ' || n, false, '', '' "
        f"FROM generate_series(1, {CHATS}) AS n RETURNING id"
    )
    shop.sql("INSERT INTO orders SELECT username, id, 'pen', 1, 0 FROM users WHERE salt = '' RETURNING id")
    term = shop.sql("SELECT term FROM aip.lease")
    all_open, may_read = asyncio.Barrier(CHATS + 1), asyncio.Event()

    async def chat(http, id):
        headers = {"Authorization": f"Bearer {jwt.encode({'sub': str(id)}, shop.settings['SECRET_KEY'])}"}
        sent = await http.post(f"{CHAT}/turns", json={"text": "my orders", "agent": AGENT}, headers=headers)
        path = "/conversations/{conversation}/turns/{turn}/events".format(**sent.raise_for_status().json())
        async with http.stream("GET", CHAT + path, headers=headers) as stream:
            stream.raise_for_status()
            await all_open.wait()
            await may_read.wait()
            *_, end = [line async for line in stream.aiter_lines() if '"answer"' in line]
        return json.loads(end.removeprefix("data:"))["answer"]

    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=0)
    async with (
        httpx2.AsyncClient(base_url=shop.url, timeout=120, limits=limits) as http,
        asyncio.TaskGroup() as tasks,
    ):
        with shop.model.pausing():
            chats = [tasks.create_task(chat(http, id)) for (id,) in ids]
            await all_open.wait()
            # No stream keeps its login's transaction, so the shop's own pages still get a connection.
            sessions = "SELECT state, query FROM pg_stat_activity WHERE datname = 'shop' AND backend_type = 'client backend'"
            assert len(found := shop.sql(sessions)) <= POOL_SIZE + 1
            assert [
                query for state, query in found if state == "idle in transaction" and "users" in query
            ] == []
            assert (await http.get("/account", headers=shop.login("manager"))).is_success
        may_read.set()
    assert [chat.result() for chat in chats] == [
        f'Result: ["user{n + 1}: a pen for 1 USD"].' for n in range(CHATS)
    ]
    assert shop.sql("SELECT term FROM aip.lease") == term
    metrics = shop.http.get("/metrics", headers={"Authorization": f"Bearer {shop.settings['METRICS_TOKEN']}"})
    assert "# TYPE aip_" in metrics.text


def console_key(shop, name):
    code = shop.http.post("/console-link", headers=shop.login(name)).json().partition("#code=")[2]
    key = shop.http.post("/aip/v1/console/keys", json={"code": code}).raise_for_status().json()["key"]
    return {"Authorization": f"Bearer {key}"}


def refund_to_the_clerk(shop, meanwhile=lambda: None):
    clerk = shop.login("clerk")
    turn = shop.http.post(f"{CHAT}/turns", json={"text": "refund B4", "agent": AGENT}, headers=clerk).json()
    path = f"{CHAT}/conversations/{turn['conversation']}"

    def last_message():
        return shop.http.get(path, headers=clerk).json()["messages"][-1]

    [waiting] = until(lambda: last_message()["interrupts"])
    assert shop.http.get(path, headers=shop.login("manager")).status_code == 404
    meanwhile()
    shop.wait_for_agents()
    decision = f"/aip/v1/approvals/{turn['turn']}/{waiting['id'].rpartition('/')[2]}"
    deciders = clerk, console_key(shop, "clerk"), console_key(shop, "manager")
    answers = [shop.http.post(decision, json={"approve": True}, headers=headers) for headers in deciders]
    assert [answer.is_success for answer in answers] == [False, False, True], [one.text for one in answers]
    until(lambda: "refunded 12 USD for B4" in last_message()["text"])
    assert shop.http.get("/account", headers=clerk).json()["orders"] == ["B4: mug, 12 of 12 USD refunded"]


def test_only_a_colleague_approves_a_clerks_refund(shop):
    refund_to_the_clerk(shop)


@pytest.mark.nightly
def test_the_shop_moves_to_ray_as_the_guide_says(tmp_path):
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path)
        app, plan = shop.folder / "shop/app.py", shop.folder / "plan.yaml"
        app.write_text(app.read_text().replace("lifespan=support.lifespan", ""))
        plan.write_text(f"{plan.read_text()}env_file: .env\n")
        stack.callback(launcher.stop, shop.home)
        with connect(shop.home, start=True) as platform:
            list(platform.watch(platform.submit(plan, {})))
        shop.start()
        refund_to_the_clerk(shop, lambda: (launcher.stop(shop.home), connect(shop.home, start=True).close()))


@pytest.mark.nightly
def test_the_shops_own_tests_pass_and_its_migrations_match_its_models(shop):
    shop.run("pytest")
    shop.run("alembic", "check")
