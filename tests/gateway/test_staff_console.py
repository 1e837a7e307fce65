"""`aip.routes(console=True)`: an application's staff enter the console by a link, and do only what their link allows."""

import json
import re
import time
import uuid

import pytest
from click.testing import CliRunner
from fastapi.testclient import TestClient
from signed_in_shop import AGENT, login, paid, running, site

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import PlatformUnavailable, UsageError
from aip.gateway.access import staff
from aip.gateway.app import V1_ROUTES
from aip.gateway.console import FILES
from aip.gateway.on_demand import OnDemand
from aip.governance.projects import ProjectStore
from aip.governance.projects.sign_in import OF_END_USER_MAX, STAFF_KEY_S

ADA = "user:app/shop/7"


def names(ids):
    if "broken" in ids:
        raise KeyError("a secret of the shop")
    return {7: "Ada Lovelace", 8: None, "unasked": "Eve"}


@pytest.fixture(scope="module")
def platform():
    with running() as platform:
        yield platform


@pytest.fixture(scope="module")
def browser(platform):
    with TestClient(site(platform, console=True, names=names), "http://shop.example") as browser:
        yield browser


@pytest.fixture(scope="module", autouse=True)
def _many_sign_ins():
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(aip.gateway.console.PUBLIC, aip.gateway.console.KEY_PATH, 1_000.0)
        yield


def exchanged(browser, link):
    return browser.post("/aip/v1/console/keys", json={"code": link.partition("#code=")[2]})


@pytest.fixture
def enter(browser, platform):
    """Return a function that signs a member of staff in, and returns a function for that person's requests."""

    def enter(role="operator", id=None, app="shop", **options):
        link = platform.console_link(id or uuid.uuid4(), app=app, role=role, **options)
        headers = {"Authorization": f"Bearer {exchanged(browser, link).json()['key']}"}

        def ask(path, body=None, **query):
            method = "GET" if body is None else "POST"
            return browser.request(method, f"/aip/v1/{path}", json=body, params=query, headers=headers)

        ask.headers, ask.person = headers, ask("about").json()["person"]
        return ask

    return enter


def waiting_refund(platform, user=7, app="shop"):
    """Let a customer greet and ask for a refund, and return the row of its approval."""
    chat = platform.as_user(user, app=app).chat
    first = chat.send("My lamp is dented", agent=AGENT)
    list(chat.events(first["conversation"], first["turn"]))
    turn = chat.send(f"refund {uuid.uuid4().hex}", conversation=first["conversation"], agent=AGENT)["turn"]
    while not (rows := platform.approvals(all=True, id=turn)):
        time.sleep(0.02)
    return rows[0]


def audited(platform, kind, by):
    words = ["audit", "query", "--kind", kind, "-o", "json"]
    done = CliRunner().invoke(command_line, words, obj=Session(home=platform.home))
    return [entry for entry in json.loads(done.stdout) if entry["detail"]["by"] == by]


def test_the_page_loads_its_files_under_the_prefix_without_a_login(browser, platform):
    page = browser.get(platform.console_link(1, app="shop", role="operator"))
    linked = {page.url.join(link).path for link in re.findall(r'(?:href|src)="(.*?)"', page.text)}
    assert linked == {f"/aip{path}" for path in FILES if path != "/console"}
    assert {browser.get(path).status_code for path in linked} == {200}


def test_without_the_option_there_is_no_console(platform):
    with TestClient(site(platform)) as browser:
        link = platform.console_link(1, app="shop", role="operator")
        assert (browser.get(link).status_code, exchanged(browser, link).status_code) == (404, 404)


async def test_a_link_works_once_and_its_key_for_an_hour(browser, platform):
    async with aip.AsyncPlatform(platform.home) as client:
        link = await client.console_link(2, app="shop", role="viewer", mount="https://shop.example/aip/")
    assert link.startswith("https://shop.example/aip/console#code=")
    key = exchanged(browser, link).json()["key"]
    about = browser.get("/aip/v1/about", headers=(headers := {"Authorization": f"Bearer {key}"})).json()
    assert (about["person"], about["role"]) == ("user:app/shop/2", "viewer")
    stored = ProjectStore(platform.home).page().keys[key.split("_")[1]]
    assert stored.state(time.time() + STAFF_KEY_S) == "expired"
    assert exchanged(browser, link).status_code == 401
    assert browser.get("/aip/v1/about", headers=headers).status_code == 401


