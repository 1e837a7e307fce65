"""Single sign-on, against an issuer in this process. `tests/ray/test_ray_logins.py` has a real one."""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl

import httpx2
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from httpx2 import AsyncClient, Response
from pydantic import ValidationError

from aip.gateway.access.claims import claim_in
from aip.gateway.app import application
from aip.gateway.settings import Issuer
from aip.governance.projects import KeyRefused, Project, ProjectStore, Role
from aip.governance.projects.project import proven
from aip.secret import keep_in_file
from aip.storage.settings import Home

ISSUER, GATEWAY = "https://id.example", "https://agents.example"
SIGNER = ed25519.Ed25519PrivateKey.generate()
GROUPS = {"staff": "viewer", "it": "admin", "sales": "acme/operator", "managers": "approver"}
CLIENT = {"client_id": "aip", "client_secret": "secret:SIGN_ON", "groups": GROUPS, "session_s": 600}


class Company:
    """An issuer, and two replicas of a gateway: one begins each sign-on, and the other finishes it."""

    def __init__(self, home: Home) -> None:
        self.home, self.signer = home, SIGNER
        self.claims: dict[str, Any] = {}
        self.info_status = 200
        self.info: dict[str, Any] = {"sub": "7", "email": "ada@example.org", "groups": ["staff"]}
        self.metadata = {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"}
        self.metadata |= {
            f"{one}_endpoint": f"{ISSUER}/{one}" for one in ("authorization", "token", "userinfo")
        }
        self.codes: dict[str, Any] = {}
        self.first, self.second = self._replica(), self._replica()

    def _replica(self) -> AsyncClient:
        app = application(self.home, mounts=())
        app.state.service.platform = SimpleNamespace(record=SimpleNamespace(platform_id="p"))
        app.state.service.record = lambda changes: None
        return AsyncClient(transport=httpx2.ASGITransport(app=app), base_url=f"{GATEWAY}/v1")

    def answer(self, request: httpx2.Request) -> Response:
        if request.url.path != "/token":
            keys = {"keys": [jwt.algorithms.OKPAlgorithm.to_jwk(SIGNER.public_key(), as_dict=True)]}
            pages = {
                "/keys": keys,
                "/userinfo": self.info,
                "/.well-known/openid-configuration": self.metadata,
            }
            is_info = request.url.path == "/userinfo"
            return Response(self.info_status if is_info else 200, json=pages[request.url.path])
        form = dict(parse_qsl(request.content.decode()))
        asked = self.codes.pop(form["code"], {})
        digest = base64.urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest())
        if asked.get("code_challenge") != digest.decode().rstrip("="):
            return Response(400, json={"error": "invalid_grant"})
        assert base64.b64decode(request.headers["authorization"].split()[1]) == b"aip:a%3Ab%2B"
        assert form["redirect_uri"] == asked["redirect_uri"] == f"{GATEWAY}/console/callback"
        claims = {"iss": ISSUER, "aud": "aip", "sub": "7", "exp": time.time() + 60, "nonce": asked["nonce"]}
        self.token = jwt.encode(claims | self.claims, self.signer, "EdDSA")
        return Response(200, json={"id_token": self.token, "access_token": "opaque", "token_type": "Bearer"})

    async def visit(self) -> dict[str, str]:
        begun = (await self.first.post("/console/sign-on", json={"issuer": ISSUER})).json()
        self.codes[code := secrets.token_hex()] = httpx2.URL(begun.pop("url")).params
        return {"issuer": ISSUER, "code": code, **begun}

    async def sign_on(self, **changed: str) -> Any:
        return (await self.second.post("/console/sign-on/keys", json=await self.visit() | changed)).json()

    async def ask(self, key: str, path: str = "/about", method: str = "GET") -> Any:
        return (await self.first.request(method, path, headers={"Authorization": f"Bearer {key}"})).json()


