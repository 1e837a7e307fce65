"""The examples of the pages on effects and on aip/v1, as a reader follows them."""

from __future__ import annotations

from pathlib import Path

import pytest
from manual_kit import ROOT, Reader
from test_ray_guide_examples import BLOCK

from aip.storage.settings import Home

pytestmark = pytest.mark.ray


@pytest.mark.parametrize("page", ["concepts.md", "reference/aip-v1.md"])
def test_an_example_prints_what_its_page_shows(page: str, tmp_path: Path) -> None:
    (folder := tmp_path / "project").mkdir()
    reader = Reader(folder, Home(tmp_path / "home"))
    blocks = BLOCK.findall((ROOT / "docs" / page).read_text(encoding="utf-8"))
    assert "console" in {language for _, _, language, _ in blocks}
    for name, block, language, text in blocks:
        if language == "console":
            reader.follow(block)
        elif name:
            (folder / name).write_text(text, encoding="utf-8")
