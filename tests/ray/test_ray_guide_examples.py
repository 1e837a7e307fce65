"""The section "A first example" of each guide, as a reader follows it: its files are written and its commands typed, in order.

A file is a code block after its name and a colon. A later block of the same name replaces it.
"""

from __future__ import annotations

import getpass
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from manual_kit import ROOT, STAND_IN_URL, Reader, stand_in
from ray_kit import until

from aip import Platform
from aip.results.runs import RunRow

pytestmark = pytest.mark.ray

EXAMPLE = re.compile(r"^## A first example\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"(?:`([\w/-]+\.\w+)`:\n\n)?^(```(\w+)\n(.*?)^```)", re.MULTILINE | re.DOTALL)
EXAMPLES = {
    page.stem: found[1]
    for page in sorted((ROOT / "docs" / "guides").glob("*.md"))
    if (found := EXAMPLE.search(page.read_text(encoding="utf-8")))
}
# These take about ten seconds each, or more. The others must fit into a minute of CI together.
NIGHTLY = {
    "approvals",
    "budgets",
    "chat",
    "knowledge",
    "messages",
    "models",
    "rehearsals",
    "testing",
    "tools",
    "transcripts",
}


@pytest.fixture(scope="module")
def model_url() -> Iterator[str]:
    with stand_in() as url:
        yield url


@pytest.fixture(
    params=[pytest.param(one, marks=[pytest.mark.nightly] * (one in NIGHTLY)) for one in EXAMPLES]
)
def example(request: pytest.FixtureRequest, platform: Platform) -> Iterator[str]:
    """The text of an example. Its runs end with the test, since other tests share the platform."""
    text = EXAMPLES[request.param]
    plans = re.findall(r"metadata: {name: ([\w-]+)}", text)
    yield text

    def unfinished() -> list[RunRow]:
        return [run for run in platform.runs() if run["plan"] in plans and run["finished_at_s"] is None]

    for run in unfinished():
        if run["state"] == "serving":
            platform.cancel(run["run"])
    until(lambda: not unfinished())


@pytest.mark.timeout(600)
def test_the_first_example_prints_what_its_guide_shows(
    example: str, platform: Platform, model_url: str, tmp_path: Path
) -> None:
    reader = Reader(tmp_path, platform.home, getpass.getuser())
    blocks = BLOCK.findall(example)
    assert "console" in {language for _, _, language, _ in blocks}
    for name, block, language, text in blocks:
        if language == "console":
            reader.follow(block)
        else:
            assert name, f"this block is neither a file nor a command:\n{block}"
            file = reader.folder / name
            file.parent.mkdir(exist_ok=True)
            file.write_text(text.replace(STAND_IN_URL, model_url), encoding="utf-8")