@pytest.fixture
def company(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Company:
    keep_in_file("SIGN_ON", "a:b+", home := Home(tmp_path))
    issuers = [{"issuer": ISSUER, "person": "email", "console": CLIENT}]
    (tmp_path / "gateway.yaml").write_text(json.dumps({"url": GATEWAY, "issuers": issuers}))
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.put(Project("acme", members={"user:bob@example.org": Role.ADMIN}))
    made = Company(home)
    monkeypatch.setattr(
        httpx2, "AsyncClient", partial(AsyncClient, transport=httpx2.MockTransport(made.answer))
    )
    return made


@pytest.mark.parametrize(
    ("claims", "wanted", "given"),
    [
        ({}, "", "default/viewer"),
        ({"groups": ["staff", {}, "it", "sales"]}, "", "default/admin"),
        ({"groups": ["it", "sales"]}, "acme", "acme/operator"),
        ({"groups": "staff"}, "acme", "default/viewer"),
        ({"groups": [], "email": "Bob@Example.org"}, "", "acme/admin"),
        ({"groups": ["staff", "managers"]}, "", "default/approver"),
    ],
)
async def test_groups_and_membership_give_the_role(
    company: Company, claims: Any, wanted: str, given: str
) -> None:
    company.claims = claims
    about = await company.ask((await company.sign_on(project=wanted))["key"])
    assert "{project}/{role}".format(**about) == given
    assert (await company.ask(company.token))["code"] == "refused.key"  # An ID token opens no API.


@pytest.mark.parametrize(
    ("claims", "said"),
    [
        ({"groups": "visitors"}, "in no group that has a role here"),
        ({}, "sent no claim `groups`"),
        ({"_claim_names": {"groups": "src1"}}, "Entra"),
        ({"hasgroups": True}, "Entra"),
        ({"email_verified": False}, "not verified its email"),
        ({"xms_edov": False}, "not verified its email"),
        ({"nonce": "other"}, "another sign-on"),
        ({"azp": "other"}, "another sign-on"),
        ({"aud": "other"}, "invalid"),
        ({"iss": "https://other.example"}, "invalid"),
        ({"exp": 1}, "expired"),
        ({"sub": "8"}, "does not confirm this person"),
    ],
)
async def test_a_refusal_says_why_and_makes_no_key(company: Company, claims: Any, said: str) -> None:
    del company.info["groups"]
    company.claims = claims
    assert said in (await company.sign_on())["detail"]
    assert not ProjectStore(company.home).page().keys


@pytest.mark.parametrize(
    ("status", "email", "is_let_in"), [(401, "a@b.org", True), (401, None, False), (503, "a@b.org", False)]
)
async def test_an_endpoint_that_refuses_the_access_token_adds_no_claims(
    company: Company, status: int, email: str | None, is_let_in: bool
) -> None:
    company.info_status, company.claims = status, {"email": email, "groups": "staff"}
    assert ("key" in await company.sign_on()) is is_let_in


async def test_a_second_account_does_not_sign_on_as_the_first(company: Company) -> None:
    company.claims = {"email": "bob@example.org", "xms_edov": True, "groups": []}
    assert "key" in await company.sign_on()
    company.claims |= {"sub": "8"}
    assert "aip gateway unbind user:bob@example.org" in (await company.sign_on())["hint"]
    company.claims |= {"sub": "7", "email": "robert@example.org"}
    assert (await company.ask((await company.sign_on())["key"]))["person"] == "user:bob@example.org"


@pytest.mark.parametrize(("email", "is_let_in"), [("ada@example.org", True), ("bob@example.org", False)])
async def test_userinfo_proves_only_the_address_that_it_names(
    company: Company, email: str, is_let_in: bool
) -> None:
    issuers = [{"issuer": ISSUER, "person": "email", "trust_emails": False, "console": CLIENT}]
    (company.home.root / "gateway.yaml").write_text(json.dumps({"url": GATEWAY, "issuers": issuers}))
    company.second = company._replica()
    company.info["email_verified"], company.claims = "true", {"email": email}
    assert ("key" in await company.sign_on()) is is_let_in


def test_a_claim_is_found_by_its_name_or_its_path() -> None:
    claims = {"https://a.example/roles": ["x"], "resource_access": {"my.app": {"roles": ["y"]}, "my": {}}}
    assert claim_in(claims, "https://a.example/roles") == ["x"]
    assert claim_in(claims, "resource_access.my.app.roles") == ["y"]
    assert claim_in(claims, "resource_access.other.roles") is None


async def test_a_code_counts_once_in_its_own_tab_and_from_its_issuer(company: Company) -> None:
    other = await company.visit()
    assert "this tab" in (await company.sign_on(code=other["code"], state=other["state"]))["detail"]
    assert "invalid_grant" in (await company.sign_on(code=other["code"]))["detail"]
    assert "is not from" in (await company.sign_on(iss="https://other.example"))["detail"]
    assert "key" in await company.sign_on(**(own := await company.visit()))
    assert "key" not in await company.sign_on(**own)
    company.signer = ed25519.Ed25519PrivateKey.generate()
    assert "Signature" in (await company.sign_on())["detail"]


async def test_expiry_and_sign_out_also_end_the_keys_that_a_key_has_made(company: Company) -> None:
    keys = [(await company.sign_on())["key"]]
    for _ in range(2):
        code = await company.ask(keys[-1], "/console/codes", "POST")
        keys.append((await company.second.post("/console/keys", json=code)).json()["key"])
    for key in keys:
        with pytest.raises(KeyRefused, match="expired"):
            proven(key, ProjectStore(company.home).page().keys, time.time() + 601)
    assert await company.ask(keys[0], "/console/session", "DELETE") == {}
    assert [(await company.ask(key))["status"] for key in keys] == [401] * 3


@pytest.mark.parametrize("name", ["issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"])
async def test_wrong_metadata_is_named(company: Company, name: str) -> None:
    company.metadata[name] = "http://id.example/"
    answer = await company.first.post("/console/sign-on", json={"issuer": ISSUER})
    assert (answer.status_code, name in answer.json()["detail"]) == (503, True)


async def test_a_code_goes_to_no_other_site(company: Company) -> None:
    headers = {"Host": "other.example", "Origin": "https://other.example"}
    answer = await company.first.post("/console/sign-on", json={"issuer": ISSUER}, headers=headers)
    assert "cannot return to https://other.example" in answer.json()["detail"]


@pytest.mark.parametrize(
    "changed",
    [
        {"issuer": "http://localhost.example"},
        {"console": CLIENT | {"client_secret": "plain"}},
        {"console": CLIENT | {"groups": {"it": "root"}}},
        {"console": None, "jwks_url": ISSUER},
    ],
)
def test_wrong_settings_are_refused(changed: Any) -> None:
    with pytest.raises(ValidationError):
        Issuer(**{"issuer": ISSUER, "console": CLIENT} | changed)
