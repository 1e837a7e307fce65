"""aip.yaml in the encodings that editors use."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.storage.settings import Home, file


def test_settings_are_read_as_they_were_saved(tmp_path: Path) -> None:
    (tmp_path / file.FILE).write_text("audit: {}\n", encoding="utf-16")
    assert file.read(Home(tmp_path)).values == {"audit": {}}


def test_a_lookalike_character_is_named(tmp_path: Path) -> None:
    (tmp_path / file.FILE).write_text("audit:\u00a0{}\n# more\n", encoding="utf-8")
    with pytest.raises(file.SettingsInvalid, match=r"aip.yaml:1:7: here is a no-break space"):
        file.read(Home(tmp_path))
