"""No mounted route lets a signed-in user reach another's conversations, files, memories or approvals.

The routes come from the gateway's own tables. A route that users can reach fails here until `requests_for` can fill it.
"""

import itertools
import json
import re
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from fastapi.testclient import TestClient
from signed_in_shop import AGENT, events_in, login, paid, running, say, site

from aip.gateway.access import end_users, staff
from aip.gateway.app import V1_ROUTES
from aip.gateway.application_routes import PATHS, USER_PATHS
from aip.gateway.mounts.protocols import MOUNTS

SECRET = "the word is marzipan"
OPERATIONS = {(route.method, f"/v1{route.path}"): route for route in V1_ROUTES}
ROUTES = sorted({*OPERATIONS, *((m, path.replace(":path", "")) for m, path in end_users.ALLOWED)})
OPEN = [route for route in ROUTES if f"{route[1]}/".startswith(USER_PATHS) and end_users.is_allowed(*route)]


@pytest.fixture(scope="module")
def browser():
    with running(memory={"per_person": True}) as platform:
        web, addresses = site(platform, console=True), itertools.count(1)

        async def from_anywhere(scope, receive, send):
            """Give each request its own address, so that no refusal is only that of a rate limit."""
            await web({**scope, "client": (str(ip_address(next(addresses))), 1)}, receive, send)

        with TestClient(from_anywhere) as browser:
            yield browser


@pytest.fixture(scope="module")
def ada(browser):
    """Give Ada a conversation with a file, a memory, a decided approval and one that waits."""
    headers = login("ada") | {"Idempotency-Key": "same"}
    link = browser.post("/aip/v1/chat/files?name=a.txt", content=SECRET, headers=headers).json()["link"]
    first, headers = say(browser, headers, f"{SECRET} {link}"), login("ada")
    conversation = first["conversation"]
    decided, waiting = (
        say(browser, headers, f"cancel marzipan-{link}{ending}", conversation=conversation) for ending in "ab"
    )
    ids = [turn["interrupts"][0]["id"] for turn in (decided, waiting)]
    assert browser.post(f"/aip/v1/approvals/{ids[0]}", json={"approve": True}, headers=headers).is_success
    path = f"/aip/v1/chat/conversations/{conversation}"
    events_in(browser.get(f"{path}/turns/{decided['turn']}/events", headers=headers))

    def state():
        paths = path, "/aip/v1/chat/conversations", "/aip/v1/chat/memory", f"/aip/v1/chat/files/{sha256}"
        return [browser.get(path, headers=headers).text for path in paths], list(paid)

    sha256 = re.search("[0-9a-f]{64}", link)[0]
    memory = [item["id"] for item in browser.get("/aip/v1/chat/memory", headers=headers).json()]
    shown = browser.get(f"/aip/ai-sdk/{AGENT}/{conversation}/messages", headers=headers).json()
    assert all("marzipan" in text for text in state()[0])
    return SimpleNamespace(**locals())


