"""The sections "A first example" and "Example: …" of the guides, as a reader follows them: files are written and commands typed.

A file is a code block after its name and a colon. A later block of the same name replaces it. A guide's `/tmp` is a folder of
the test.
"""

from __future__ import annotations

import getpass
import re
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from manual_kit import ROOT, STAND_IN_URL, Reader, stand_in
from ray_kit import until
from test_ray_gateway import contained

from aip import Platform
from aip.actors.launch import launcher
from aip.results.runs import RunRow
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

EXAMPLE = re.compile(r"^## (A first example|Example: [^\n]+)\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"(?:`([\w/-]+\.\w+)`:\n\n)?^(```(\w+)\n(.*?)^```)", re.MULTILINE | re.DOTALL)
EXAMPLES = {
    re.sub(r"\W+", "-", f"{page.stem} {heading.removeprefix('Example: ')}").lower(): text
    for page in sorted((ROOT / "docs" / "guides").glob("*.md"))
    for heading, text in EXAMPLE.findall(page.read_text(encoding="utf-8"))
}
GATEWAY_PORT = "8700"
# All examples take eight minutes, so CI follows these, and the night all.
IN_CI = {
    "application-a-first-example",
    "chat-a-first-example",
    "durable-a-first-example",
    "effects-charge-rent-and-book-it-once",
    "effects-write-to-your-own-database",
    "memory-a-first-example",
    "memory-a-tool-that-reads-a-file",
    "messages-run-a-workflow-on-a-schedule",
    "models-get-typed-output",
    "project-a-first-example",
    "project-run-a-plan-from-a-program",
    "sandbox-a-first-example",
    "teams-a-first-example",
}


def cases() -> Iterator[object]:
    assert EXAMPLES.keys() >= IN_CI
    for name, text in EXAMPLES.items():
        is_sandboxed = any(word in text for word in ("sandbox", "workspace", "rehears"))
        marks = [contained] * is_sandboxed + [pytest.mark.nightly] * (name not in IN_CI)
        yield pytest.param(text, id=name, marks=marks)


@pytest.fixture(scope="module")
def model_url() -> Iterator[str]:
    with stand_in() as url:
        yield url


@pytest.fixture(params=cases())
def example(request: pytest.FixtureRequest, platform: Platform) -> Iterator[str]:
    """The text of an example. Its runs end with the test, since other tests share the platform."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        text = request.param.replace(GATEWAY_PORT, str(free.getsockname()[1]))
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
    if "$ aip gateway up" not in example:
        yield platform.home
        return
    home = Home(tmp_path_factory.mktemp("home"))
    yield home
    launcher.stop(home)


@pytest.fixture
def scratch() -> Iterator[Path]:
    """Stands for `/tmp`. An example with a platform of its own has its data directory there, as `aip-home`."""
    with tempfile.TemporaryDirectory(prefix="aip-guide-") as folder:
        yield Path(folder)
        if (own := Path(folder) / "aip-home").exists():
            launcher.stop(Home(own))


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_has_only_files_and_commands(name: str) -> None:
    blocks = BLOCK.findall(EXAMPLES[name])
    assert "console" in {language for _, _, language, _ in blocks}
    assert [block for file, block, language, _ in blocks if not file and language != "console"] == []


@pytest.mark.timeout(600)
def test_an_example_prints_what_its_guide_shows(
    example: str, home_of_example: Home, model_url: str, tmp_path: Path, scratch: Path
) -> None:
    reader = Reader(tmp_path, home_of_example, getpass.getuser())
    reader.install(scratch)
    here = example.replace(STAND_IN_URL, model_url).replace("/tmp/aip-", f"{scratch}/aip-")
    for name, block, language, text in BLOCK.findall(here):
        if language == "console":
            reader.follow(block)
        elif name:
            file = reader.folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")
