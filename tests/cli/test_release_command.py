"""`aip release key | make | publish | root`."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from platform_double import Double

Type = Callable[..., Result]


@pytest.fixture
def rows(typed: Type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[dict[str, Any]]]:
    """Types `aip release …` in a folder with code, and reads the table."""
    monkeypatch.chdir(tmp_path)
    Path("code").mkdir()
    Path("code/agents.py").write_text("")

    def read(words: str) -> list[dict[str, Any]]:
        result = typed(f"release {words} -o json")
        assert result.exit_code == 0, result.stderr
        found: list[dict[str, Any]] = json.loads(result.stdout)
        return found

    return read


def test_a_release_is_made_and_published(typed: Type, rows: Callable[..., list[dict[str, Any]]]) -> None:
    made = json.loads(typed("release key ada.pem -o json").stdout)
    assert (made["key"], made["public"]) == ("ada.pem", "ada.pub.pem")
    found = rows("make code releases --key ada.pem")
    assert [(one["part"], one["state"], one["signed_by"]) for one in found] == [
        ("root", "ready", [made["id"]]),
        ("release", "ready", [made["id"]]),
    ]
    result = typed("release publish releases --key ada.pem --expires 7d")
    assert result.stdout.splitlines()[3].split()[:3] == ["timestamp", "1", "published"]
    assert "releases/metadata/1.root.json" in result.stderr
    assert rows("publish releases --key ada.pem")[2]["version"] == 2


def test_a_new_root_is_drafted_looked_at_and_signed(
    typed: Type, rows: Callable[..., list[dict[str, Any]]]
) -> None:
    for name in ("ada", "bob"):
        typed(f"release key {name}.pem")
    assert "aip release make" in typed("release root releases").stderr
    assert not Path("releases").exists()
    rows("make code releases --key ada.pem")
    rows("publish releases --key ada.pem")
    rows("root releases --signer ada.pub.pem --signer bob.pub.pem --key ada.pem")
    assert [one["state"] for one in rows("root releases")] == ["published", "draft", "published", "published"]
    rows("root releases --key bob.pem")
    result = typed("release publish releases --key ada.pem")
    assert "a draft waits: release 1 is signed by ada:" in result.stderr


def test_an_encrypted_key_takes_its_passphrase_from_stdin(
    typed: Type, rows: Callable[..., list[dict[str, Any]]]
) -> None:
    words = "correct horse battery\n"
    assert typed("release key ada.pem --passphrase", input=words).exit_code == 0
    make = "release make code releases --key ada.pem"
    assert typed(make, input=words).exit_code == 0
    for wrong in ("", "another one\n"):
        result = typed(make, input=wrong)
        assert result.exit_code == 2
        assert "passphrase" in result.stderr


def test_without_the_library_the_command_says_what_to_install(
    typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.client.deployment.releases.find_spec", lambda _: None)
    for words in ("key ada.pem", "root releases", "publish releases --key ada.pem"):
        result = typed(f"release {words}")
        assert result.exit_code == 2
        assert "agent-infrastructure-platform[releases]" in result.stderr


def test_an_upgrade_names_a_folder_or_a_repository(typed: Type, platform: Double, tmp_path: Path) -> None:
    platform.answer = []
    for words, code, entry in (
        (f"--from {tmp_path}", tmp_path.as_uri(), ""),
        (
            "agents:Guestbook --from https://example.com/releases/",
            "https://example.com/releases",
            "agents:Guestbook",
        ),
    ):
        assert typed(f"upgrade {words}").exit_code == 0
        assert ("upgrade", code, entry, False) in platform.acts
    for words in ("upgrade", f"upgrade {tmp_path} --from {tmp_path}", "upgrade --from nowhere"):
        assert typed(words).exit_code == 2
