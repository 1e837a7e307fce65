"""`aip.routes(user=…)`: an application's own login authenticates at the gateway."""

import asyncio
import json
import threading
import uuid
from typing import Annotated
from wsgiref.util import setup_testing_defaults

import httpx2
import jsonschema
import pytest
import sqlalchemy
from a2wsgi import ASGIMiddleware
from click.testing import CliRunner
from fastapi import Depends, FastAPI, Request, Response
from fastapi.openapi.models import OpenAPI
from fastapi.responses import RedirectResponse
from fastapi.testclient import TestClient
from signed_in_shop import AGENT, current_user_id, events_in, gates, login, running, say, site
from sqlalchemy.orm import Session as Database

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import UsageError

CONVERSATIONS = "/aip/v1/chat/conversations"
COOKIE = {"Cookie": "session=login-ada"}


@pytest.fixture(scope="module")
def platform():
    with running() as platform:
        yield platform


@pytest.fixture(scope="module")
def browser(platform):
    web = site(platform, origins=["https://www.shop.example"])
    with TestClient(web, "http://shop.example") as browser:
        yield browser


def test_a_signed_in_user_chats_and_is_the_person_of_as_user(browser, platform):
    ada = login("7")
    turn = say(browser, ada, "order A1")
    assert turn["answer"].endswith("Done: A1 has left")
    path = f"{CONVERSATIONS}/{turn['conversation']}"
    rated = browser.post(f"{path}/turns/{turn['turn']}/rating", json={"rating": "good"}, headers=ada)
    assert rated.status_code == 204
    assert (
        platform.as_user(7, app="shop").chat.conversation(turn["conversation"])["turns"][0]["rating"]
        == "good"
    )

    link = browser.post("/aip/v1/chat/files?name=a.txt", content=b"a note", headers=ada).json()["link"]
    assert platform.as_user(7, app="shop").chat.download(link).data == b"a note"

    stalled = browser.post("/aip/v1/chat/turns", json={"text": "stall", "agent": AGENT}, headers=ada).json()
    path = f"{CONVERSATIONS}/{stalled['conversation']}"
    assert browser.post(f"{path}/stop", json={}, headers=ada).is_success
    events = browser.get(f"{path}/turns/{stalled['turn']}/events", headers=ada)
    assert events_in(events)[-1]["state"] == "cancelled"


def test_a_user_reaches_only_the_listed_agents_and_sees_no_details_of_errors(browser):
    assert [row["agent"] for row in browser.get("/aip/v1/chat/agents", headers=login()).json()] == [AGENT]
    body = {"text": "Hi", "agent": "shop.internal"}
    assert browser.post("/aip/v1/chat/turns", json=body, headers=login()).status_code == 404
    failed = say(browser, login(), "fail")
    assert failed["error"]
    assert "secret" not in json.dumps(failed)


@pytest.mark.parametrize("headers", [{"AIP-User": "7"}, {"AIP-User": "7", "AIP-Role": "approver"}])
def test_a_user_cannot_name_another(browser, headers):
    assert browser.get(CONVERSATIONS, headers=login() | headers).status_code == 403


def test_keys_and_webhooks_bypass_the_login(browser, platform):
    words = ["project", "key", "default", "-o", "json"]
    key = json.loads(CliRunner().invoke(command_line, words, obj=Session(home=platform.home)).stdout)["key"]
    assert len(browser.get("/aip/v1/chat/agents", headers={"Authorization": f"Bearer {key}"}).json()) == 2
    wrong = browser.get(CONVERSATIONS, headers={"Authorization": "Bearer aip_wrong", **COOKIE})
    assert wrong.json()["code"] == "refused.key"
    assert "code" in browser.post("/aip/hooks/shop/none", json={}).json()


def test_the_applications_refusal_is_passed_on(browser):
    refused = browser.get(CONVERSATIONS)
    assert (refused.status_code, refused.json()) == (401, {"detail": "Not signed in"})
    assert refused.headers["www-authenticate"] == "Bearer"


def test_the_dependency_gets_the_parameters_of_the_mounts_path(platform):
    seen = []

    def user(tenant: str, request: Request):
        seen.append((tenant, request.scope["route"].path))
        return f"{tenant}-ada"

    web = FastAPI()
    web.mount("/t/{tenant}/aip", aip.routes(platform.home, app="shop", user=user, agents=[AGENT]))
    with TestClient(web) as browser:
        answer = browser.get(f"/t/acme{CONVERSATIONS}?tenant=other")
    assert (answer.status_code, seen) == (200, [("acme", "/t/{tenant}/aip")])


