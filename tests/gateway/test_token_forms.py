"""Tokens in the forms that six issuers document: which addresses count, and that an account keeps its person (semantics B13)."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from click.testing import CliRunner
from test_people import SIGNER, Gateway, grant

from aip.cli.doctor_facts import _issuer_questions
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.gateway.access.claims import attributes_in
from aip.gateway.settings import Issuer
from aip.governance.audit import log_path
from aip.governance.projects import Role, bindings
from aip.governance.projects.names import names_file
from aip.storage.settings import Home

ADA, BOB, URL = "ada@example.org", "bob@example.org", "https://id.example"
ADMIN, UNVERIFIED, SILENT, TAKEN = f"user:{ADA} admin", "has not verified", "does not say", "another account"
ENTRA = {"ver": "2.0", "tid": "t-1", "oid": "o-1", "sub": "pairwise-1", "azp": "app", "email": ADA}
GOOGLE = {"sub": "1076", "azp": "aip", "email": ADA, "hd": "example.org"}
OKTA_ID = {"ver": 1, "sub": "00u1", "idp": "00o1", "email": ADA, "preferred_username": ADA}
OKTA_ACCESS = {"ver": 1, "sub": ADA, "uid": "00u1", "cid": "0oa1", "scp": ["openid"], "email": ADA}
OWN = "https://example.org/email"
AUTH0 = {"sub": "auth0|1", "aud": ["aip", f"{URL}/userinfo"], "azp": "app", OWN: ADA}
KEYCLOAK = {"typ": "Bearer", "sub": "f-1", "aud": ["aip", "account"], "azp": "app", "email": ADA}
COGNITO = {"sub": "c-1", "aud": None, "token_use": "access", "client_id": "aip", "username": "ada"}
COGNITO_ID = {"sub": "c-1", "token_use": "id", "cognito:username": "ada", "email": ADA}
STRICT = {"trust_emails": False}


@pytest.fixture
def home(tmp_path: Path) -> Home:
    (home := Home(tmp_path)).make()
    return home


def gateway_of(home: Home, **settings: Any) -> Gateway:
    grant(home, {f"user:{ADA}": Role.ADMIN, f"user:{BOB}": Role.VIEWER, "user:ada": Role.OPERATOR})
    return Gateway(home, {"issuer": URL, "person": "email", **settings})


async def who(gateway: Gateway, claims: dict[str, Any], **more: Any) -> str:
    whole = {"iss": URL, "aud": "aip", "exp": time.time() + 600, **claims, **more}
    sent = {name: value for name, value in whole.items() if value is not None}
    return await gateway.who(jwt.encode(sent, SIGNER, "EdDSA"))


@pytest.mark.parametrize(
    ("settings", "claims", "said"),
    [
        (STRICT, ENTRA | {"xms_edov": True}, ADMIN),
        ({}, ENTRA | {"xms_edov": False}, UNVERIFIED),
        ({"trust_emails": True}, ENTRA | {"xms_edov": "0"}, UNVERIFIED),
        ({}, ENTRA | {"xms_edov": False, "email_verified": True}, UNVERIFIED),
        ({}, ENTRA, ADMIN),
        ({"trust_emails": True}, ENTRA, ADMIN),
        (STRICT, ENTRA, SILENT),
        ({"person": "upn"}, ENTRA | {"upn": ADA, "email": BOB, "xms_edov": False}, ADMIN),
        ({"person": "upn", **STRICT}, ENTRA | {"upn": ADA, "email": BOB, "xms_edov": True}, SILENT),
        (STRICT, GOOGLE | {"email_verified": "true"}, ADMIN),
        ({}, GOOGLE | {"email_verified": False}, UNVERIFIED),
        ({"issuer": "https://accounts.google.com"}, GOOGLE | {"iss": "accounts.google.com"}, ADMIN),
        ({}, GOOGLE | {"iss": "id.example"}, "not trusted"),
        ({"person": "sub"}, OKTA_ACCESS, ADMIN),
        ({"person": "sub", **STRICT}, OKTA_ACCESS, SILENT),
        ({"person": OWN, **STRICT}, AUTH0 | {f"{OWN}_verified": True}, ADMIN),
        ({"person": OWN}, AUTH0 | {f"{OWN}_verified": False}, UNVERIFIED),
        ({"person": OWN}, AUTH0 | {"email_verified": False}, UNVERIFIED),
        ({"person": OWN}, AUTH0 | {"aud": "other", "client_id": "aip"}, "audience"),
        (STRICT, KEYCLOAK | {"email_verified": True}, ADMIN),
        ({}, KEYCLOAK | {"aud": "account", "azp": "aip"}, "audience"),
        ({"person": "upn"}, KEYCLOAK | {"upn": ADA.upper(), "email_verified": False}, UNVERIFIED),
        (
            {"person": "upn", **STRICT},
            KEYCLOAK | {"upn": "ada", "email_verified": False},
            "user:ada operator",
        ),
        ({"person": "username"}, COGNITO, "user:ada operator"),
        ({"person": "username"}, COGNITO | {"client_id": "other"}, "audience"),
        ({"person": "username"}, COGNITO | {"aud": "https://other.example"}, "audience"),
        ({"person": "username"}, COGNITO | {"token_use": None}, "audience"),
        ({}, COGNITO_ID | {"email_verified": "false"}, UNVERIFIED),
        ({"subject": "oid"}, GOOGLE, "no claim `oid`"),
    ],
)
async def test_each_form_of_token_gives_the_stated_person(
    home: Home, settings: dict[str, Any], claims: dict[str, Any], said: str
) -> None:
    assert said in await who(gateway_of(home, **settings), claims)


def test_unverified_email_is_not_an_attribute() -> None:
    named = {"mail": "email", "team": "team", "proven": "email_verified"}
    issuer = Issuer(issuer=URL, audience="aip", jwks_url=URL, attributes=named)
    claims = {"email": ADA, "team": "red"}
    assert attributes_in(claims, issuer) == {"mail": ADA, "team": "red"}
    assert attributes_in(claims | {"email_verified": False}, issuer) == {"team": "red", "proven": False}
    assert attributes_in(claims, issuer.model_copy(update=STRICT)) == {"team": "red"}


async def test_account_stays_bound_to_its_person_across_a_restart(home: Home) -> None:
    assert await who(gateway_of(home), GOOGLE) == ADMIN
    gateway = gateway_of(home)
    assert await who(gateway, GOOGLE, email=BOB) == ADMIN
    assert TAKEN in await who(gateway, GOOGLE, sub="2", email=ADA.upper())
    assert await who(gateway, GOOGLE, sub="2", email=BOB) == f"user:{BOB} viewer"
    assert await who(gateway, GOOGLE, sub="2") == f"user:{BOB} viewer"


@pytest.mark.parametrize(
    ("settings", "first", "same", "other"),
    [
        ({}, ENTRA, ENTRA | {"sub": "pairwise-2"}, ENTRA | {"oid": "o-2"}),
        ({}, OKTA_ID, OKTA_ACCESS, OKTA_ACCESS | {"uid": "00u2"}),
        ({}, KEYCLOAK, KEYCLOAK | {"uid": "ada"}, KEYCLOAK | {"sub": "f-2", "uid": "f-1"}),
        ({"subject": "n"}, GOOGLE | {"n": "1"}, GOOGLE | {"n": "1", "sub": "2"}, GOOGLE | {"n": "2"}),
    ],
)
async def test_an_account_is_the_same_in_each_of_its_tokens(
    home: Home, settings: Any, first: Any, same: Any, other: Any
) -> None:
    gateway = gateway_of(home, **settings)
    assert [await who(gateway, first), await who(gateway, same)] == [ADMIN, ADMIN]
    assert TAKEN in await who(gateway, other)


@pytest.mark.parametrize(("settings", "name"), [({"subject": "email"}, ADA), ({"person": "team"}, "ada")])
async def test_a_name_that_is_shared_on_purpose_is_not_bound(home: Home, settings: Any, name: str) -> None:
    gateway = gateway_of(home, **settings)
    for subject in "12":
        assert (await who(gateway, GOOGLE, sub=subject, team="ada")).startswith(f"user:{name} ")
    assert not names_file(home).current().bound


async def test_only_one_of_concurrent_accounts_is_bound_and_never_a_non_member(home: Home) -> None:
    replicas = gateway_of(home), gateway_of(home)
    answers = await asyncio.gather(*(who(replicas[n % 2], GOOGLE, sub=str(n)) for n in range(6)))
    assert answers.count(ADMIN) == 1
    assert "not a member" in await who(replicas[0], GOOGLE, email="eve@example.org")
    assert [*names_file(home).current().bound[URL].names.values()] == [ADA]


async def test_full_binding_table_admits_more_people_and_reports_it(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bindings, "BOUND_MAX", 1)
    gateway = gateway_of(home)
    assert [await who(gateway, GOOGLE), await who(gateway, GOOGLE, sub="2", email=BOB)] == [
        ADMIN,
        f"user:{BOB} viewer",
    ]
    assert TAKEN in await who(gateway, GOOGLE, sub="3")
    assert "bound accounts" in next(names_file(home).current().problems())[0]


async def test_the_owner_frees_a_name_and_so_does_its_erasure(home: Home) -> None:
    gateway = gateway_of(home)
    log_path(home.audit).unlink()  # `grant` writes entries without their chain.
    assert await who(gateway, GOOGLE) == ADMIN
    words = ["gateway", "unbind", f"user:{ADA}", "-o", "json"]
    freed, again = (CliRunner().invoke(aip, words, obj=Session(home)) for _ in range(2))
    assert json.loads(freed.stdout) == {"person": f"user:{ADA}", "issuers": [URL]}
    assert "credential.unbound" in log_path(home.audit).read_text()
    assert "bound to no account" in f"{again.exception} {again.output}"
    assert await who(gateway, GOOGLE, sub="2") == ADMIN
    with names_file(home).changed() as names:
        names.forget(f"user:{ADA}")
    assert ADA not in (home.root / "state/names.json").read_text()


@pytest.mark.parametrize(
    ("settings", "count"),
    [({}, 1), ({"person": OWN}, 1), (STRICT, 0), ({"trust_emails": True}, 0), ({"person": "sub"}, 0)],
)
def test_the_doctor_asks_whether_an_issuer_s_addresses_count(home: Home, settings: Any, count: int) -> None:
    gateway_of(home, **settings)
    assert ["trust_emails" in hint for _, hint in _issuer_questions(home)] == [True] * count
