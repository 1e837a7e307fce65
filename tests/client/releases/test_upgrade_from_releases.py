"""What `aip upgrade` takes on a platform that trusts a team, and on one that does not."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from team import Team

from aip.client import Platform
from aip.client.deployment.releases import ReleaseRefused, root_file
from aip.errors import Denied


@pytest.fixture
def upgraded(team: Team, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Upgrades the team's platform, and returns the code that its agents would get."""

    def record(_: Any, folder: Path, *rest: Any, **options: Any) -> list[str]:
        return [(folder / "agents.py").read_text()]

    monkeypatch.setattr("aip.client.deployment.upgrade.upgrade", record)
    platform: Any = SimpleNamespace(home=team.home)
    return lambda source: Platform.upgrade(platform, source)


def test_a_platform_with_a_trust_root_accepts_only_signed_releases(team: Team, upgraded: Any) -> None:
    """A7."""
    assert upgraded(team.code) == ["TEXT = 'first'\n"]
    team.release("signed", "ada")
    team.trust()
    team.write("unsigned")
    assert upgraded(team.folder.as_uri()) == ["TEXT = 'signed'\n"]
    with pytest.raises(Denied, match="signed releases only"):
        upgraded(team.code)


def test_a_refused_release_changes_nothing(team: Team, upgraded: Any) -> None:
    team.release("signed", "ada")
    team.trust()
    next((team.folder / "targets").iterdir()).write_bytes(b"")
    with pytest.raises(ReleaseRefused):
        upgraded(team.folder.as_uri())


def test_a_root_that_cannot_be_read_still_forbids_other_code(team: Team, upgraded: Any) -> None:
    root_file(team.home).parent.mkdir(parents=True)
    root_file(team.home).symlink_to("gone")
    with pytest.raises(Denied):
        upgraded(team.code)
