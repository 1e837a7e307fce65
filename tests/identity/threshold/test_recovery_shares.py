"""Recovery shares as people mail and retype them, and `aip keys` in a home without a platform."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given, strategies as st
from threshold_kit import DOCUMENT, World

from aip import secret
from aip.actors.keys import files
from aip.actors.keys.issuing import issuing_key
from aip.actors.keys.recovery import read_share
from aip.actors.serving.issuer import Issuer
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import Corrupt, PlatformUnavailable
from aip.identity import credential
from aip.identity.threshold.groups import ED25519
from aip.identity.threshold.recovery import BadShare, parse, text_of
from aip.storage.at_rest import sealing_of
from aip.storage.settings import RECOVERY_RECORD, SHARED_KEYS, Home

WORLD = World()
TEXT, SHARE = WORLD.texts[0], WORLD.shares[0]
CODE = TEXT.split("-----")[2]


def run(home: Home, *words: object, code: int = 0) -> str:
    done = CliRunner().invoke(aip, ["keys", *map(str, words)], obj=Session(home=home))
    assert done.exit_code == code, (done.output, done.exception)
    return " ".join((done.output if code else done.stdout).split())


def contents(home: Home) -> dict[Path, bytes]:
    return {one: one.read_bytes() for one in home.root.rglob("*") if one.is_file() and "lock" not in one.name}


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.chdir(tmp_path)
    made = Home(tmp_path / "home")
    made.make()
    return made


@pytest.fixture
def spread(home: Home) -> Home:
    """A home whose holders are lost."""
    files.store(home, files.ISSUING, asyncio.run(World().deal()))
    for person, text in zip(WORLD.recovery.people, WORLD.texts, strict=True):
        Path(person).write_text(text)
    return home


@pytest.mark.parametrize(
    "data",
    [
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        TEXT.encode("utf-16-le"),
        ("Grüße,\n> " + TEXT.replace("\n", "\n> ") + "\nAda").encode("cp1252"),
        TEXT.replace("-----", "\u2014").replace(" ", "\u00a0").encode(),
        (TEXT + TEXT).encode(),
        CODE.lower().replace("0", "o").replace("1", "l").replace(" ", "-").encode(),
    ],
    ids=["windows", "no mark", "quoted", "word processor", "quoted twice", "retyped"],
)
def test_share_is_parsed_after_mailing_or_retyping(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "share").write_bytes(data)
    assert read_share(tmp_path / "share").value == SHARE.value


@given(st.integers(0, len(TEXT)), st.integers(0, 40), st.text(max_size=5))
def test_a_changed_file_gives_the_same_share_or_an_error(at: int, cut: int, typed: str) -> None:
    with suppress(BadShare):
        assert parse(TEXT[:at] + typed + TEXT[at + cut :], SHARE.source) == SHARE


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (TEXT[:-60], "digits in place of 84"),
        (TEXT.replace("\n01", "\n02", 1), "wrong has a wrong digit"),
        (TEXT.replace("\n01", "\n0Z", 1), "'Z' in group 1"),
        ("Dear Bob", "wrong has no recovery share"),
        (TEXT + WORLD.texts[2], "several shares"),
        (WORLD.texts[1], "bob and wrong are both the share of bob"),
        (World(seed=1).texts[0], "wrong is a share of the recovery key"),
        (text_of(WORLD.recovery, 1, ED25519.scalar(1)), "wrong is not the share that was dealt"),
    ],
    ids=lambda value: value[-20:],
)
def test_a_wrong_share_is_named_and_changes_nothing(spread: Home, text: str, says: str) -> None:
    Path("wrong").write_text(text)
    before = contents(spread)
    assert says in run(spread, "recover", "bob", "wrong", code=2)
    assert contents(spread) == before


def test_a_recovered_issuing_key_signs_under_the_same_name_without_nodes(spread: Home) -> None:
    issuers, before = Issuer(spread).issuers, contents(spread)
    with pytest.raises(PlatformUnavailable, match="no platform is running"):
        issuing_key(spread).sign_document(DOCUMENT)
    assert "3 of 4 nodes" in run(spread)
    assert "bring 1 more" in run(spread, "recover", "eve", code=2)
    assert "recover the issuing key" in run(spread, "recover", "eve", "ada", "--dry-run")
    assert contents(spread) == before
    run(spread, "recover", "eve", "ada")
    credential.verify(
        Issuer(spread, clock=lambda: 1e9).status_list(), issuers, 1e9, is_revoked=lambda _: False
    )
    assert json.loads(run(spread, "-o", "json"))[0]["held_by"] == "platform/issuer.key"


@pytest.mark.parametrize(
    "damage", [lambda text: text[:-20], lambda text: text.replace('"epoch": 1', '"epoch": 2')]
)
def test_a_damaged_record_is_named_and_no_new_key_takes_its_place(spread: Home, damage) -> None:
    path = spread.root / SHARED_KEYS["issuing"]
    path.write_text(damage(path.read_text()))
    with pytest.raises(Corrupt, match=r"issuer\.json"):
        issuing_key(spread)


@pytest.mark.parametrize("order", [1, -1], ids=["sealed first", "shares first"])
def test_a_sealed_copy_opens_with_shares_in_place_of_the_owners_key(
    home: Home, order: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RECOVERED_KEY", "5" * 64)
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:RECOVERED_KEY}")
    secret.keep_in_file("TOKEN", "marmalade", home)
    for words in (["seal"], ["recovery", "--need", 2, "ada", "bob", "eve"])[::order]:
        run(home, *words)
    monkeypatch.delenv("RECOVERED_KEY")
    copy = Home(shutil.copytree(home.root, home.root.with_name("copy")))
    assert not any(b"marmalade" in data or b"5" * 64 in data for data in contents(copy).values())
    run(copy, "recover", "bob.share", "eve.share")
    assert (sealing_of(copy), secret.resolve("secret:TOKEN", copy)) == (None, "marmalade")


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("--need 1 ada bob", "cannot need 1 of 2"),
        ("--need 3 ada bob", "cannot need 3 of 2"),
        ("--need 2 ada Ada", "named twice"),
        ("--need 2 ada ../bob", "cannot name a share"),
        ("--need 2 ada taken", "exists already"),
        ("--need 2 ada bob --out home/keys", "shares in the data directory"),
    ],
)
def test_shares_are_dealt_all_or_not_at_all(home: Home, words: str, says: str) -> None:
    Path("taken.share").touch()
    assert says in run(home, "recovery", *words.split(), code=2)
    assert [one.name for one in Path().rglob("*.share")] == ["taken.share"]
    assert files.recovery_record(home) is None


def test_earlier_shares_are_replaced_only_on_purpose(home: Home) -> None:
    run(home, "recovery", "--need", 2, "ada", "bob")
    assert "--yes" in run(home, "recovery", "--need", 2, "eve", "joe", code=2)


def test_records_are_replicated_and_a_recovered_key_is_not() -> None:
    assert {treatment_of(path) for path in (*SHARED_KEYS.values(), RECOVERY_RECORD)} == {Treatment.WHOLE}
    assert treatment_of("platform/issuer.key") is Treatment.PRIVATE
