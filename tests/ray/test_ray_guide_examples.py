"""The section "A first example" of each guide, as a reader follows it: its files are written and its commands typed, in order.

A file is a code block after its name and a colon. A later block of the same name replaces it.
"""

from __future__ import annotations

import getpass
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from manual_kit import ROOT, STAND_IN_URL, Reader, stand_in
from ray_kit import until

from aip import Platform
from aip.actors.launch import launcher
from aip.results.runs import RunRow
from aip.settings import Home

pytestmark = pytest.mark.ray

EXAMPLE = re.compile(r"^## A first example\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"(?:`([\w/-]+\.\w+)`:\n\n)?^(```(\w+)\n(.*?)^```)", re.MULTILINE | re.DOTALL)
EXAMPLES = {
    page.stem: found[1]
    for page in sorted((ROOT / "docs" / "guides").glob("*.md"))
    if (found := EXAMPLE.search(page.read_text(encoding="utf-8")))
}
GATEWAY_PORT = "8700"
# These take about ten seconds each, or more. The others must fit into a minute of CI together.
NIGHTLY = {
    "approvals",
    "budgets",
    "chat",
    "console",
    "debugging",
    "front-ends",
    "knowledge",
    "messages",
    "models",
    "rehearsals",
    "testing",
    "tools",
    "transcripts",
    "triggers",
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
    with socket.create_server(("127.0.0.1", 0)) as free:
        text = EXAMPLES[request.param].replace(GATEWAY_PORT, str(free.getsockname()[1]))
    plans = re.findall(r"metadata: {name: ([\w-]+)}", text)
    yield text

    def unfinished() -> list[RunRow]:
        return [run for run in platform.runs() if run["plan"] in plans and run["finished_at_s"] is None]

    for run in unfinished():
        if run["state"] == "serving":
            platform.cancel(run["run"])
    until(lambda: not unfinished())


@pytest.fixture
def home_of_example(
    example: str, platform: Platform, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Home]:
    """An example that opens a gateway has a platform of its own."""
    if "aip gateway up" not in example:
        yield platform.home
        return
    home = Home(tmp_path_factory.mktemp("home"))
    yield home
    launcher.stop(home)


@pytest.mark.timeout(600)
def test_the_first_example_prints_what_its_guide_shows(
    example: str, home_of_example: Home, model_url: str, tmp_path: Path
) -> None:
    reader = Reader(tmp_path, home_of_example, getpass.getuser())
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
