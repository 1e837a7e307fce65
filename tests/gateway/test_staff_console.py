"""`aip.routes(console=True)`: an application's staff enter the console by a link, and do only what their link allows."""

import json
import re
import time
import uuid
from pathlib import Path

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


def facts(row):
    if row["user_id"] != "7":
        raise KeyError("a secret of the shop")
    return {"Order": row["arguments"]["id"], "USD": 80}


@pytest.fixture(scope="module")
def platform():
    with running() as platform:
        yield platform


@pytest.fixture(scope="module")
def browser(platform):
    with TestClient(site(platform, console=True, names=names, facts=facts), "http://shop.example") as browser:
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
        {"console": True, "app": "shop", "facts": {}},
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


def test_each_route_that_the_scripts_name_is_served_to_staff():
    """A script's path is a text that begins with `/`, or with its variable `path`. Staff have no page of logins."""
    segments, named = r"((?:/(?:[\w-]+|\$\{[^}]*\}))+)", set()
    for file in (Path(aip.gateway.__file__).parent / "static").glob("*.js"):
        if re.search(r"\d|^logins", file.name):
            continue
        source = re.sub(r"(?m)^\s*(//|/?\*).*|anonymous\('.*?'", "", file.read_text(encoding="utf-8"))
        own = re.search(rf"const path(?:Of)? = (?:id => )?`{segments}", source)
        start = own[1] if own else "/runs/${run}"
        for prefix, path in re.findall(rf"(?:(`\$\{{path[^}}]*\}}|change\([`'])|[`']){segments}", source):
            named.add(start + path if prefix else path)
    assert named >= {"/status", "/runs/${encodeURIComponent(run)}/items/table"}
    served = [f"/{path}" for paths in staff.ALLOWED.values() for path in paths.split()]
    patterns = {path: re.sub(r"\$\{[^}]*\}", "[^/]+", path) for path in named - {"/logins"}}
    assert [path for path in patterns if not any(re.fullmatch(patterns[path], one) for one in served)] == []


class Doubler(aip.Agent):
    @aip.capability
    def double(self, number: int) -> int:
        return 2 * number


def test_a_role_reads_the_items_of_a_run_only_as_it_reads_them_on_the_runs_page(platform, enter):
    task = {"for_each": "${{ [21] }}", "agent": "doubler", "capability": "double"}
    run = platform.submit(
        {
            "apiVersion": "aip/v3",
            "metadata": {"name": "doubles"},
            "agents": {"doubler": Doubler},
            "tasks": {"twice": {**task, "with": {"number": "${{ item }}"}}},
        },
        {},
    )
    while not platform.run(run)["finished_at_s"]:
        time.sleep(0.02)
    for role, status in {"approver": 403, "viewer": 200, "operator": 200, "admin": 200}.items():
        ask = enter(role)
        paths = "", "/tasks/twice/output", "/items", "/items/table"
        _, output, items, table = answers = [ask(f"runs/{run}{path}") for path in paths]
        assert [answer.status_code for answer in answers] == [status] * 4
        if status == 200:
            assert [row["result"] for row in items.json()["items"]] == [output.json()] == [42]
            assert "42" in table.text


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


def test_an_approver_who_reads_conversations_has_their_transcripts_and_cannot_cancel(platform, enter):
    waiting_refund(platform, "reading")
    reader, plain = enter("approver", reads_conversations=True), enter("approver")
    first, *_ = reader("transcripts", person="user:app/shop/reading").json()["transcripts"]
    paths = "transcripts", f"transcripts/{first['id']}", f"transcripts/{first['id']}/tree"
    assert [(reader(path).status_code, plain(path).status_code) for path in paths] == [(200, 403)] * 3
    assert len(audited(platform, "conversation.read", reader.person)) == 2
    run = platform.runs()[0]["run"]
    assert {reader(f"runs/{run}/{verb}", {}).status_code for verb in ("cancel", "pause")} == {403}
    assert {reader(path).status_code for path in ("runs", "messages")} == {403}


def test_signing_out_ends_a_persons_keys_and_unused_links(browser, platform, enter):
    keys, colleague = [enter(role, "leaving") for role in ("approver", "operator")], enter("approver")
    unused = platform.console_link("leaving", app="shop", role="approver")
    platform.console_sign_out("leaving", app="bank")
    assert keys[0]("inbox").status_code == 200
    for _ in range(2):
        platform.console_sign_out("leaving", app="shop")
    assert [member("inbox").status_code for member in (*keys, colleague)] == [401, 401, 200]
    assert exchanged(browser, unused).status_code == 401
    assert enter("approver", "leaving")("inbox").status_code == 200


def test_a_decision_is_shown_to_those_who_were_asked_too(platform, enter):
    row, first = waiting_refund(platform, "decided"), enter("approver")
    first(f"approvals/{row['id']}", {"approve": False, "comment": "too late"}).raise_for_status()

    def history(member, **query):
        rows = member("inbox/history", person=row["requested_by"], details=True, **query).json()
        return [(past["by"], past["decision"], past["arguments"], past["comment"]) for past in rows]

    for colleague in (enter("approver"), enter("operator")):
        assert history(colleague, all=True) == [(first.person, "denied", row["arguments"], "too late")]
        assert history(colleague) == []
    for stranger in (enter("viewer"), enter("approver", app="bank"), enter("operator", app="bank")):
        assert (history(stranger, all=True), stranger("inbox/decision", id=row["id"]).status_code) == (
            [],
            404,
        )
    customer = platform.as_user("decided", app="shop")
    turn = customer.chat.send("cancel A1", agent=AGENT)["turn"]
    while not (own := customer.approvals(id=turn)):
        time.sleep(0.02)
    customer.decide_approval(own[0]["id"], False)
    assert enter("operator")("inbox/decision", id=own[0]["id"]).status_code == 404
    past = enter("admin")("inbox/decision", id=own[0]["id"]).json()
    assert (past["record"], past["arguments"]) == ("private", None)


def test_staff_find_users_by_name_or_id_among_those_whose_work_they_see(platform, enter):
    def found(member, search):
        return [row["person"] for row in member("console/people", {"search": search}).json()["people"]]

    for user, app in ((7, "shop"), (7, "bank"), (77, "shop")):
        waiting_refund(platform, user, app)
    platform.as_user("only-talks", app="shop").chat.send("hello", agent=AGENT)
    reader = enter("approver", reads_conversations=True)
    for search in ("Ada Lovelace", "lovelace ADA", "Adá", "7", " 7 "):
        assert found(reader, search) == [ADA]
    assert found(reader, "Eve") == found(reader, " ") == found(enter(app="bank"), "Ada") == []
    assert found(reader, "only-t") == ["user:app/shop/only-talks"]
    assert (found(enter("approver"), "only-t"), found(enter("approver"), "Ada")) == ([], [ADA])


def test_the_application_gives_its_facts_to_those_who_decide(platform, enter, caplog):
    row, broken = waiting_refund(platform), waiting_refund(platform, 8)
    assert enter("approver")("console/facts", id=row["id"]).json() == [
        ["Order", row["arguments"]["id"]],
        ["USD", "80"],
    ]
    assert enter("viewer")("console/facts", id=row["id"]).status_code == 404
    assert enter(app="bank")("console/facts", id=row["id"]).json() == []
    failed = enter("approver")("console/facts", id=broken["id"])
    assert (failed.status_code, "secret" in failed.text) == (400, False)
    assert "`facts` of `aip.routes` has failed" in caplog.text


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