def test_links_do_not_use_up_the_platforms_keys(platform):
    for _ in range(OF_END_USER_MAX + 2):
        platform.console_link("busy", app="shop", role="operator")
    people = [key.person for key in ProjectStore(platform.home).page().keys.values()]
    assert people.count("user:app/shop/busy") == OF_END_USER_MAX


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": None},
        {"app": "a/b"},
        {"role": "user"},
        {"reads_conversations": "false"},
        *({"mount": mount} for mount in ("aip", "//other.example", "/\\other.example", "/aip?x", None)),
    ],
)
def test_a_link_with_a_wrong_argument_is_refused(platform, wrong):
    with pytest.raises(UsageError):
        platform.console_link(**{"id": 1, "app": "shop", "role": "operator"} | wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        {"console": "no"},
        {"app": "shop", "names": names},
        {"console": True, "names": names},
        {"console": True, "app": ""},
    ],
)
def test_routes_with_a_wrong_argument_are_refused(platform, wrong):
    with pytest.raises(UsageError):
        aip.routes(platform.home, **wrong)


def test_an_admin_of_the_console_reaches_no_other_route_at_the_mount_or_at_a_gateway(
    browser, platform, enter
):
    routes = {
        (method, route.path[1:].replace(":path", ""))
        for route in V1_ROUTES
        for method in route.methods - {"HEAD"}
    }
    listed = {(method, path) for method, paths in staff.ALLOWED.items() for path in paths.split()}
    assert not [
        route for route in listed if not any(known.path_regex.match(f"/{route[1]}") for known in V1_ROUTES)
    ]
    public = {route.path[1:] for route in V1_ROUTES if not route.needs_key}
    closed = {
        (method, path)
        for method, path in routes
        if not staff.is_allowed(method, f"/v1/{path}") and path not in public
    }
    assert closed >= {("POST", "runs"), ("POST", "rehearsals"), ("GET", "secrets"), ("POST", "console/codes")}
    headers = enter("admin", reads_conversations=True).headers
    with TestClient(OnDemand(platform.home), "http://127.0.0.1") as gateway:
        for method, path in closed:
            assert browser.request(method, f"/aip/v1/{path}", headers=headers).status_code == 404, path
            assert gateway.request(method, f"/v1/{path}", headers=headers).json()["code"] == "refused.role", (
                path
            )
        assert gateway.post("/mcp", headers=headers).status_code == 403


def test_a_customers_login_opens_nothing_of_the_console(browser):
    for path in ("about", "runs", "transcripts", "inbox/conversation?id=m-1/a"):
        assert browser.get(f"/aip/v1/{path}", headers=login()).status_code in (401, 403)
    assert browser.post("/aip/v1/console/names", json={"people": [ADA]}, headers=login()).status_code == 401


@pytest.mark.parametrize("role", ["approver", "operator", "admin"])
def test_staff_decide_what_waits_for_an_approver(platform, enter, role):
    row, member = waiting_refund(platform), enter(role)
    assert enter("viewer")(f"approvals/{row['id']}", {"approve": True}).status_code == 403
    assert row["id"] in [listed["id"] for listed in member("approvals").json()]
    assert member(f"approvals/{row['id']}", {"approve": True}).json()["decision"] == "approved"
    while platform.message(row["message"])["state"] != "done":
        time.sleep(0.02)
    assert paid.count(row["arguments"]["id"]) == 1


def test_only_an_admin_issues_a_kill_order(enter):
    order = {"target": "shop.internal/a", "reason": "a test"}
    assert (enter()("kill", order).status_code, enter("admin")("kill", order).is_success) == (403, True)