def test_the_dependency_runs_as_in_a_route_of_the_application(platform):
    class Expired(Exception):
        pass

    async def user(request: Request, response: Response, name: Annotated[str, Depends(current_user_id)]):
        if name == "old":
            raise Expired
        await request.body()  # This must not take the body away from the route.
        response.set_cookie("session", "renewed")
        return request.app.state.users.get(name)

    web, id = site(platform, user), uuid.uuid4()
    web.state.users = {"ada": id, "whole": {"password": "a hash"}}
    web.add_exception_handler(Expired, lambda *_: RedirectResponse("/login"))
    with TestClient(web, follow_redirects=False) as browser:
        assert browser.get(CONVERSATIONS, headers=login("old")).headers["location"] == "/login"
        assert browser.get(CONVERSATIONS, headers=login("unknown")).json()["code"] == "refused.key"
        with pytest.raises(UsageError, match="has returned a dict that is not a user's id") as raised:
            browser.get(CONVERSATIONS, headers=login("whole"))
        assert "hash" not in str(raised.value)
        web.dependency_overrides[current_user_id] = lambda: "ada"
        assert say(browser, {}, "Hi")["answer"] == "Answer 1 to Hi"
        listed = browser.get(CONVERSATIONS)
        assert listed.json() == platform.as_user(id, app="shop").chat.conversations()
        assert (listed.cookies["session"], listed.headers["cache-control"]) == ("renewed", "no-store")


async def test_many_streams_hold_no_connection_of_the_login(platform, tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", pool_size=2, max_overflow=0)

    def database():
        with Database(engine) as session:
            yield session

    def row(session: Annotated[Database, Depends(database)]):
        return session.execute(sqlalchemy.text("SELECT 99")).one()

    def user(found: Annotated[tuple, Depends(row)]):
        return found[0]

    web, count, open_streams = site(platform, user), 60, asyncio.Semaphore(0)

    async def counting(scope, receive, send):
        async def noting(message):
            if message["type"] == "http.response.start":
                open_streams.release()
            await send(message)

        await web(scope, receive, noting)

    gates["held"] = gate = threading.Event()
    turn = platform.as_user(99, app="shop").chat.send("order held", agent=AGENT)
    path = f"{CONVERSATIONS}/{turn['conversation']}/turns/{turn['turn']}/events"
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(counting), base_url="http://shop") as client:
        streams = asyncio.gather(*(client.get(path) for _ in range(count)))
        for _ in range(count):
            await open_streams.acquire()
        assert engine.pool.checkedout() == 0
        gate.set()
        assert {events_in(stream)[-1]["state"] for stream in await streams} == {"done"}
    engine.dispose()


@pytest.mark.parametrize(
    ("headers", "is_accepted"),
    [
        (COOKIE, True),
        (COOKIE | {"Sec-Fetch-Site": "same-origin", "Origin": "https://behind.a.proxy"}, True),
        (COOKIE | {"Origin": "http://shop.example"}, True),
        (COOKIE | {"Sec-Fetch-Site": "same-site", "Origin": "https://www.shop.example"}, True),
        (login() | {"Sec-Fetch-Site": "cross-site", "Origin": "http://localhost:5173"}, True),
        (COOKIE | {"Sec-Fetch-Site": "cross-site", "Origin": "https://other.example"}, False),
        (COOKIE | {"Sec-Fetch-Site": "same-site", "Origin": "https://blog.shop.example"}, False),
        (COOKIE | {"Sec-Fetch-Site": "cross-site", "Origin": "https://shop.example"}, False),
        (COOKIE | {"Sec-Fetch-Site": "cross-site"}, False),
        (COOKIE | {"Origin": "http://shop.example:8080"}, False),
        (COOKIE | {"Origin": "http://localhost"}, False),
        (COOKIE | {"Origin": "null"}, False),
        (COOKIE | login() | {"Origin": "https://other.example"}, False),
        ({"Authorization": "Basic YTpi", "Origin": "https://other.example"}, False),
    ],
)
@pytest.mark.parametrize("path", ["/aip/v1/chat/turns", "/aip/openai/v1/chat/completions"])
def test_a_page_of_another_origin_cannot_use_the_cookie(browser, path, headers, is_accepted):
    answer = browser.post(path, content="{}", headers=headers | {"Content-Type": "text/plain"})
    assert (answer.status_code, "refused.host" in answer.text) == (
        (400, False) if is_accepted else (403, True)
    )


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"app": None}, "needs the arguments"),
        ({"agents": None}, "needs the arguments"),
        ({"app": "my shop"}, "not the name of an application"),
        ({"agents": AGENT}, "not a list of agents"),
        ({"agents": ["shop.*"]}, "not a list of agents"),
        ({"user": Depends(current_user_id)}, "without `Depends`"),
        ({"user": Annotated[str, Depends(current_user_id)]}, "without `Depends`"),
        ({"user": None}, "`user` is missing"),
        ({"user": None, "agents": None}, "`user` is missing"),
        ({"origins": ["https://*.shop.example"]}, "exact origins"),
        ({"origins": ["shop.example"]}, "not a URL"),
    ],
)
def test_wrong_arguments_are_refused_at_once(changes, told):
    with pytest.raises(UsageError) as raised:
        aip.routes(**{"app": "shop", "user": current_user_id, "agents": [AGENT]} | changes)
    assert told in f"{raised.value.message} {raised.value.hint}"


