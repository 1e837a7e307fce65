"""The tutorial as a reader follows it: each command of its pages is typed on a terminal, and prints what the page shows.

In a page a line `...` stands for any lines. Ids, times and amounts may differ (`VARYING`). The files of the pages are those of
examples/tutorial, which tests/docs/test_tutorial.py checks.
"""

from __future__ import annotations

import os
import pty
import re
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from aip.actors.launch import launcher
from aip.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs" / "tutorial"
STAND_IN_URL = "http://127.0.0.1:8765/v1"
PROMPT = re.compile(r"^(.*(?:\[y/[nN]\]|reason, for the agent): )(.+)$", re.MULTILINE)
VARYING = re.compile(
    r"""\b[rmc]-[0-9a-z]{18}(?:/[0-9a-f]+)?  # ids
      | (?:\d{4}-\d\d-\d\d\ )?\d+(?::\d\d)+  # times
      | [\d.,]+\ (?:ms|s|tokens|entries)\b
      | \$?0\.\d{3,}  # costs
    """,
    re.VERBOSE,
)
POLL_S = 0.05
TRIES_AFTER_RELOAD = 30


def masked(text: str) -> str:
    return "".join(
        " ".join(line.split()) + "\n" for line in VARYING.sub("*", text).splitlines() if line.strip()
    )


def is_shown(printed: str, shown: str) -> bool:
    lines = masked(shown).splitlines(keepends=True)
    pattern = "".join(r"(?:.*\n)*" if line == "...\n" else re.escape(line) for line in lines)
    return re.fullmatch(pattern, masked(printed)) is not None


def typed(page: Path) -> Iterator[tuple[str, str]]:
    """The commands of a page's console blocks, each with the output below it."""
    for block in re.findall(
        r"^```console\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
    ):
        for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, _, shown = entry.partition("\n")
            yield command, shown


class Reader:
    """A shell in a copy of examples/tutorial, with a data directory of its own."""

    def __init__(self, folder: Path, home: Home) -> None:
        self.folder = folder
        self._environment = os.environ | {
            "AIP_HOME": str(home.root),
            "LOGNAME": "ada",
            # No live views, colours or wrapped lines.
            "TERM": "dumb",
            "COLUMNS": "400",
            "LINES": "50",
        }

    def follow(self, page: str) -> None:
        folder = self.folder
        commands = list(typed(PAGES / page))
        assert commands
        before = ""
        for command, shown in commands:
            program, *words = shlex.split(command, comments=True)
            if program == "cd":
                folder = self.folder / Path(words[0]).name
                continue
            start = {"aip": [sys.executable, "-P", "-m", "aip.cli"], "python": [sys.executable]}[program]
            # Running processes take a new policy a moment after the command has returned.
            for _ in range(TRIES_AFTER_RELOAD if before.startswith("aip policy reload") else 1):
                printed = self._on_terminal([*start, *words], folder, PROMPT.findall(shown))
                if is_shown(printed, shown):
                    break
            else:
                pytest.fail(f"{page}: $ {command}\n{printed}\nbut the page shows\n{shown}")
            before = command

    def _on_terminal(self, words: list[str], folder: Path, answers: list[tuple[str, str]]) -> str:
        ours, theirs = pty.openpty()
        process = subprocess.Popen(
            words, cwd=folder, env=self._environment, stdin=theirs, stdout=theirs, stderr=theirs
        )
        printed = b""
        try:
            while True:
                has_ended = process.poll() is not None
                if select.select([ours], [], [], POLL_S)[0]:
                    printed += os.read(ours, 65_536)
                    if answers and printed.endswith(answers[0][0].encode()):
                        os.write(ours, f"{answers.pop(0)[1]}\n".encode())
                elif has_ended:
                    return printed.decode()
        finally:
            process.kill()
            process.wait()
            os.close(ours)
            os.close(theirs)


@pytest.fixture(scope="module")
def reader() -> Iterator[Reader]:
    place = Path(tempfile.mkdtemp(prefix="aip-test-"))
    folder, home = place / "tutorial", Home(place / "home")
    shutil.copytree(ROOT / "examples" / "tutorial", folder)
    stand_in = [sys.executable, folder / "model.py", "0"]
    with subprocess.Popen(stand_in, stdout=subprocess.PIPE, text=True) as model:
        try:
            url = model.stdout.readline().split()[-1]
            for plan in folder.glob("*/plan.yaml"):
                plan.write_text(plan.read_text().replace(STAND_IN_URL, url))
            yield Reader(folder, home)
        finally:
            model.terminate()
            launcher.stop(home)
            shutil.rmtree(place, ignore_errors=True)


@pytest.mark.timeout(900)
def test_the_steps_on_one_machine_print_what_their_pages_show(reader: Reader) -> None:
    for page in ("agent", "state", "plan", "model", "approval", "recovery", "policy"):
        reader.follow(f"{page}.md")


@pytest.mark.nightly
def test_the_step_on_a_cluster_prints_what_its_page_shows(reader: Reader) -> None:
    reader.follow("cluster.md")


def test_output_that_differs_from_a_page_is_found() -> None:
    assert is_shown(
        "starting\n10:00:01 quote succeeded 12 ms\n92\n", "...\n09:30:00 quote succeeded 1.5 s\n92\n"
    )
    assert not is_shown("93\n", "...\n92\n")
    assert not is_shown("paid\npaid\n", "paid\n")