def requests_for(method, path, ada):
    """Yield requests to a route that name Ada's things in each place where the route takes a name."""
    conversation, turn, waits = ada.conversation, ada.waiting["turn"], ada.ids[1]
    work, approval = waits.split("/")
    names = {"conversation": conversation, "chat": conversation, "turn": turn, "sha256": ada.sha256}
    url = "/aip" + path.format(**names, work=work, approval=approval, agent=AGENT, rest=AGENT)
    texts, answer = ["What is the word?", f"Read {ada.link}"], json.loads(json.dumps(ada.shown[-1]))
    answer["parts"][-1] |= {"state": "approval-responded"}
    answer["parts"][-1]["approval"]["approved"] = True
    # Only the answer's id is sent, since an answer that quoted Ada's words could not be told from a leak.
    answer["parts"][-1]["input"] = {}
    users = [{"id": "u", "role": "user", "content": t, "parts": [{"type": "text", "text": t}]} for t in texts]
    earlier = {
        "id": f"{conversation}/{turn}/1",
        "role": "assistant",
        "content": f"(aip:{conversation}/{turn}/0)",
    }
    resume = [{"interruptId": f"{conversation}/{waits}", "status": "resolved", "payload": {"approved": True}}]
    bodies = {
        "turns": [
            {"text": text, **named}
            for text in texts
            for named in (
                {"conversation": conversation},
                {"agent": AGENT},
                {"agent": AGENT, "conversation": conversation},
            )
        ],
        "files": ["other bytes"],
        "forget": [{"ids": ada.memory}],
        "rating": [{"rating": "bad"}],
        "resume": [{"answers": [{"id": waits, "approve": True}]}],
        "stop": [{}, {"turn": turn}],
        "{conversation}": [{"title": "Taken"}],
        "{approval}": [{"approve": True}],
        "completions": [
            {"model": AGENT, "messages": [user, earlier, user], **named}
            for user in users
            for named in ({}, {"user": "ada"}, {"safety_identifier": "ada"})
        ],
        "{rest}": [
            {"threadId": conversation, "runId": "r", "messages": messages, "resume": entries}
            for messages in ([users[0], earlier], *([user] for user in users))
            for entries in (None, resume)
        ],
        "{agent}": [
            {"id": conversation, "messages": messages, **how}
            for messages in ([answer], *([answer, user] for user in users))
            for how in ({}, {"messageId": turn}, {"trigger": "regenerate-message"})
        ],
    }
    queries = [{}, *({"id": id, "all": "true", "person": "user:app/shop/ada"} for id in ada.ids)]
    queries += [{"before": conversation, "name": "a.txt", "text": "true", "file": "true", "id": waits}]
    if method in ("GET", "DELETE"):
        yield from ({"url": url, "params": query} for query in queries)
    else:
        yield from ({"url": url, "json": body} for body in bodies[path.rpartition("/")[2]])


def test_every_protocol_that_is_mounted_is_among_the_routes():
    mounted = [mount for mount in MOUNTS if f"{mount.path}/" in PATHS]
    assert all(any(mount.covers(path) for _, path in OPEN) for mount in mounted)
    assert len(mounted) == sum(not path.startswith(("/v1/", "/hooks/")) for path in PATHS)


@pytest.mark.parametrize(("method", "path"), OPEN)
def test_a_route_neither_shows_nor_changes_what_is_anothers(browser, ada, method, path):
    before, is_named = ada.state(), "{conversation}" in path or "{sha256}" in path or "{approval}" in path
    for request in requests_for(method, path, ada):
        bob = login()
        answer = browser.request(method, **request, headers=bob | {"Idempotency-Key": "same"})
        assert answer.status_code < 500, answer.text
        assert not (is_named and answer.is_success), request
        seen = [answer.text]
        if answer.status_code == 202:
            events = "/aip/v1/chat/conversations/{conversation}/turns/{turn}/events".format(**answer.json())
            seen.append(browser.get(events, headers=bob).text)
        assert "marzipan" not in "".join(seen), request
    assert ada.state() == before


@pytest.mark.parametrize("path", [p for m, p in OPEN if m == "GET" and re.search("{(con|sha|chat)", p)])
def test_the_same_requests_reach_their_owners_things(browser, ada, path):
    """Show that the requests above are refused for their sender, and not for a mistake in them."""
    answers = [browser.get(**request, headers=ada.headers) for request in requests_for("GET", path, ada)]
    assert any("marzipan" in answer.text for answer in answers)


def test_all_other_routes_are_closed_to_a_signed_in_user(browser, ada):
    others = [route for route in ROUTES if route not in OPEN and route != ("POST", "/v1/console/keys")]
    others += itertools.product(("GET", "POST"), (mount.path for mount in MOUNTS))
    assert any(staff.is_allowed(*route) for route in others)
    for method, path in others:
        answer = browser.request(method, "/aip" + re.sub("{.*?}", "x", path), headers=login("bob"))
        assert answer.status_code in (401, 403, 404), (method, path)
        assert answer.status_code != 404 or answer.json()["detail"].startswith("unknown path"), (method, path)
