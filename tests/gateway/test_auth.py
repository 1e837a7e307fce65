"""`AuthMiddleware`: authentication, roles, rate limits and refusals of all mounts."""

from __future__ import annotations

import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

from aip.client.remote import value_of
from aip.errors import AgentFailed, AIPError, CircuitOpen, Denied, NotFound, PlanInvalid
from aip.gateway.access.auth import NAMED_MAX, AuthMiddleware, Refusal, Refusals, Tokens
from aip.gateway.app import error_response
from aip.gateway.settings import Issuer, Limits, load
from aip.gateway.transport.problem import problem_response, status_of
from aip.gateway.transport.rate_limits import (
    NAMES_MAX,
    CallerLimits,
    TooOften,
    UnauthenticatedLimits,
    client_address,
)
from aip.governance.projects import DEFAULT, KeyRefused, ProjectStore, QuotaExceeded, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

ISSUER, AUDIENCE = "https://id.example.com", "aip"


async def told(request: Request) -> JSONResponse:
    caller = request.state.caller
    return JSONResponse([caller.person, caller.project.name, str(caller.role)])


def client(
    home: Home,
    tokens: Tokens | None = None,
    limits: Limits | None = None,
    refusals: Refusals | None = None,
    address: str = "192.0.2.1",
) -> httpx2.AsyncClient:
    auth = Middleware(
        AuthMiddleware,
        projects=ProjectStore(home),
        tokens=tokens or Tokens(()),
        limits=limits or Limits(),
        refusals=refusals or Refusals(),
    )
    routes = [Mount("/v1", routes=[Route("/about", told)]), Mount("/mcp", routes=[Route("/", told)])]
    app = Starlette(routes=routes, middleware=[auth])
    transport = httpx2.ASGITransport(app=app, client=(address, 1))
    return httpx2.AsyncClient(transport=transport, base_url="http://gateway")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


