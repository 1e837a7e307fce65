"""Names of people: equal subjects of two issuers are two people, capitals in an address are not, and upgrades move nothing."""

from __future__ import annotations

import hashlib
import json
import shutil
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from starlette.datastructures import Headers

from aip.actors.runs.people import roles_of
from aip.agent.context import Principal
from aip.base.principals import AS_SENT, is_same
from aip.cli.doctor import doctor
from aip.errors import UsageError
from aip.gateway.access.auth import AuthMiddleware, Refusals
from aip.gateway.app import application
from aip.gateway.settings import Limits
from aip.governance.audit import log_path
from aip.governance.projects import DEFAULT, Project, ProjectStore, Role, names
from aip.governance.projects.names import names_file
from aip.governance.projects.project import check_member, mint
from aip.messaging.messages import folder
from aip.orchestration.platform_ledger import (
    Hold,
    PlatformLedger,
    Settle,
    former_pseudonym,
    plan_account,
    pseudonym,
)
from aip.runtime.guard.approvers import approving_role, may_decide
from aip.storage.settings import Home
from aip.storage.settings.file import SettingsInvalid

SIGNER = ed25519.Ed25519PrivateKey.generate()
STAFF, PARTNERS = {"issuer": "https://id.example/staff"}, {"issuer": "https://id.example/partners"}
CUSTOMERS = {"issuer": "https://shop.example", "role": "user"}
SIGN_ON = {"issuer": "https://id.example/sso", "console": {"client_id": "aip", "groups": {"ops": "operator"}}}
# Its projects, its ledger, and the audit entries about access are as commit 84fc0344 wrote them, with three issuers.
# The admin 1 is of STAFF, the operator 2 of CUSTOMERS, 5 is in `ops` of SIGN_ON, bob has a key, and the others are customers.
EARLIER_HOME = Path(__file__).parent / "earlier_home"
UNDECIDED = "did not record from which issuer"


class Gateway:
    def __init__(self, home: Home, *issuers: dict[str, Any], chatted: tuple[str, ...] = ()) -> None:
        """`chatted`: the people of whom the broker has conversations."""
        keys = home.root / "keys.json"
        keys.write_text(
            json.dumps({"keys": [jwt.algorithms.OKPAlgorithm.to_jwk(SIGNER.public_key(), as_dict=True)]})
        )
        trusted = [{**one, "audience": "aip", "jwks_file": str(keys)} for one in issuers]
        (home.root / "gateway.yaml").write_text(json.dumps({"issuers": trusted}))
        app = application(home, mounts=())

        async def chat_people(tenant: str, before_s: float) -> tuple[str, ...]:
            return chatted

        if chatted:
            folder(home, "").mkdir(parents=True, exist_ok=True)
        app.state.service.platform = SimpleNamespace(record=SimpleNamespace(platform_id="p"))
        app.state.service.cell = SimpleNamespace(broker=SimpleNamespace(chat_people=chat_people))
        self.http = httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url="http://127.0.0.1")

    async def who(self, credential: str, **headers: str) -> str:
        found = (
            await self.http.get("/v1/about", headers={"Authorization": f"Bearer {credential}", **headers})
        ).json()
        return f"{found['person']} {found['role']}" if "role" in found else str(found["detail"])

    async def of(self, issuer: dict[str, str], subject: str) -> str:
        claims = {"iss": issuer["issuer"], "aud": "aip", "sub": subject, "exp": time.time() + 600}
        return await self.who(jwt.encode(claims, SIGNER, "EdDSA"))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    (home := Home(tmp_path)).make()
    return home


def audit(home: Home, changes: Sequence[tuple[str, str, dict[str, Any]]], first: int = 0) -> None:
    home.audit.mkdir(exist_ok=True)
    with log_path(home.audit).open("a") as log:
        for kind, subject, detail in changes:
            print(json.dumps({"index": first, "kind": kind, "subject": subject, "detail": detail}), file=log)


def grant(home: Home, members: dict[str, Role], *, is_earlier: bool = False) -> None:
    with ProjectStore(home).changed(partial(audit, home)) as page:
        page.format = 1 if is_earlier else page.format
        page.put(Project(DEFAULT, members=members))


