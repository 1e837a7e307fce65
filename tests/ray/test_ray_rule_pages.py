"""The examples of the concepts and of the reference on effects, as a reader follows them."""

from __future__ import annotations

import getpass
from pathlib import Path

import pytest
from manual_kit import ROOT, Reader
from ray_kit import until
from test_ray_guide_examples import BLOCK

from aip import Platform
from aip.results.runs import RunRow
from aip.storage.settings import Home

pytestmark = pytest.mark.ray


def follow(page: str, reader: Reader) -> None:
    blocks = BLOCK.findall((ROOT / "docs" / page).read_text(encoding="utf-8"))
    assert "console" in {language for _, _, language, _ in blocks}
    for name, block, language, text in blocks:
        if language == "console":
            reader.follow(block)
        elif name:
            (reader.folder / name).write_text(text, encoding="utf-8")


def test_an_example_prints_what_its_page_shows(tmp_path: Path) -> None:
    (folder := tmp_path / "project").mkdir()
    follow("reference/runtime.md", Reader(folder, Home(tmp_path / "home")))


@pytest.mark.timeout(600)
def test_the_concepts_print_what_they_show_embedded_and_on_ray(platform: Platform, tmp_path: Path) -> None:
    def unfinished() -> list[RunRow]:
        return [run for run in platform.runs() if run["plan"] == "boutique" and run["finished_at_s"] is None]

    def waiting() -> list:
        return [row for row in platform.approvals(all=True) if "boutique" in str(row)]

    try:
        follow("concepts.md", Reader(tmp_path, platform.home, getpass.getuser()))
    finally:  # Other tests share the platform.
        for row in waiting():
            platform.cancel_message(row["id"].partition("/")[0])
        for run in unfinished():
            platform.cancel(run["run"])
        until(lambda: not unfinished() and not waiting())
