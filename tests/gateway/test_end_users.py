"""The role `user`: an end user chats with the agents that are offered, and does nothing else."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import httpx2
import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from fastapi import FastAPI
from starlette.routing import Mount

from aip.actors.runs.people import roles_of
from aip.client.api.caller import Caller
from aip.gateway.access import end_users
from aip.gateway.app import application
from aip.governance.projects import DEFAULT, AccessKey, Project, ProjectStore, Role
from aip.governance.projects.project import check_use, mint
from aip.governance.projects.sign_in import OF_END_USER_MAX
from aip.runtime.guard.waiting import Reader, WaitQuery, page, row_of
from aip.storage.settings import Home

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
SIGNER = ed25519.Ed25519PrivateKey.generate()
SETTINGS = """
limits: {requests_per_s: 100000, burst: 100000}
issuers:
  - {issuer: staff, audience: aip, jwks_file: KEYS}
  - {issuer: customers, audience: aip, jwks_file: KEYS, role: user}
"""


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.make()
    public = jwt.algorithms.OKPAlgorithm.to_jwk(SIGNER.public_key(), as_dict=True)
    (tmp_path / "keys.json").write_text(json.dumps({"keys": [public]}))
    (tmp_path / "gateway.yaml").write_text(SETTINGS.replace("KEYS", str(tmp_path / "keys.json")))
    return home


@pytest.fixture
def app(home: Home) -> FastAPI:
    made = application(home)
    made.state.service.platform = SimpleNamespace(record=SimpleNamespace(platform_id="p"), home=home)
    made.state.service.record = lambda changes: None
    return made


def key(home: Home, role: Role = Role.USER) -> dict[str, str]:
    record, shown = mint(DEFAULT, role, "user:bob", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


@pytest.fixture
async def http(app: FastAPI) -> AsyncIterator[httpx2.AsyncClient]:
    transport = httpx2.ASGITransport(app=app, raise_app_exceptions=False)
    async with httpx2.AsyncClient(transport=transport, base_url="http://127.0.0.1:8700") as made:
        yield made


def paths(routes: Any, prefix: str = "") -> Iterator[str]:
    for route in routes:
        if isinstance(route, Mount):
            yield from paths(route.routes, prefix + route.path)
        else:
            yield prefix + route.path


@pytest.mark.parametrize(
    ("role", "allowed"), [(Role.USER, end_users.ALLOWED), (Role.APPROVER, end_users.ALLOWED_TO_APPROVERS)]
)
async def test_every_route_and_mount_refuses_a_confined_role_unless_it_is_listed(
    app: FastAPI, home: Home, http: httpx2.AsyncClient, role: Role, allowed: Any
) -> None:
    headers, refused = key(home, role), set()
    assert (await http.get("/v1/about", headers=headers)).json()["role"] == str(role)
    assert (await http.post("/v1/console/codes", headers=headers)).status_code == 201
    for template in {*paths(app.routes), "/v1/a-later-route", "/a-later-mount"}:
        path = re.sub(r"\{[^}]*\}", "x", template)
        for method in METHODS:
            if any((method, path) == (verb, re.sub(r"\{[^}]*\}", "x", listed)) for verb, listed in allowed):
                continue
            answer = await http.request(method, path, headers=headers)
            if answer.status_code == 403:
                assert f"the role {role} may only" in answer.text, (method, path)
                refused.add(template)
            else:  # Only a path that needs no key answers, and it does so to anybody.
                assert "authentication required" not in (await http.request(method, path)).text, (
                    method,
                    path,
                )
    assert {"/v1/runs", "/v1/messages", "/v1/transcripts", "/mcp", "/a2a", "/acp", "/anp"} <= refused
    assert {"/v1/a-later-route", "/a-later-mount"} <= refused
    assert any(one.person == "user:bob" for one in app.state.service.refusals._counts)


@pytest.mark.parametrize("path", ["/v1/about/../runs", "/v1/about%0A", "/v1/approvals/a/b/c", "//v1/about"])
def test_only_the_listed_spelling_of_a_path_is_open(path: str) -> None:
    assert end_users.is_allowed("GET", "/v1/about/")
    assert not end_users.is_allowed("GET", path.replace("%0A", "\n"))


async def test_an_end_user_erases_no_conversations_of_others(home: Home, http: httpx2.AsyncClient) -> None:
    assert (await http.delete("/v1/conversations/user:ada", headers=key(home))).status_code == 403


async def test_an_end_user_sees_and_decides_approvals_of_their_own_conversations_only(
    app: FastAPI, home: Home, http: httpx2.AsyncClient
) -> None:
    def waits(reader: Reader, query: WaitQuery) -> Any:
        """The broker lists the waits of the reader's conversations (`tests/messaging/test_wait_index.py`)."""
        assert (reader.person, reader.role) == ("user:bob", "user")
        assert reader.sees == "conversations" or query.id == "m-2/d"
        return page(query, [row_of("m-2/d", "approval", {"question": "?", "message": "m-2", "mine": True})])

    decided, platform = [], app.state.service.platform
    platform._waits, platform.shard = waits, SimpleNamespace(cautions=AsyncMock(return_value=[None]))
    platform.broker = SimpleNamespace(decide=lambda id, _, approve, by, role: (id, by, role))
    platform.get = lambda request: (
        asyncio.run(request) if asyncio.iscoroutine(request) else decided.append(request)
    )
    headers = key(home)
    assert [row["id"] for row in (await http.get("/v1/approvals?all=true", headers=headers)).json()] == [
        "m-2/d"
    ]
    for id, status in (("m-1/d", 404), ("r-01mad50knaeq2819wb/gate", 404), ("m-2/d", 200)):
        answer = await http.post(f"/v1/approvals/{id}", json={"approve": True}, headers=headers)
        assert answer.status_code == status
    assert decided == [("m-2", "user:bob", "user")]