def key(home: Home, person: str, role: Role = Role.USER, **more: Any) -> str:
    record, shown = mint(DEFAULT, role, person, time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(msgspec.structs.replace(record, **more))
    return shown


async def test_equal_subjects_of_two_issuers_are_two_people_however_the_issuers_change(home: Home) -> None:
    grant(home, {"user:7": Role.ADMIN, "user:id.example/8": Role.VIEWER})
    for issuers in ([CUSTOMERS, STAFF], [PARTNERS, STAFF, CUSTOMERS]):
        gateway = Gateway(home, *issuers)
        assert await gateway.of(CUSTOMERS, "7") == "user:shop.example/7 user"
        assert await gateway.of(STAFF, "7") == "user:7 admin"
    assert await gateway.of(PARTNERS, "8") == "user:id.example/8 viewer"
    assert await gateway.of(STAFF, "id.example/8") == "user:/id.example/8 is not a member of any project"
    assert await Gateway(home, CUSTOMERS).of(CUSTOMERS, "7") == "user:shop.example/7 user"
    other = {"issuer": "https://id.example/other"}
    assert (await Gateway(home, CUSTOMERS, other).of(other, "7")).startswith("user:id.example-")


async def test_one_issuer_keeps_the_plain_names_when_it_moves_and_may_share_them(home: Home) -> None:
    grant(home, {"user:7": Role.ADMIN})
    assert await Gateway(home, CUSTOMERS).of(CUSTOMERS, "7") == "user:7 admin"
    assert await Gateway(home, STAFF).of(STAFF, "7") == "user:7 admin"
    assert await Gateway(home, STAFF, CUSTOMERS).of(CUSTOMERS, "7") == "user:shop.example/7 user"
    with pytest.raises(UsageError, match=r"already belongs to \S+/staff"):
        Gateway(home, STAFF, {**PARTNERS, "name": ""})
    both = Gateway(home, {**STAFF, "name": ""}, {**PARTNERS, "name": ""})
    assert await both.of(STAFF, "7") == await both.of(PARTNERS, "7") == "user:7 admin"
    with pytest.raises(SettingsInvalid, match="choose another name"):
        Gateway(home, {**STAFF, "name": "webhook"})


async def test_upgrade_gives_a_legacy_name_only_to_its_proven_issuer(home: Home) -> None:
    shutil.copytree(EARLIER_HOME, home.root, dirs_exist_ok=True)
    gateway = Gateway(home, CUSTOMERS, STAFF, SIGN_ON, chatted=("user:1", "user:5", "user:6"))
    for subject in ("3", "6", "Ada@Example.org", "low@example.org"):
        assert await gateway.of(CUSTOMERS, subject) == f"user:{subject} user"
        assert (await gateway.of(STAFF, subject)).startswith(f"user:/{subject} is not a member")
    assert await gateway.of(CUSTOMERS, "LOW@example.org") == "user:low@example.org user"
    assert (await gateway.of(SIGN_ON, "5")).startswith("user:5 ")
    for subject in "45":
        assert await gateway.of(CUSTOMERS, subject) == f"user:shop.example/{subject} user"
    for subject in ("1", "2", "bob"):
        assert UNDECIDED in await gateway.of(CUSTOMERS, subject)
    assert await gateway.of(STAFF, "1") == "user:1 admin"
    assert UNDECIDED in await gateway.of(CUSTOMERS, "1")
    (finding,) = (one for one in doctor(home) if one.check == "people")
    assert "user:1, user:2" in finding.text
    assert "user:3" not in finding.text

    customers = {**CUSTOMERS, "name": "customers", "earlier_people": ["2", "9"]}
    gateway = Gateway(home, customers, PARTNERS, {**STAFF, "earlier_people": ["*"]}, SIGN_ON)
    for issuer, subject, role in (
        (STAFF, "1", "admin"),
        (CUSTOMERS, "2", "operator"),
        (CUSTOMERS, "3", "user"),
        (CUSTOMERS, "9", "user"),
    ):
        assert await gateway.of(issuer, subject) == f"user:{subject} {role}"
    assert await gateway.of(CUSTOMERS, "1") == "user:customers/1 user"
    assert "not a member" in await gateway.of(PARTNERS, "1")
    assert not names_file(home).current().undecided()


@pytest.mark.parametrize(("first", "members"), [(500, {}), (0, {"user:1": Role.ADMIN})])
async def test_an_audit_log_without_its_beginning_proves_no_issuer(
    home: Home, first: int, members: dict[str, Role]
) -> None:
    grant(home, members, is_earlier=True)
    log_path(home.audit).unlink()
    audit(home, [("credential.issued", "user:5", {"role": "operator"})], first)
    gateway = Gateway(home, SIGN_ON, CUSTOMERS, chatted=("user:8",))
    assert "end users" in names_file(home).current().undecided()
    for issuer, subject in ((SIGN_ON, "5"), (CUSTOMERS, "8")):
        assert UNDECIDED in await gateway.of(issuer, subject)


async def test_the_audit_log_tells_of_people_whose_roles_keys_and_chats_are_gone(home: Home) -> None:
    grant(home, {"user:1": Role.ADMIN}, is_earlier=True)
    grant(home, {})
    for person, role in (
        ("user:5", "operator"),
        ("user:6", "user"),
        ("user:7", "user"),
        ("user:7", "operator"),
    ):
        audit(home, [("credential.issued", person, {"role": role})])
    audit(home, [("login.granted", "user:8", {"project": DEFAULT})])
    gateway = Gateway(home, SIGN_ON, CUSTOMERS, chatted=("user:1", "user:5"))
    for subject, name in (("5", "shop.example/5"), ("6", "6"), ("8", "8")):
        assert await gateway.of(CUSTOMERS, subject) == f"user:{name} user"
    for subject in "17":
        assert UNDECIDED in await gateway.of(CUSTOMERS, subject)


async def test_email_issuer_does_not_compete_for_other_legacy_names(home: Home) -> None:
    grant(home, {"user:1": Role.ADMIN}, is_earlier=True)
    assert await Gateway(home, {**PARTNERS, "person": "email"}, STAFF).of(STAFF, "1") == "user:1 admin"


async def test_ambiguous_member_signs_in_from_one_issuer_until_the_owner_decides(home: Home) -> None:
    grant(home, {"user:1": Role.ADMIN, "user:2": Role.VIEWER}, is_earlier=True)
    gateway = Gateway(home, STAFF, PARTNERS)
    assert await gateway.of(PARTNERS, "1") == "user:1 admin"
    gateway = Gateway(home, STAFF, PARTNERS)
    assert await gateway.of(PARTNERS, "1") == "user:1 admin"
    for issuer in (STAFF, PARTNERS, STAFF):  # Two people have the name, so the first may be the wrong one.
        assert UNDECIDED in await gateway.of(issuer, "1")
    assert "user:1, user:2" in names_file(home).current().undecided()
    gateway = Gateway(home, {**STAFF, "earlier_people": ["*"]}, {**PARTNERS, "earlier_people": ["2"]})
    assert [await gateway.of(STAFF, "1"), await gateway.of(PARTNERS, "2")] == [
        "user:1 admin",
        "user:2 viewer",
    ]
    assert "not a member" in await gateway.of(STAFF, "2")
    assert "not a member" in await gateway.of(PARTNERS, "1")
    assert not names_file(home).current().undecided()


async def test_an_address_at_a_second_issuer_does_not_lock_its_member_out(home: Home) -> None:
    grant(home, {"user:ada@example.org": Role.ADMIN}, is_earlier=True)
    gateway = Gateway(home, STAFF, PARTNERS)
    for _ in range(2):
        assert await gateway.of(STAFF, "ada@example.org") == "user:ada@example.org admin"
        assert UNDECIDED in await gateway.of(PARTNERS, "ada@example.org")


async def test_different_email_capitalization_becomes_a_caller_attribute(home: Home) -> None:
    async def spelled(person: str) -> str:
        return "user:ADA@example.org"

    auth = AuthMiddleware(None, ProjectStore(home), SimpleNamespace(spelled=spelled), Limits(), Refusals())
    for sent, attributes in (("ADA", {}), ("Ada", {AS_SENT: "user:Ada@example.org"})):
        headers = Headers({"authorization": f"Bearer {key(home, f'user:{sent}@example.org')}"})
        caller = await auth.authenticate(headers)
        assert (caller.person, caller.attributes) == ("user:ADA@example.org", attributes)


async def test_an_issuer_that_is_added_after_the_upgrade_gets_no_earlier_name(home: Home) -> None:
    grant(home, {"user:1": Role.ADMIN}, is_earlier=True)
    Gateway(home, STAFF)
    assert "not a member" in await Gateway(home, PARTNERS, STAFF).of(PARTNERS, "1")


@pytest.mark.parametrize("first", ["Ada@Example.org", "ada@example.org"])
@pytest.mark.parametrize("is_earlier", [False, True])
async def test_an_address_keeps_the_capitals_with_which_it_first_came(
    home: Home, first: str, is_earlier: bool
) -> None:
    grant(home, {}, is_earlier=is_earlier)
    gateway = Gateway(home, STAFF, chatted=(f"user:{first}",) * is_earlier)
    assert "not a member" in await gateway.of(STAFF, "eve@example.org")
    grant(home, {"user:ADA@example.org": Role.OPERATOR})
    for subject in (*[first] * (not is_earlier), "ADA@example.org", "ada@example.org", "Ada@Example.org"):
        assert await gateway.of(STAFF, subject) == f"user:{first} operator"
    assert await Gateway(home, STAFF).who(key(home, "user:ada@EXAMPLE.org")) == f"user:{first} user"
    assert [*names_file(home).current().spellings] == ["user:ada@example.org"]


async def test_beyond_the_limit_addresses_are_in_lower_case_and_stay_so(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(names, "ADDRESSES_MAX", 2)
    gateway = Gateway(home, CUSTOMERS)
    for subject, name in (("Ada", "Ada"), ("bob", "bob"), ("Eve", "eve"), ("Bob", "bob"), ("ada", "Ada")):
        assert await gateway.of(CUSTOMERS, f"{subject}@example.org") == f"user:{name}@example.org user"
    assert "lower case" in next(names_file(home).current().problems())[0]
    with names_file(home).changed() as recorded:
        recorded.forget("user:ADA@example.org")
    assert await gateway.of(CUSTOMERS, "Eve@example.org") == "user:eve@example.org user"
    assert "example.org" not in (home.state / "names.json").read_text()


async def test_only_an_application_names_users_and_they_are_its_own(home: Home) -> None:
    grant(home, {"user:ada": Role.ADMIN})
    gateway, shop = Gateway(home), key(home, "user:shop", names_users=True)
    assert await gateway.who(shop) == "user:shop user"
    for name, person in (("ada", "ada"), ("Ada@Example.org", "ada@example.org"), ("../ada", "../ada")):
        assert await gateway.who(shop, **{"AIP-User": name}) == f"user:app/shop/{person} user"
    for name in ("", "a b", "x" * 120):
        assert "name of" in await gateway.who(shop, **{"AIP-User": name})
    assert "may not name users" in await gateway.who(key(home, "user:ada", Role.ADMIN), **{"AIP-User": "bob"})


def test_approvers_exclusion_roles_and_budgets_ignore_capitals_in_an_address(home: Home) -> None:
    ada, written = "user:ada@example.org", "user:Ada@Example.org"
    assert approving_role([written], ada, ()) == written
    assert roles_of(ProjectStore(home), "", "user:owner", {written: ["editor"]}, ada) == {"editor"}
    assert pseudonym(ada) == pseudonym(written)
    assert not may_decide([], written, ada, ())


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("qRs", "qrs"),
        ("qRs@clients", "qrs@clients"),
        ("\u212aim@example.org", "kim@example.org"),
        ("a/x@y.org", "x@y.org"),
    ],
)
def test_other_subjects_stay_apart(one: str, other: str) -> None:
    assert not is_same(f"user:{one}", f"user:{other}")


