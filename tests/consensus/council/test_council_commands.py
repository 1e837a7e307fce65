"""Councils without a platform: making one, naming it in a plan, and verifying what it has signed (V2)."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result
from hypothesis import given, strategies as st
from msgspec.structs import replace
from simulation.council import question, signers_of

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.consensus.council.members import CLERK, Council
from aip.consensus.council.messages import Kind, NotProven
from aip.consensus.council.proofs import Decision, Equivocation, Outcome, read_council, read_proof
from aip.consensus.council.store import CouncilStore
from aip.errors import Corrupt, PlanInvalid, Unavailable
from aip.governance.projects import ProjectStore
from aip.orchestration.parse import parse
from aip.storage.at_rest.conversion import seal_home
from aip.storage.at_rest.sealing import is_sealed
from aip.storage.settings import Home

SIGNERS = signers_of(4)
COUNCIL = SIGNERS[CLERK].council
MEMBERS = ",".join(COUNCIL.projects)
OUTCOME = Outcome(1, question(1), "approve", {})


def decision(*names: str) -> Decision:
    return Decision(
        "trade",
        OUTCOME,
        {one: SIGNERS[one].message(Kind.DECISION, 0, 1, digest=OUTCOME.digest).signature for one in names},
    )


def equivocation(kind: Kind, second_view: int) -> Equivocation:
    sign = SIGNERS["acme"].message
    return Equivocation.of(COUNCIL, sign(kind, 0, 1, b"one"), sign(kind, second_view, 1, b"other"))


def council(home: Home, *words: object) -> Result:
    return CliRunner().invoke(aip, ["council", *map(str, words)], obj=Session(home=home))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    made = Home(tmp_path / "home")
    with ProjectStore(made).changed(lambda changes: None) as page:
        for name in COUNCIL.projects:
            page.create(name, 0.0)
    return made


def test_a_council_is_made_once(home: Home) -> None:
    assert [council(home, "make", "trade", "--members", MEMBERS).exit_code for _ in range(2)] == [0, 2]
    made = read_council(council(home, "export", "trade").stdout_bytes)
    assert CouncilStore(home).signer(made, "acme").message(Kind.COMMIT, 0, 1).is_signed(made)
    assert "acme, globex" in council(home, "list").stdout
    (home.root / "keys/councils/trade.acme.key").write_text("00" * 32)
    with pytest.raises(Corrupt, match="not the key of acme"):
        CouncilStore(home).signer(made, "acme")


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("make trade --members acme,globex", "4 or 7"),
        ("make trade --members acme,acme,globex,initech", "twice"),
        ("make trade --members acme,nobody,globex,initech", "nobody"),
        (f"make trade --members {MEMBERS} --needed 1", "2 to 4"),
        (f"make ../trade --members {MEMBERS}", "not a council's name"),
        ("show trade", "no council"),
        ("verify missing.json", "cannot read"),
        ("vote trade 1", "--member"),
        ("vote trade 1 --member acme --comment \udcff", "UTF-8"),
    ],
)
def test_wrong_usage_leaves_nothing(home: Home, words: str, why: str) -> None:
    done = council(home, *words.split())
    assert (done.exit_code, why in done.output) == (2, True), done.output
    assert not list(home.root.rglob("*trade*"))


def test_private_keys_are_sealed_with_their_home(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    store = CouncilStore(home)
    store.make("before", COUNCIL.projects, None, lambda made: None)
    monkeypatch.setenv("HOME_KEY", bytes(range(32)).hex())
    (home.root / "aip.yaml").write_text('at_rest: {key: "secret:HOME_KEY"}')
    seal_home(home)
    store.make("after", COUNCIL.projects, None, lambda made: None)
    assert [is_sealed(path.read_bytes()) for path in (home.root / "keys/councils").iterdir()] == [True] * 10
    for made in store.all():
        assert store.signer(made, "acme").message(Kind.COMMIT, 0, 1).is_signed(made)


def test_no_council_is_made_without_its_audit_entry(home: Home) -> None:
    def full(made: Council) -> None:
        raise OSError("no space")

    with pytest.raises(Unavailable):
        CouncilStore(home).make("trade", COUNCIL.projects, None, full)
    assert not list(home.root.rglob("*trade*"))


@pytest.mark.parametrize(
    "approvers", ['"council:trade", "user:ada"', '"council:a", "council:b"', '"council:../a"']
)
def test_a_council_must_be_a_gates_only_approver(approvers: str) -> None:
    head = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\n"
    with pytest.raises(PlanInvalid, match="approvers"):
        parse(
            f"{head}tasks: {{a: {{gate: {{question: Q, approvers: [{approvers}]}}}}}}".encode(), "plan.yaml"
        )


@pytest.mark.parametrize(
    ("proof", "keys", "code"),
    [
        (decision("acme", "globex"), COUNCIL, 0),
        (decision("acme"), COUNCIL, 8),
        (decision("acme", CLERK), COUNCIL, 8),
        (decision("acme", "globex"), replace(COUNCIL, needed=4), 8),
        (replace(decision("acme", "globex"), outcome=replace(OUTCOME, decision="deny")), COUNCIL, 8),
        (equivocation(Kind.PRE_PREPARE, 0), COUNCIL, 0),
        (equivocation(Kind.PRE_PREPARE, 4), COUNCIL, 8),
        (equivocation(Kind.STATUS, 0), COUNCIL, 8),
        (replace(equivocation(Kind.PRE_PREPARE, 0), member="globex"), COUNCIL, 8),
        (COUNCIL, COUNCIL, 8),
    ],
)
def test_a_proof_is_verified_with_public_keys_alone(
    tmp_path: Path, proof: object, keys: Council, code: int
) -> None:
    (tmp_path / "proof").write_bytes(msgspec.json.encode(proof))
    (tmp_path / "keys").write_bytes(msgspec.json.encode(keys))
    done = council(Home(tmp_path / "none"), "verify", tmp_path / "proof", "--council", tmp_path / "keys")
    assert done.exit_code == code, done.output


@given(st.integers(0, 1), st.integers(0), st.binary(max_size=3))
def test_damaged_documents_prove_nothing_else(which: int, place: int, junk: bytes) -> None:
    true = (decision("acme", "globex"), COUNCIL)
    files = [bytearray(msgspec.json.encode(one)) for one in true]
    at = place % len(files[which])
    files[which][at : at + 1] = junk
    with contextlib.suppress(NotProven):
        proof, keys = read_proof(bytes(files[0])), read_council(bytes(files[1]))
        proof.verify(keys)
        assert (proof, keys) == true
