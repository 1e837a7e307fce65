"""A home whose keys are with its nodes, while no platform runs. `format-1.json` has its files, and is never written again."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from aip import secret
from aip.actors.keys import files
from aip.actors.keys.issuing import issuing_key
from aip.actors.keys.recovery import Recovered
from aip.actors.launch import keys, launcher
from aip.actors.launch.ray_head import LaunchOptions
from aip.base.system.private_file import write_private
from aip.errors import Corrupt, Unavailable, UsageError
from aip.identity.threshold.holder import Holding
from aip.identity.threshold.recovery import parse
from aip.storage.at_rest import memory
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import RECOVERY_RECORD, Home

STORED = json.loads(Path(__file__).with_name("format-1.json").read_text())


@pytest.fixture
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setattr(memory, "SHARED_MEMORY", tmp_path)
    home = Home(tmp_path / "home")
    home.make()
    (home.root / "aip.yaml").write_text("at_rest: {key: nodes}")
    return home


@pytest.fixture
def home(empty: Home) -> Home:
    for folder in ("keys", "secrets", "platform"):
        (empty.root / folder).mkdir(mode=0o700, exist_ok=True)
    for name, record in STORED["keys"].items():
        write_private(empty.root / "keys" / name, json.dumps(record))
    write_private(empty.root / "secrets" / "TOKEN", bytes.fromhex(STORED["secret"]))
    return empty


def test_stored_records_and_shares_still_recover_both_keys_of_format_1(home: Home) -> None:
    public = issuing_key(home).public_key()
    assert msgspec.convert(STORED["holding"], Holding).record == files.record_of(home, files.ISSUING)
    Recovered(home, [parse(text, "share") for text in STORED["shares"]], None).restore(lambda: None)
    assert (home.shared_keys, issuing_key(home).public_key()) == ([], public)
    assert secret.resolve("secret:TOKEN", home) == "marmalade"


def test_nothing_is_sealed_for_a_damaged_recovery_key(home: Home) -> None:
    path = home.root / RECOVERY_RECORD
    path.write_text(path.read_text().replace('"bob"', '"bib"'))
    with pytest.raises(Corrupt, match=r"recovery\.json is damaged"):
        files.require_recovery(home)


def test_no_ray_starts_before_there_are_recovery_shares(empty: Home) -> None:
    with pytest.raises(UsageError, match="no recovery shares"):
        launcher.start(empty)


def test_no_ray_starts_with_another_key_in_the_settings(home: Home) -> None:
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:nodes}")
    with pytest.raises(HomeKeyNeeded, match="encrypted with the key of the nodes"):
        launcher.start(home)


def test_no_actor_starts_after_a_start_that_was_killed_before_it_sealed(empty: Home) -> None:
    memory.keep(empty, "5" * 64)
    with pytest.raises(UsageError, match="did not obtain the key"):
        keys.refuse_unfinished(empty)


@pytest.mark.parametrize(("asked", "nodes"), [({}, 6), ({"nodes": 3}, 3), ({"address": "auto"}, 0)])
def test_an_embedded_start_brings_the_nodes_that_have_shares(home: Home, asked: dict, nodes: int) -> None:
    (folder := Path(f"{home.root}.nodes/6/shares/0011223344556677")).mkdir(parents=True)
    (folder / "share.json").touch()
    assert keys.with_holders(home, LaunchOptions(**asked), LaunchOptions(**asked)).nodes == nodes


def test_the_key_in_memory_is_for_one_home_and_one_account(empty: Home, tmp_path: Path) -> None:
    memory.keep(empty, "key")
    assert (memory.read(empty), memory.read(Home(tmp_path / "copy"))) == ("key", "")
    next(tmp_path.glob("aip-*")).chmod(0o777)
    assert not memory.read(empty)
    with pytest.raises(Unavailable, match="not private to this user"):
        memory.keep(empty, "key")
