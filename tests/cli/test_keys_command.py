"""`aip keys seal | open`, and what `aip doctor` and the start of a platform say about a sealed home."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from click.testing import Result

from aip import secret
from aip.actors.launch import launcher
from aip.cli import doctor_facts
from aip.storage import at_rest
from aip.storage.settings import Home

Type = Callable[..., Result]


@pytest.fixture(autouse=True)
def no_keyring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.storage.at_rest.from_keyring", lambda _: "")
    at_rest._in_keyring.cache_clear()


def test_a_home_is_sealed_and_opened(typed: Type, home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    secret.keep_in_file("A", "known", home)
    refused = typed("keys seal")
    assert refused.exit_code == 2
    assert "at_rest: {key: secret:HOME_KEY}" in refused.stderr

    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    assert "export HOME_KEY" in typed("keys seal").stderr
    assert doctor_facts._sealing(home) == (
        "",
        "aip.yaml has a key, HOME_KEY, but this data directory is not encrypted yet",
    )
    monkeypatch.setenv("HOME_KEY", "5e" * 32)
    assert '"sealed": 1' in typed("keys seal -o json").stdout
    assert b"known" not in (home.root / "secrets" / "A").read_bytes()
    assert doctor_facts._sealing(home) == ("HOME_KEY", "")
    (home.root / "secrets" / "B").write_text("by hand")
    assert doctor_facts._sealing(home) == (
        "HOME_KEY",
        "this data directory is encrypted, but secrets/B is unencrypted on disk",
    )

    assert "remove `at_rest`" in typed("keys open").stderr
    (home.root / "aip.yaml").unlink()
    assert typed("keys open").exit_code == 0
    assert (home.root / "secrets" / "A").read_text() == "known"
    assert doctor_facts._sealing(home) == ("", "")


def test_no_platform_starts_without_the_key_of_its_home(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.make()
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    with pytest.raises(at_rest.HomeKeyNeeded):
        launcher.start(home)
    assert launcher.read_record(home) is None


@pytest.mark.parametrize("key", ["HOME_KEY", "secret:", "secret:a b"])
def test_a_key_in_the_settings_is_a_reference(key: str, typed: Type, home: Home) -> None:
    home.make()
    (home.root / "aip.yaml").write_text(f"at_rest: {{key: '{key}'}}")
    refused = typed("settings check")
    assert refused.exit_code == 2
    assert "secret:NAME" in refused.stderr