def test_an_end_user_has_no_role_of_an_approver_even_under_the_name_of_the_owner(home: Home) -> None:
    for person in ("user:bob", "user:owner"):
        assert roles_of(ProjectStore(home), "", "user:owner", {}, person, "user", ["role:editor"]) == {"user"}
        assert roles_of(ProjectStore(home), "", "user:owner", {}, person, "approver") == {"approver"}


def test_an_agent_is_offered_by_a_grant() -> None:
    project = Project("acme", uses=(check_use("chat:desk.support"),))
    user, operator = Caller("user:bob", project, Role.USER), Caller("user:ada", project, Role.OPERATOR)
    assert end_users.is_offered(user, "desk.support@acme.0123456789ab/any")
    for other in ("desk.billing@acme.0123456789ab", "desk.support2", "support"):
        assert not end_users.is_offered(user, other)
        assert end_users.is_offered(operator, other)


async def test_an_end_user_gets_the_code_of_a_turns_error_and_nothing_of_the_operators(
    app: FastAPI, home: Home, http: httpx2.AsyncClient
) -> None:
    said = "http://10.0.0.7/v1 refused the key"
    error = {
        "code": "model.rejected",
        "message": said,
        "retryable": False,
        "hint": said,
        "details": {"at": said},
    }

    async def conversation(*_: Any) -> dict[str, Any]:
        return {"turns": [{"error": error}]}

    async def events(*_: Any) -> AsyncIterator[dict[str, Any]]:
        yield {"type": "end", "cursor": "1", "error": error}

    app.state.service.chat_client = lambda caller: SimpleNamespace(conversation=conversation, events=events)
    for path in ("/v1/chat/conversations/c-1", "/v1/chat/conversations/c-1/turns/m-1/events"):
        for role in (Role.USER, Role.OPERATOR):
            text = (await http.get(path, headers=key(home, role))).text
            assert "model.rejected" in text
            assert (said in text) is (role is Role.OPERATOR)


def test_stored_roles_keep_their_numbers_and_their_rights() -> None:
    assert [str(Role(number)) for number in (1, 2, 3)] == ["viewer", "operator", "admin"]
    assert Role.ADMIN.included == ("admin", "operator", "viewer")
    assert [role for role in Role if role.covers(Role.USER)] == [Role.USER, Role.OPERATOR, Role.ADMIN]
    assert not Role.USER.covers(Role.VIEWER)
    record, _ = mint(DEFAULT, Role.USER, "user:bob", 0.0)
    assert msgspec.json.decode(msgspec.json.encode(record), type=AccessKey).role is Role.USER


async def test_an_issuer_can_make_end_users_of_all_its_people_who_are_no_members(
    home: Home, http: httpx2.AsyncClient
) -> None:
    async def role(issuer: str, person: str, **headers: str) -> str | int:
        claims = {"iss": issuer, "aud": "aip", "sub": person, "exp": time.time() + 600}
        headers["Authorization"] = f"Bearer {jwt.encode(claims, SIGNER, 'EdDSA')}"
        answer = await http.get("/v1/about", headers=headers)
        return answer.json()["role"] if answer.is_success else answer.status_code

    with ProjectStore(home).changed(lambda changes: None) as page:
        page.create("acme", 0.0)
        page.put(Project(DEFAULT, members={"user:ada": Role.OPERATOR, "user:cy": Role.USER}))
    assert await role("customers", "bob") == "user"
    assert await role("staff", "ada") == "operator"
    assert await role("customers", "ada") == "user"
    assert await role("customers", "bob", **{"AIP-Project": "acme"}) == 403
    assert await role("staff", "bob") == 403
    assert await role("staff", "cy") == "user"


async def test_an_end_user_signs_in_a_limited_number_of_browsers(
    home: Home, http: httpx2.AsyncClient
) -> None:
    headers = key(home)
    for _ in range(OF_END_USER_MAX + 3):
        code = (await http.post("/v1/console/codes", headers=headers)).json()["code"]
    assert len(ProjectStore(home).page().keys) == OF_END_USER_MAX + 1
    shown = (await http.post("/v1/console/keys", json={"code": code})).json()["key"]
    assert (await http.get("/v1/about", headers={"Authorization": f"Bearer {shown}"})).json()[
        "role"
    ] == "user"
