"""The platform as an issuer, on the files of a home."""

from __future__ import annotations

import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest

from aip.actors.records.deployed_types import FORM, TYPE_DECLARED, TypeRecord
from aip.actors.serving import issuer as issuing
from aip.actors.serving.issuer import Issuer
from aip.errors import Killed, NotFound, PlatformUnavailable
from aip.governance.kill import KillOrder, Level
from aip.governance.kill.operations import fence_of, raise_order
from aip.identity.card import verify_card
from aip.identity.credential import Kind, verify, verify_presentation
from aip.identity.did import ProofRefused
from aip.identity.reputation import FORM as REPUTATION_FORM, REPORTED, Beta, Evidence, Factor
from aip.identity.status import is_revoked
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import Home

NOW = 1_800_000_000.0
HOUR = 3_600.0
MANIFEST = {"doc": "Greets people.", "capabilities": {"greet": {"doc": "Greet.", "input": {}, "output": {}}}}


@pytest.fixture
def home(tmp_path: Path) -> Home:
    """A home in which a greeter is deployed."""
    home = Home(tmp_path)
    home.make()
    deploy(home, "greeter@aaaaaaaaaaaa")
    return home


def deploy(home: Home, kind: str) -> None:
    journal = Journal(DiskStorage(home.state / "registry", "a test"), form=FORM)
    journal.append(TYPE_DECLARED, msgspec.msgpack.encode(TypeRecord(kind, "pool", MANIFEST, NOW)))
    journal.close()


@pytest.fixture
def issuer(home: Home) -> Issuer:
    return Issuer(home, clock=lambda: NOW, rng=random.Random(1))


def issue(
    issuer: Issuer, address: str = "greeter/ada", kind: Kind = Kind.IDENTITY, entries: Any = None
) -> Any:
    record = (lambda changes: None) if entries is None else entries.extend
    return issuer.issue(address, kind, {"department": "billing"}, HOUR, record)


def is_void(issuer: Issuer, document: Any) -> bool:
    """Whether the status list says so."""

    def read(url: str) -> Any:
        return issuer.status_list(url)

    found = verify(document, issuer.issuers, NOW, is_revoked=lambda found: False)
    return is_revoked(found, issuer.issuers, NOW, read)


def test_issuing_and_revoking_fail_if_they_cannot_be_audited(issuer: Issuer) -> None:
    """I1."""

    def fail(changes: Any) -> None:
        raise PlatformUnavailable("the log does not answer")

    with pytest.raises(PlatformUnavailable):
        issuer.issue("greeter/ada", Kind.IDENTITY, {}, HOUR, fail)
    assert issuer.card("greeter/ada")["credentials"] == []
    entries: list[Any] = []
    made = issue(issuer, entries=entries)
    with pytest.raises(PlatformUnavailable):
        issuer.revoke(made, fail)
    assert not is_void(issuer, made)
    for _ in range(2):
        issuer.revoke(made, entries.extend)
    assert is_void(issuer, made)
    assert [(one.kind, one.subject, one.detail["credential"]) for one in entries] == [
        ("credential.issued", "greeter@aaaaaaaaaaaa/ada", made["id"]),
        ("credential.revoked", "greeter@aaaaaaaaaaaa/ada", made["id"]),
    ]
    assert "billing" not in str(entries)  # Claims may be personal: the log has their names only.


@pytest.mark.parametrize("target", ["greeter/ada", "greeter", "platform", "tenant:default"])
def test_a_kill_order_of_revoke_makes_credentials_void_for_good(
    home: Home, issuer: Issuer, target: str
) -> None:
    made, others = issue(issuer), issue(issuer, "greeter/bob")
    raise_order(home, target, "", "user:root", NOW, Level.TERMINATE)
    assert not is_void(issuer, made)
    raise_order(home, target, "", "user:root", NOW, Level.REVOKE)
    assert is_void(issuer, made)
    assert is_void(issuer, others) is (target != "greeter/ada")
    with pytest.raises(Killed):
        issue(issuer)
    fence_of(home).write(KillOrder(target, NOW, "user:root", "", lifted=True))
    assert is_void(issuer, made)
    assert not is_void(issuer, issue(issuer))