def key(home: Home, role: Role = Role.OPERATOR, project: str = DEFAULT) -> tuple[str, str]:
    record, shown = mint(project, role, "user:ada", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    return record.id, shown


async def test_every_mount_requires_authentication(home: Home) -> None:
    _, shown = key(home)
    async with client(home) as http:
        for path in ("/v1/about", "/mcp/"):
            assert (await http.get(path)).status_code == 401
            assert (await http.get(path, headers={"Authorization": "Basic YTph"})).status_code == 401
            answer = await http.get(path, headers={"Authorization": f"Bearer {shown}"})
            assert answer.json() == ["user:ada", DEFAULT, "operator"]


async def test_revoked_key_is_refused_from_the_next_request(home: Home) -> None:
    name, shown = key(home)
    async with client(home) as http:
        headers = {"Authorization": f"Bearer {shown}"}
        assert (await http.get("/v1/about", headers=headers)).status_code == 200
        with ProjectStore(home).changed(lambda changes: None) as page:
            del page.keys[name]
        refused = await http.get("/v1/about", headers=headers)
        assert (refused.status_code, refused.json()["code"]) == (401, "refused.key")
        assert refused.headers["www-authenticate"] == "Bearer"


@pytest.fixture
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the clock of the rate limits, so that `Retry-After` does not depend on the speed of the test."""
    now_s = time.monotonic()
    monkeypatch.setattr(
        "aip.gateway.access.auth.time", SimpleNamespace(monotonic=lambda: now_s, time=time.time)
    )


@pytest.mark.usefixtures("stopped_clock")
async def test_rate_limit_applies_per_key_and_sets_retry_after(home: Home) -> None:
    (_, busy), (_, other) = key(home), key(home)
    async with client(home, limits=Limits(requests_per_s=0.1, burst=3)) as http:
        codes = [
            (await http.get("/v1/about", headers={"Authorization": f"Bearer {busy}"})).status_code
            for _ in range(4)
        ]
        assert codes == [200, 200, 200, 429]
        late = await http.get("/v1/about", headers={"Authorization": f"Bearer {busy}"})
        assert int(late.headers["retry-after"]) in (9, 10)
        assert (await http.get("/v1/about", headers={"Authorization": f"Bearer {other}"})).status_code == 200


class NeverAsked(Tokens):
    """Looking at a token is what costs."""

    def __init__(self) -> None:
        super().__init__(())
        self.asked = 0

    async def person(self, text: str) -> str:
        self.asked += 1
        raise KeyRefused("no")


@pytest.mark.usefixtures("stopped_clock")
async def test_unauthenticated_requests_are_limited_by_address(home: Home) -> None:
    tokens = NeverAsked()
    name, shown = key(home)
    async with client(home, tokens, Limits(strangers_per_s=0.1)) as http:

        async def ask(authorization: str) -> httpx2.Response:
            return await http.get("/v1/about", headers={"Authorization": f"Bearer {authorization}"})

        assert [(await ask(f"guess.{n}")).status_code for n in range(5)] == [401, 401, 401, 429, 429]
        assert tokens.asked == 3
        assert int((await ask("guess")).headers["retry-after"]) in (9, 10)
        assert (await ask("aip_nobody_x")).status_code == 429
        assert (await ask(shown)).status_code == 200, "behind the same address, with a key that holds"
        # Whoever knows its id shuts out nobody but those who show it from there.
        assert [(await ask(f"aip_{name}_x")).status_code for _ in range(4)] == [401, 401, 401, 429]


def test_unauthenticated_requests_share_one_limit_over_all_addresses() -> None:
    strangers = UnauthenticatedLimits(Limits(strangers_per_s=1.0, all_strangers_per_s=1.0))
    for number in range(30):
        strangers.check(f"192.0.2.{number}", "", 0.0)
        strangers.failed(f"192.0.2.{number}", "", 0.0)
    with pytest.raises(TooOften):
        strangers.check("192.0.2.99", "", 0.0)
    strangers.check("192.0.2.99", "a key that is in the book", 0.0)
    strangers.check("192.0.2.99", "", 1.0)


def test_a_flood_of_addresses_fills_no_memory() -> None:
    limits = CallerLimits(Limits())
    for number in range(NAMES_MAX + 500):
        limits.count(f"{number}", 0.0)
    assert len(limits._buckets) == NAMES_MAX


def test_ipv6_network_counts_as_one_client_address() -> None:
    def site(host: str) -> str:
        return client_address({"type": "http", "client": (host, 1)})

    assert site("2001:db8::1") == site("2001:db8::ffff:1") != site("2001:db8:0:1::1")
    assert site("::ffff:192.0.2.1") == site("192.0.2.1") == "192.0.2.1"
    assert site("what a proxy says") == client_address({"type": "http", "client": None})


async def test_refusals_are_audited_in_aggregate_by_key_or_address(home: Home) -> None:
    refusals, entries = Refusals(), []
    name, shown = key(home)
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.keys[name] = msgspec.structs.replace(page.keys[name], revoked_at=1.0)
    async with client(home, refusals=refusals) as http:
        for authorization in (f"Bearer {shown}", f"Bearer {shown}", "Bearer aip_guess_1", ""):
            await http.get("/v1/about", headers={"Authorization": authorization})
    refusals.report(lambda *entry: entries.append(entry))
    by_key = {"code": "refused.key", "address": "192.0.2.1", "count": 2}
    assert entries == [
        ("gateway.refused", name, {**by_key, "person": "user:ada"}),
        ("gateway.refused", "192.0.2.1", by_key),
    ]
    assert shown.split("_", 2)[2] not in str(entries)


@pytest.mark.parametrize("error", [None, QuotaExceeded("too much"), Denied("a policy's word")])
async def test_only_role_and_quota_errors_of_a_route_are_audited_as_refusals(
    home: Home, error: AIPError | None
) -> None:
    async def submit(request: Request) -> JSONResponse:
        request.state.caller.may("runs", Role.ADMIN if error is None else Role.VIEWER)
        raise error or AssertionError

    refusals, entries = Refusals(), []
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.create("acme", 0.0)
    name, shown = key(home, project="acme")
    auth = Middleware(
        AuthMiddleware, projects=ProjectStore(home), tokens=Tokens(()), limits=Limits(), refusals=refusals
    )
    app = Starlette(
        routes=[Route("/", submit)], middleware=[auth], exception_handlers={AIPError: error_response}
    )
    app.state.service = SimpleNamespace(refusals=refusals)
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url="http://gateway") as http:
        code = (await http.get("/", headers={"Authorization": f"Bearer {shown}"})).json()["code"]
    refusals.report(lambda *entry: entries.append(entry))
    if isinstance(error, Denied):
        assert entries == []
        return
    ((kind, subject, detail),) = entries
    assert (kind, subject, detail["tenant"]) == ("gateway.refused", name, "acme")
    assert detail["person"] == "user:ada"
    assert detail["code"] == code == ("refused.role" if error is None else "refused.quota")


def test_a_flood_of_refusals_is_a_few_entries() -> None:
    refusals, entries = Refusals(), []
    for number in range(1_000):
        refusals.add(Refusal("refused.key", f"192.0.2.{number}"))
    refusals.report(lambda *entry: entries.append(entry))
    assert len(entries) == NAMED_MAX + 1
    assert sum(detail["count"] for _, _, detail in entries) == 1_000
    refusals.report(lambda *entry: entries.append(entry))
    assert len(entries) == NAMED_MAX + 1


def test_a_flood_of_refusals_hides_no_person() -> None:
    refusals, entries = Refusals(), []
    for number in range(1_000):
        refusals.add(Refusal("refused.key", f"192.0.2.{number}"))
    refusals.add(Refusal("refused.role", "192.0.2.1", "k1", DEFAULT, "user:ada"))
    refusals.report(lambda *entry: entries.append(entry))
    assert entries[-1][2]["persons"] == {"user:ada": 1}


# Tokens ---------------------------------------------------------------------------------------------------------------

KEYS: dict[str, Any] = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "PS256": rsa.generate_private_key(65537, 2048),
    "ES384": ec.generate_private_key(ec.SECP384R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}


def jwk(name: str) -> dict[str, Any]:
    algorithm = jwt.get_algorithm_by_name(name)
    return {**json.loads(algorithm.to_jwk(KEYS[name].public_key())), "kid": name, "alg": name}


@pytest.fixture
def tokens(tmp_path: Path) -> Tokens:
    file = tmp_path / "jwks.json"
    shared = {
        "kty": "oct",
        "k": "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3JldA",
        "kid": "shared",
        "alg": "HS256",
    }
    file.write_text(json.dumps({"keys": [*map(jwk, KEYS), shared]}))
    return Tokens([Issuer(issuer=ISSUER, audience=AUDIENCE, jwks_file=file)])


def token(signed: str = "ES256", kid: str | None = None, **changed: Any) -> str:
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ada", "exp": time.time() + 60, **changed}
    claims = {name: value for name, value in claims.items() if value is not None}
    return jwt.encode(claims, KEYS[signed], algorithm=signed, headers={"kid": kid or signed})


@pytest.mark.parametrize("algorithm", KEYS)
async def test_token_identifies_the_person_and_membership_gives_the_role(
    home: Home, tokens: Tokens, algorithm: str
) -> None:
    with ProjectStore(home).changed(lambda changes: None) as page:
        for name, role in (("acme", Role.VIEWER), ("north", Role.ADMIN)):
            found = page.create(name, 0.0)
            page.put(type(found)(name, members={"user:ada": role}))
    async with client(home, tokens) as http:
        headers = {"Authorization": f"Bearer {token(algorithm)}"}
        assert (await http.get("/v1/about", headers=headers)).status_code == 400  # Which of the two?
        there = await http.get("/v1/about", headers=headers | {"AIP-Project": "north"})
        assert there.json() == ["user:ada", "north", "admin"]
        nowhere = await http.get("/v1/about", headers=headers | {"AIP-Project": "default"})
        assert nowhere.status_code == 403


async def test_invalid_token_is_refused(tokens: Tokens) -> None:
    assert await tokens.person(token()) == "user:ada"
    stranger = ec.generate_private_key(ec.SECP256R1())
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ada", "exp": time.time() + 60}
    shared = "secret-secret-secret-secret-secret"
    for wrong in (
        token(exp=time.time() - 60),
        token(exp=None),
        token(aud="other"),
        token(aud=None),
        token(sub=None),
        token(iss="https://evil.example.com"),
        token(kid="nobody"),
        token(kid="RS256"),
        jwt.encode(claims, stranger, algorithm="ES256", headers={"kid": "ES256"}),
        jwt.encode(claims, shared, algorithm="HS256", headers={"kid": "shared"}),
        jwt.encode(claims, None, algorithm="none", headers={"kid": "ES256"}),
        "no.token.atall",
        "",
    ):
        with pytest.raises(KeyRefused):
            await tokens.person(wrong)


def issuing(folder: Path, *keys: dict[str, Any], **settings: Any) -> Tokens:
    """Tokens of an issuer with these keys; without any, its file is missing."""
    if keys:
        (folder / "jwks.json").write_text(json.dumps({"keys": keys}))
    return Tokens(
        [Issuer(**{"issuer": ISSUER, "audience": AUDIENCE, "jwks_file": folder / "jwks.json", **settings})]
    )


async def test_an_rsa_key_serves_the_algorithm_that_it_names_or_without_one_each(tmp_path: Path) -> None:
    signed = token("PS256")
    assert await issuing(tmp_path, {**jwk("PS256"), "alg": None}).person(signed) == "user:ada"
    with pytest.raises(KeyRefused, match="not for the algorithm"):
        await issuing(tmp_path, {**jwk("PS256"), "alg": "RS256"}).person(signed)


async def test_a_token_may_be_for_any_audience_of_its_issuer(tmp_path: Path) -> None:
    urls = ["https://agents.example.com/mcp", "https://agents.example.com/a2a"]
    tokens = issuing(tmp_path, jwk("ES256"), audience=urls)
    assert [await tokens.person(token(aud=one)) for one in urls] == ["user:ada"] * 2
    with pytest.raises(KeyRefused):
        await tokens.person(token(aud="https://agents.example.com"))


async def test_the_issuer_s_entry_names_the_claim_of_the_person(tmp_path: Path) -> None:
    tokens = issuing(tmp_path, jwk("ES256"), person="email")
    assert await tokens.person(token(email="ada@example.org")) == "user:ada@example.org"
    for wrong in (
        token(),
        token(email=""),
        token(email=7),
        token(email="ada@example.org", email_verified=False),
    ):
        with pytest.raises(KeyRefused, match="email"):
            await tokens.person(wrong)


async def test_a_token_is_not_refused_while_its_issuer_s_keys_cannot_be_read(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = issuing(tmp_path)
    async with client(home, tokens) as http:
        for _ in range(2):
            answer = await http.get("/v1/about", headers={"Authorization": f"Bearer {token()}"})
            assert (answer.status_code, answer.headers["retry-after"]) == (503, "5")
    monkeypatch.setattr("aip.gateway.access.auth.RETRY_S", -1.0)
    for broken in ("", "[]", '{"keys": []}', '{"keys": [1, {"kty": []}, {"kty": "RSA"}]}'):
        (tmp_path / "jwks.json").write_text(broken)
        with pytest.raises(AIPError, match="cannot be read"):
            await tokens.person(token())
    issuing(tmp_path, jwk("ES256"))
    assert await tokens.person(token()) == "user:ada"


async def test_attributes_come_from_the_claims_that_the_issuer_s_entry_names(tokens: Tokens) -> None:
    named = {"team": "department", "groups": "groups", "deep": "address", "none": "missing"}
    (issuer,) = (one.issuer for one in tokens._issuers.values())
    told = Tokens([issuer.model_copy(update={"attributes": named})])
    shown = token(department="red", groups=["a", "b"], address={"city": "Paris"}, other=1)
    assert await told.person(shown) == "user:ada"
    assert told.attributes(shown) == {"team": "red", "groups": ["a", "b"]}


async def test_client_certificate_authenticates_a_member_without_a_key(home: Home) -> None:
    with ProjectStore(home).changed(lambda changes: None) as page:
        acme = page.create("acme", 0.0)
        page.put(type(acme)("acme", members={"user:ada": Role.VIEWER}))
    auth = AuthMiddleware(told, ProjectStore(home), Tokens(()), Limits(), Refusals())
    caller = await auth.authenticate(Headers(), "user:ada")
    assert (caller.person, caller.project.name, caller.role) == ("user:ada", "acme", Role.VIEWER)
    with pytest.raises(Denied):
        await auth.authenticate(Headers(), "user:eve")
    _, shown = key(home)
    by_key = await auth.authenticate(Headers({"Authorization": f"Bearer {shown}"}), "user:eve")
    assert (by_key.person, by_key.project.name) == ("user:ada", DEFAULT)


# Errors ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (NotFound("no run", hint="look"), 404),
        (PlanInvalid("two problems", problems=[{"line": 1}]), 422),
        (Denied("no"), 403),
        (CircuitOpen("later"), 503),
        (AgentFailed("it raised", location="agents.py:3"), 502),
    ],
)
def test_an_error_arrives_as_it_was_raised(error: AIPError, status: int) -> None:
    answer = problem_response(error)
    assert answer.status_code == status_of(error.code) == status
    request = httpx2.Request("GET", "http://gateway/v1/runs")
    with pytest.raises(type(error)) as raised:
        value_of(httpx2.Response(status, content=bytes(answer.body), request=request))
    assert (raised.value.message, raised.value.hint) == (error.message, error.hint)
    assert raised.value.details == error.details


def test_settings_that_are_wrong_name_the_field(home: Home) -> None:
    assert load(home).limits.streams == 100
    file = home.root / "gateway.yaml"
    for text, what in (
        ("limits: {requests_per_s: 0}", "limits.requests_per_s"),
        ("issuers: [{issuer: a, audience: b}]", "jwks_file and jwks_url"),
        ("issuers: [{issuer: a, audience: b, jwks_url: http://x}]", "jwks_url"),
        ("keys: []", "keys"),
    ):
        file.write_text(text)
        with pytest.raises(AIPError, match=what):
            load(home)
