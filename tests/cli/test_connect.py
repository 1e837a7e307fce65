"""Programs name a data directory as they name any folder."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.errors import PlatformUnavailable
from aip.storage.settings import Home


@pytest.mark.parametrize("given", [str, Path, Home])
def test_connect_looks_in_the_folder_that_it_is_given(given: Callable[[Path], Any], tmp_path: Path) -> None:
    with pytest.raises(PlatformUnavailable) as raised:
        aip.connect(given(tmp_path))
    assert str(tmp_path) in str(raised.value)


def test_a_data_directory_is_made_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert Home.find("data") == Home.find("~/data") == Home(tmp_path / "data")
