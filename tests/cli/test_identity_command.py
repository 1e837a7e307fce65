"""`aip identity`: issue, verify and revoke with files alone; each refusal has a reason and exit code 8."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from click.testing import Result
from platform_double import T0, Double

from aip.actors.records.deployed_types import FORM, TYPE_DECLARED, TypeRecord
from aip.actors.serving.issuer import Issuer
from aip.governance.audit import log_path, read
from aip.identity.did import did_document
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import Home

Type = Callable[..., Result]
NOT_VERIFIED, USAGE = 8, 2


@pytest.fixture(autouse=True)
def deployed(home: Home, platform: Double) -> None:
    """A greeter in a home whose platform does not run."""
    platform.up = False
    home.make()
    journal = Journal(DiskStorage(home.state / "registry", "a test"), form=FORM)
    record = TypeRecord("greeter@aaaaaaaaaaaa", "pool", {"capabilities": {"greet": {}}}, T0)
    journal.append(TYPE_DECLARED, msgspec.msgpack.encode(record))
    journal.close()


@pytest.fixture
def issued(typed: Type, tmp_path: Path) -> Path:
    file = tmp_path / "ada.vc.json"
    done = typed(f"identity issue greeter/ada --claim department=billing --for 1h --out {file}")
    assert done.exit_code == 0, done.output
    return file


def test_a_credential_is_issued_verified_and_revoked(home: Home, typed: Type, issued: Path) -> None:
    shown = json.loads(typed(f"identity verify {issued} -o json").stdout)
    assert shown["says"] == {"agent": "greeter/ada", "department": "billing"}
    status = issued.with_name("status.json")
    assert typed(f"identity revoke {issued} --out {status}").exit_code == 0
    refused = typed(f"identity verify {issued} -o json")
    assert refused.exit_code == NOT_VERIFIED
    assert json.loads(refused.stderr)["error"]["details"]["reason"] == "revoked"
    kinds = [entry["kind"] for entry in read(log_path(home.audit)) if entry["kind"].startswith("credential")]
    assert kinds == ["credential.issued", "credential.revoked"]


def test_the_status_list_of_a_valid_credential_is_passed_on_as_a_file(
    typed: Type, issued: Path, tmp_path: Path
) -> None:
    status, foreign = tmp_path / "status.json", tmp_path / "foreign.json"
    assert typed(f"identity status {issued} --out {status}").exit_code == 0
    assert typed(f"identity verify {issued} --status {status}").exit_code == 0
    foreign.write_text(json.dumps({**json.loads(issued.read_text()), "id": "urn:uuid:1"}))
    assert "has issued no credential" in typed(f"identity status {foreign}").stderr


def test_a_third_party_verifies_with_the_issuers_key_and_status_list(
    home: Home, typed: Type, issued: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer = Issuer(home, clock=lambda: T0 + 60)
    status, document = tmp_path / "status.json", tmp_path / "did.json"
    status.write_text(json.dumps(issuer.status_list()))
    document.write_text(json.dumps(did_document("did:web:partner.example", issuer.key.public_key())))
    (home.platform / "issuer.pem").unlink()  # From now on this is another home.
    assert "trust" in typed(f"identity verify {issued}").stderr
    for trust in (issuer.did, document):
        assert typed(f"identity verify {issued} --trust {trust} --status {status}").exit_code == 0
        unread = typed(f"identity verify {issued} --trust {trust}")
        assert unread.exit_code == NOT_VERIFIED
        assert "--status" in unread.stderr
    other = typed(
        f"identity verify {issued} --trust did:key:z6MkrJVnaZkeFzdQyMZu1cgjg7k1pZZ6pvBQ7XJPt4swbTQ2"
    )
    assert other.exit_code == NOT_VERIFIED


def test_an_authorization_names_what_it_allows(typed: Type) -> None:
    done = typed("identity issue greeter/ada --kind authorization --may historian.ask")
    assert json.loads(done.stdout)["credentialSubject"]["may"] == ["historian.ask"]


@pytest.mark.parametrize(
    "words",
    [
        "identity issue clerk/ada",
        "identity issue greeter",
        "identity issue greeter/ada --may historian.ask",
        "identity issue greeter/ada --kind authorization --may everything",
        "identity issue greeter/ada --claim id=me",
        "identity verify missing.json",
        "identity revoke missing.json",
    ],
)
def test_a_mistake_is_named_and_nothing_is_issued(home: Home, typed: Type, words: str) -> None:
    done = typed(words)
    assert done.exit_code == USAGE
    assert not log_path(home.audit).exists()


@pytest.mark.parametrize(
    "text", ["", "[]", '{"a": 1, "a": 2}', "{}", "eyJhbGciOiJub25lIn0.e30.", "[" * 10_000]
)
def test_a_file_that_is_no_credential_is_refused(typed: Type, issued: Path, text: str) -> None:
    issued.write_text(text)
    done = typed(f"identity verify {issued}")
    assert done.exit_code == NOT_VERIFIED
    assert "Traceback" not in done.output
