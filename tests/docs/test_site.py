"""The manual as a whole: its site builds, and each page can be found."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
CONFIG = ROOT / "configs" / "zensical.toml"
PAGES = sorted(str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md"))


def build(folder: Path) -> subprocess.CompletedProcess[str]:
    """Build the pages in `folder/docs` as `scripts/docs` does."""
    shutil.copy(CONFIG, folder)
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_the_site_builds_without_a_broken_link_and_has_a_search(tmp_path: Path) -> None:
    shutil.copytree(DOCS, tmp_path / "docs")
    done = build(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    searched = (tmp_path / "site" / "search.json").read_text(encoding="utf-8")
    guides = [page.removesuffix(".md") for page in PAGES if page.startswith("guides/")]
    assert guides
    assert [guide for guide in guides if guide not in searched] == []
    assert "../models/" in (tmp_path / "site/guides/budgets/index.html").read_text(encoding="utf-8")


def test_a_link_to_a_missing_heading_fails_the_build(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "index.md").write_text("# Start\n\n[Terms](glossary.md#missing)\n")
    (tmp_path / "docs" / "glossary.md").write_text("# Glossary\n")
    done = build(tmp_path)
    assert done.returncode != 0
    assert "anchor" in done.stdout + done.stderr


def test_every_page_is_in_the_navigation_once() -> None:
    sections = tomllib.loads(CONFIG.read_text(encoding="utf-8"))["project"]["nav"]
    assert sorted(page for section in sections for pages in section.values() for page in pages) == PAGES
