"""Agents of other platforms get a short-lived key for a credential, and nothing for anything else."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import httpx2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from pydantic import ValidationError

from aip.errors import UsageError
from aip.gateway.access import credentials
from aip.gateway.access.credentials import KEY_S, REMEMBERED_S, CredentialExchange
from aip.gateway.app import application
from aip.gateway.settings import CredentialIssuer
from aip.gateway.transport.listen import Endpoint
from aip.gateway.transport.rate_limits import TooOften
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import proven
from aip.identity.credential import Kind, issue, present
from aip.identity.did import ProofRefused, did_of, issuers_of
from aip.identity.status import entry, list_credential
from aip.storage.settings import Home

NOW = 1_800_000_000.0
HERE, PARTNER = "https://agents.example.com", "https://partner.example"
LIST = f"{PARTNER}/v1/credentials/status"
ISSUER, ADA, MALLORY = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2, 3))
NONCE = "0123456789abcdef"


def did(key: Ed25519PrivateKey) -> str:
    return did_of(key.public_key())


class Gateway:
    """The exchange of a gateway, with the partner's status list and the clock in hand."""

    def __init__(self, place: Path, **rules: Any) -> None:
        self.projects = ProjectStore(Home(place))
        self.now = NOW
        self.revoked: set[int] = set()
        self.fetched: list[str] = []
        self.entries: list[Any] = []
        given = {"issuer": did(ISSUER), "url": PARTNER, "project": "default"} | rules
        self._rules = CredentialIssuer(**given)

    def ask(self, presentation: Any) -> Any:
        exchange = CredentialExchange([self._rules], self.projects, HERE, self._fetch, lambda: self.now)
        data = (
            presentation
            if isinstance(presentation, bytes)
            else httpx2.Request("POST", HERE, json=presentation).read()
        )
        return exchange.exchange(data, self.entries.extend)

    def _fetch(self, url: str) -> Any:
        self.fetched.append(url)
        return list_credential(url, self.revoked, ISSUER, self.now, self.now + 60)


@pytest.fixture
def gateway(tmp_path: Path) -> Gateway:
    return Gateway(tmp_path)


def shown(
    claims: Any = None,
    *,
    by: Ed25519PrivateKey = ISSUER,
    holder: Ed25519PrivateKey = ADA,
    audience: str = HERE,
    nonce: str = NONCE,
    status: str = LIST,
    lasts_s: float = 3_600,
    now: float = NOW,
) -> Any:
    made = issue(
        by,
        Kind.AUTHORIZATION,
        did(ADA),
        {"department": "billing", **(claims or {})},
        name="urn:uuid:1",
        now=now,
        until=now + lasts_s,
        status=entry(status, 7),
    )
    return present([made], holder, audience, nonce, now)


def reason(gateway: Gateway, presentation: Any) -> str:
    with pytest.raises(ProofRefused) as refused:
        gateway.ask(presentation)
    assert not gateway.entries
    assert not gateway.projects.page().keys
    return str(refused.value.details["reason"])


def test_credential_is_exchanged_for_an_access_key(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, role="viewer", may=("historian.*",), attributes={"team": "department"})
    answer = gateway.ask(shown())
    key = proven(answer["key"], gateway.projects.page().keys, NOW)
    assert (key.person, str(key.role), key.may) == (f"user:{did(ADA)}", "viewer", ("historian.*",))
    assert key.attributes == {"team": "billing"}
    assert (key.expires_at, answer["expires_at_s"]) == (NOW + KEY_S, NOW + KEY_S)
    assert [(one.kind, one.subject) for one in gateway.entries] == [("credential.issued", f"user:{did(ADA)}")]