@pytest.mark.parametrize(
    ("id", "kind", "issuer"),
    [
        ("user:ada", "person", ""),
        ("user:cron", "person", ""),
        ("user:/webhook/x", "person", ""),
        ("user:customers/a/b", "person", "customers"),
        ("user:app/shop/a/b", "person", "app/shop"),
        ("user:did:wba:example.com", "agent", ""),
        ("user:webhook/desk.orders", "trigger", "webhook"),
        ("", "", ""),
    ],
)
def test_an_id_tells_kind_and_issuer(id: str, kind: str, issuer: str) -> None:
    assert (Principal(id).kind, Principal(id).issuer) == (kind, issuer)


def test_a_trigger_gets_no_key_and_no_membership() -> None:
    with pytest.raises(UsageError):
        check_member("user:webhook/desk.orders")


def test_spending_of_a_mixed_case_email_before_the_upgrade_still_counts() -> None:
    ada, ledger = "user:Ada@Example.org", PlatformLedger()
    account = plan_account("", "desk", "r-1", {"per_person.per_day.tokens": 10})
    ledger.change(Hold("old", account, {"tokens": 6}, hashlib.sha256(ada.encode()).hexdigest()[:24]), 0)
    ledger.change(Settle("old", {"tokens": 6}), 0)
    holds = (
        Hold("new", account, {"tokens": count}, pseudonym(ada), former_pseudonym(ada)) for count in (4, 5)
    )
    assert [ledger.refusal(one, 0) is None for one in holds] == [True, False]