def test_the_document_needs_no_platform_and_has_a_type_for_each_answer(tmp_path):
    (web := FastAPI()).mount("/aip", aip.routes(tmp_path, app="shop", user=current_user_id, agents=[AGENT]))
    document = TestClient(web).get("/aip/openapi.json").json()
    OpenAPI.model_validate(document)
    assert document["servers"] == [{"url": "/aip"}]
    assert {path.split("/")[2] for path in document["paths"]} == {"chat", "approvals", "inbox"}
    for entry in (entry for methods in document["paths"].values() for entry in methods.values()):
        for kind, content in next(iter(entry["responses"].values())).get("content", {}).items():
            assert content["schema"] or kind == "application/octet-stream", entry["summary"]


def test_the_answers_fit_their_types(browser):
    document, ada = browser.get("/aip/openapi.json").json(), login()
    turn = say(browser, ada, "cancel A1")
    id = turn["interrupts"][0]["id"]
    names = turn | dict(zip(("work", "approval"), id.split("/"), strict=True))
    one = "/v1/chat/conversations/{conversation}"
    for method, path, body in (
        *(
            ("get", path, None)
            for path in ("/v1/chat/agents", "/v1/chat/conversations", one, "/v1/approvals")
        ),
        ("get", "/v1/inbox/context", None),
        ("get", one + "/turns/{turn}/events", None),
        ("post", "/v1/approvals/{work}/{approval}", {"approve": True}),
        ("post", one + "/resume", {"answers": [{"id": id, "approve": True}]}),
        ("get", one + "/turns/{turn}/events", None),
        ("post", "/v1/chat/turns", {"text": "Hi", "agent": AGENT}),
        ("post", "/v1/chat/files", "bytes"),
        ("patch", one, {"title": "Mine"}),
        ("post", one + "/stop", {}),
    ):
        url = f"/aip{path.format(**names)}"
        answer = browser.request(method, url, json=body, params={"id": id, "name": "a.txt"}, headers=ada)
        assert answer.is_success, answer.text
        ((kind, content),) = document["paths"][path][method]["responses"][str(answer.status_code)][
            "content"
        ].items()
        for value in events_in(answer) if kind == "text/event-stream" else [answer.json()]:
            assert value
            jsonschema.validate(value, content["schema"] | {"components": document["components"]})


async def test_a_stream_under_wsgi_ends_after_a_hang_up(platform, monkeypatch):
    routes, has_ended = (
        aip.routes(platform.home, app="shop", user=lambda: 8, agents=[AGENT]),
        threading.Event(),
    )

    async def noting(scope, receive, send):
        try:
            await routes(scope, receive, send)
        finally:
            has_ended.set()

    turn = platform.as_user(8, app="shop").chat.send("stall", agent=AGENT)
    environ = {
        "QUERY_STRING": "",
        "PATH_INFO": "/v1/chat/conversations/{conversation}/turns/{turn}/events".format(**turn),
    }
    setup_testing_defaults(environ)
    monkeypatch.setattr("aip.gateway.application_routes.WSGI_SEND_S", 1.0)
    stream = ASGIMiddleware(noting, loop=asyncio.get_running_loop())(environ, lambda *_: None)
    assert b"Once" in await asyncio.to_thread(next, stream)
    stream.close()
    assert await asyncio.to_thread(has_ended.wait, 30)
