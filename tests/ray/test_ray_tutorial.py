"""The tutorial as a reader follows it: each command of its pages is typed on a terminal, and prints what the page shows.

The files of the pages are those of examples/tutorial, which tests/docs/test_tutorial.py checks.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from manual_kit import ROOT, STAND_IN_URL, Reader, is_shown, stand_in

from aip.actors.launch import launcher
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

PAGES = ROOT / "docs" / "tutorial"
STEPS = ("agent", "state", "plan", "model", "approval", "recovery", "policy")
STEPS_IN_CI = 3  # All steps together take three minutes, so the later ones run at night.


@pytest.fixture(scope="module")
def reader() -> Iterator[Reader]:
    place = Path(tempfile.mkdtemp(prefix="aip-test-"))
    folder, home = place / "tutorial", Home(place / "home")
    shutil.copytree(ROOT / "examples" / "tutorial", folder)
    with stand_in() as url:
        try:
            for plan in folder.glob("*/plan.yaml"):
                plan.write_text(plan.read_text().replace(STAND_IN_URL, url))
            yield Reader(folder, home)
        finally:
            launcher.stop(home)
            shutil.rmtree(place, ignore_errors=True)


@pytest.mark.timeout(900)
def test_the_steps_on_one_machine_print_what_their_pages_show(reader: Reader, thorough: bool) -> None:
    for page in STEPS if thorough else STEPS[:STEPS_IN_CI]:
        reader.follow((PAGES / f"{page}.md").read_text(encoding="utf-8"))


@pytest.mark.nightly
def test_the_step_on_a_cluster_prints_what_its_page_shows(reader: Reader) -> None:
    reader.follow((PAGES / "cluster.md").read_text(encoding="utf-8"))


def test_output_that_differs_from_a_page_is_found() -> None:
    assert is_shown(
        "starting\n10:00:01 quote succeeded 12 ms\n92\n", "...\n09:30:00 quote succeeded 1.5 s\n92\n"
    )
    assert not is_shown("93\n", "...\n92\n")
    assert not is_shown("paid\npaid\n", "paid\n")