def test_an_approver_reaches_the_buttons_of_stranded_work(enter):
    assert (
        enter("approver")("stranded/c-0123456789abcdef", {"action": "dismiss"}).json()["code"]
        == "user.not_found"
    )


def test_the_application_names_its_own_users_to_its_own_staff(enter, caplog):
    people = {"people": [ADA, "user:app/shop/8", "user:app/bank/7", "user:7"]}
    assert enter("approver")("console/names", people).json() == {ADA: "Ada Lovelace"}
    assert enter(app="bank")("console/names", people).json() == {}
    assert enter()("console/names", {"people": ["user:app/shop/broken"]}).json() == {}
    assert "`names` of `aip.routes` has failed" in caplog.text


async def test_the_function_for_names_may_be_asynchronous():
    async def later(ids):
        return {uuid.UUID(id): "Ada" for id in ids}

    person = f"user:app/shop/{uuid.uuid4()}"
    assert await staff.MountedConsole("shop", later).display_names(ADA, [person]) == {person: "Ada"}


def test_an_approval_shows_its_conversation_only_with_the_permission_and_each_reading_is_audited(
    platform, enter
):
    row, of_bank = waiting_refund(platform), waiting_refund(platform, app="bank")
    assert enter("admin")("inbox/conversation", id=row["id"]).status_code == 403
    reader = enter("approver", reads_conversations=True)
    assert reader("inbox/conversation", id=of_bank["id"]).status_code == 404
    for _ in range(2):
        said = reader("inbox/conversation", id=row["id"]).json()["messages"]
        assert [message["text"] for message in said[:2]] == [
            "My lamp is dented",
            "Answer 1 to My lamp is dented",
        ]
    entries = audited(platform, "conversation.read", reader.person)
    assert [(entry["subject"], entry["detail"]["message"]) for entry in entries] == [
        (ADA, row["message"])
    ] * 2
    reader(f"approvals/{row['id']}", {"approve": False}).raise_for_status()
    assert reader("inbox/conversation", id=row["id"]).status_code == 404


def test_transcripts_of_conversations_open_only_with_the_permission_and_are_audited(platform, enter):
    waiting_refund(platform, "grace")
    waiting_refund(platform, "grace", app="bank")
    (own, *_), (foreign, *_) = (
        platform.transcripts(person=f"user:app/{app}/grace", search="dented")["transcripts"]
        for app in ("shop", "bank")
    )
    admin, reader = enter("admin"), enter("viewer", reads_conversations=True)
    assert admin(f"transcripts/{own['id']}").status_code == 404
    assert admin("transcripts", search="dented").json()["transcripts"] == []

    listed = reader("transcripts").json()["transcripts"]
    assert {row["id"] for row in listed} & {own["id"], foreign["id"]} == {own["id"]}
    assert "dented" not in json.dumps(listed)
    assert reader(f"transcripts/{foreign['id']}").status_code == 404
    assert audited(platform, "conversation.read", reader.person) == []

    for path in (f"transcripts/{own['id']}", f"transcripts/{own['id']}/tree"):
        assert "dented" in reader(path).text
    entries = audited(platform, "conversation.read", reader.person)
    assert [(entry["subject"], entry["detail"]["transcript"]) for entry in entries] == [
        (own["person"], own["id"])
    ] * 2
    found = reader("transcripts", search="dented").json()["transcripts"]
    (search,) = audited(platform, "conversation.searched", reader.person)
    assert search["detail"]["found"] == len(found) > 0
    assert "dented" not in json.dumps(search)


def test_nothing_is_read_if_the_reading_cannot_be_audited(platform, enter, monkeypatch):
    def refuse(self, changes, by):
        raise PlatformUnavailable("the audit log is away")

    row, reader = waiting_refund(platform), enter(reads_conversations=True)
    id = platform.transcripts(person=ADA)["transcripts"][0]["id"]
    monkeypatch.setattr("aip.gateway.service.Service.record", refuse)
    answers = (
        reader("inbox/conversation", id=row["id"]),
        reader(f"transcripts/{id}"),
        reader("transcripts", search="lamp"),
    )
    assert [answer.status_code for answer in answers] == [503] * 3