def test_a_card_lists_registry_data_and_is_verifiable(home: Home, issuer: Issuer) -> None:
    made, revoked = issue(issuer, kind=Kind.CAPABILITY), issue(issuer)
    issuer.revoke(revoked, lambda changes: None)
    issue(issuer, "greeter/bob")
    shown = Issuer(home, "https://agents.example.com", lambda: NOW).card("greeter/ada")
    card = verify_card(shown, issuer.issuers, NOW)
    assert (card.address, card.version, card.owner) == ("greeter/ada", "aaaaaaaaaaaa", issuer.did)
    assert card.endpoints["rest"] == "https://agents.example.com/v1/agents/greeter/ada"
    assert card.credentials == [made]
    assert made["credentialSubject"]["capabilities"] == ["greet"]
    for changed, issuers in (
        (shown | {"address": "greeter/bob"}, issuer.issuers),
        (shown, {}),
        ({}, issuer.issuers),
    ):
        with pytest.raises(ProofRefused):
            verify_card(changed, issuers, NOW)


def test_agents_keep_their_credentials_when_their_code_changes(home: Home, issuer: Issuer) -> None:
    made = issue(issuer)
    deploy(home, "greeter@bbbbbbbbbbbb")
    assert issuer.card("greeter/ada")["credentials"] == [made]


def test_a_reputation_credential_contains_the_public_score(home: Home, issuer: Issuer) -> None:
    with pytest.raises(NotFound, match="nothing is known"):
        issue(issuer, kind=Kind.REPUTATION)
    journal = Journal(DiskStorage(home.state / "reputation", "a test"), form=REPUTATION_FORM)
    for person, brought in (
        ("user:bob", []),
        ("user:eve", ["greeter@aaaaaaaaaaaa"]),
    ):  # Eve praises her own agent.
        marks = {"greeter@aaaaaaaaaaaa/ada": {Factor.RELIABILITY: Beta(2.0, 0.0)}}
        evidence = Evidence(f"r-{person}", person, NOW, marks, brought)
        journal.append(REPORTED, msgspec.msgpack.encode(evidence))
    journal.close()
    said = issue(issuer, kind=Kind.REPUTATION)["credentialSubject"]["reputation"]
    assert said["score"]["observations"] == 2
    assert said["score"]["mean"] == 0.75


def test_an_agent_of_an_unknown_type_gets_no_credential(issuer: Issuer) -> None:
    with pytest.raises(NotFound):
        issue(issuer, "clerk/ada")
    with pytest.raises(NotFound, match="issued no credential"):
        issuer.revoke({"id": "urn:uuid:1"}, lambda changes: None)


def test_only_the_subject_can_present_a_credential(home: Home, tmp_path: Path, issuer: Issuer) -> None:
    made = issue(issuer)
    shown = issuer.present(made, "https://there.example")
    verified = verify_presentation(
        shown, "https://there.example", issuer.issuers, NOW, is_revoked=lambda found: False
    )
    assert verified.credentials[0].claims["agent"] == "greeter/ada"
    other = Issuer(Home(tmp_path / "other"))
    for document in (made, {}, {"credentialSubject": [made]}):
        with pytest.raises(NotFound):
            other.present(document, "https://there.example")


def test_credentials_can_be_issued_concurrently(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(issuing, "SNAPSHOT_RECORDS", 5)
    with ThreadPoolExecutor(4) as threads:
        made = list(threads.map(lambda _: issue(Issuer(home, clock=lambda: NOW)), range(12)))
    found = Issuer(home, clock=lambda: NOW).card("greeter/ada")["credentials"]
    assert {one["id"] for one in found} == {one["id"] for one in made}
    assert len({one["credentialStatus"]["statusListIndex"] for one in found}) == len(made) == 12


def test_a_cell_does_not_import_the_did_module() -> None:
    code = "import sys, aip.actors.cell.process; print([name for name in sys.modules if name == 'aip.identity.did'])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