def test_each_bad_presentation_gets_its_reason_and_no_key(gateway: Gateway) -> None:
    assert reason(gateway, shown(audience="https://other.example")) == "audience"
    assert reason(gateway, shown(by=MALLORY)) == "issuer"
    assert reason(gateway, shown(holder=MALLORY)) == "holder"
    assert reason(gateway, shown(now=NOW - 3_000)) == "expired"
    assert reason(gateway, shown(now=NOW + 3_000)) == "early"
    assert reason(gateway, b"eyJhbGciOiJub25lIn0.e30.") == "form"
    assert reason(gateway, b'{"type": 1, "type": 2}') == "form"
    assert reason(gateway, b"{}") == "form"
    assert not gateway.fetched  # Strangers cannot make the gateway read anything.
    assert reason(gateway, shown(status="https://10.0.0.1/status")) == "status"
    assert not gateway.fetched
    gateway.revoked = {7}
    assert reason(gateway, shown()) == "revoked"


def test_presentation_is_single_use_and_its_nonce_outlives_it(
    gateway: Gateway,
) -> None:
    """I2."""
    first = shown(lasts_s=120)
    gateway.ask(first)
    gateway.now += 60
    with pytest.raises(ProofRefused) as refused:
        gateway.ask(first)
    assert refused.value.details["reason"] == "replay"
    gateway.now = NOW + REMEMBERED_S - 1  # The key has ended, and is still in the file.
    gateway.ask(shown(nonce="another nonce of 1", now=gateway.now))
    assert len(gateway.projects.page().keys) == 2
    gateway.now += REMEMBERED_S
    gateway.ask(shown(nonce="another nonce of 2", now=gateway.now))
    assert len(gateway.projects.page().keys) == 2
    assert {one.kind for one in gateway.entries} == {
        "credential.issued"
    }  # What ended by itself is no revocation.


def test_keys_for_credentials_leave_room_for_those_of_people(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "GIVEN_MAX", 1)
    gateway.ask(shown())
    with pytest.raises(TooOften):
        gateway.ask(shown(nonce="another nonce of 1"))
    gateway.now += KEY_S + 1
    gateway.ask(shown(nonce="another nonce of 2", now=gateway.now))


def test_an_authorization_can_only_narrow_what_the_gateway_allows(tmp_path: Path) -> None:
    def allowed(place: str, may: tuple[str, ...], said: Any) -> tuple[str, ...]:
        gateway = Gateway(tmp_path / place, may=may)
        gateway.ask(shown({"may": said}))
        (key,) = gateway.projects.page().keys.values()
        return key.may

    assert allowed("a", (), ["historian.ask"]) == ("historian.ask",)
    assert allowed("b", ("historian.*",), ["historian.ask", "clerk.pay"]) == ("historian.ask",)
    with pytest.raises(ProofRefused):
        allowed("c", ("historian.ask",), ["historian.*"])
    for wrong in ([], [1], "everything", {"a": 1}):
        with pytest.raises((UsageError, ProofRefused)):
            allowed("d", (), wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        {"issuer": "did:web:partner.example"},
        {"issuer": "https://partner.example"},
        {"url": "http://partner.example"},
        {"url": "https://partner.example/path"},
        {"url": "http://127.0.0.1.example"},
        {"role": "admin"},
    ],
)
def test_unsafe_rules_are_refused(tmp_path: Path, wrong: dict[str, str]) -> None:
    with pytest.raises(ValidationError):
        Gateway(tmp_path, **wrong)


async def test_the_gateway_refuses_over_http_without_asking_for_a_key(tmp_path: Path) -> None:
    home = Home(tmp_path)
    home.make()
    (home.root / "gateway.yaml").write_text(f"url: {HERE}\n")
    app = application(home, [Endpoint("127.0.0.1", 1)])
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url=HERE) as http:
        refused = await http.post("/v1/keys", json=shown(now=time.time()))
        assert (refused.status_code, refused.json()["code"]) == (401, "refused.proof")
        assert refused.json()["details"]["reason"] == "issuer"
        listed = (await http.get("/v1/credentials/status")).json()
        assert listed["id"] == f"{HERE}/v1/credentials/status"
        found = issuers_of((await http.get("/.well-known/did.json")).json())
        assert set(found) == {"did:web:agents.example.com", listed["issuer"]}
