"""A reader of the manual, who types each command of a page on a terminal and expects the output that the page shows.

In a page a line `...` stands for any lines. Ids, times and amounts may differ (`VARYING`).
"""

from __future__ import annotations

import os
import pty
import re
import select
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from aip.storage.settings import Home

ROOT = Path(__file__).parents[2]
STAND_IN_URL = "http://127.0.0.1:8765/v1"
PROMPT = re.compile(r"^(.*(?:\[y/[nN]\]|reason, for the agent): )(.+)$", re.MULTILINE)
VARYING = re.compile(
    r"""\b[rmc]-[0-9a-z]{18}(?:/[0-9a-f]+)?  # ids
      | \bw-[0-9a-f]{32} | \bsha256:[0-9a-f]{64} | \bguard\.\w+[/:][0-9a-f]+  # of work, policies and guarded programs
      | (?<=@)[0-9a-f]{12}(?=/)  # the code's digest in an address
      | (?:\d{4}-\d\d-\d\d[\ T])?\d+(?::\d\d)+  # times
      | [\d.,]+\ (?:ms|s|tokens|entries)\b
      | \bin\ [\d.]+s\b(?:\ \([\d:]+\))?  # pytest's duration
      | \$?0\.\d{3,}  # costs
      | \baip_[0-9a-f]{12}_\S+ | (?<=\#code=)\S+  # keys, and codes to sign in
      | \b\d+\ tests(?::\ \d+)?  # the shipped policy's
    """,
    re.VERBOSE,
)
MESSAGE = re.compile(r"\bm-[0-9a-z]{18}")
KEY = re.compile(r"\baip_[0-9a-f]{12}_\S+")
PROGRAMS = {"aip": [sys.executable, "-P", "-m", "aip.cli"], "python": [sys.executable]}
POLL_S = 0.05
TRIES_IF_EARLY = 100


def masked(text: str) -> str:
    return "".join(
        " ".join(line.split()) + "\n" for line in VARYING.sub("*", text).splitlines() if line.strip()
    )


def is_shown(printed: str, shown: str) -> bool:
    lines = masked(shown).splitlines(keepends=True)
    pattern = "".join(r"(?:.*\n)*" if line == "...\n" else re.escape(line) for line in lines)
    return re.fullmatch(pattern, masked(printed)) is not None


@contextmanager
def stand_in() -> Iterator[str]:
    """The URL of the tutorial's stand-in for a model, on a free port."""
    words = [sys.executable, ROOT / "examples" / "tutorial" / "model.py", "0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as model:
        try:
            yield model.stdout.readline().split()[-1]
        finally:
            model.terminate()


def typed(text: str) -> Iterator[tuple[str, str]]:
    """The commands of a text's console blocks, each with the output below it."""
    for block in re.findall(r"^```console\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, _, shown = entry.partition("\n")
            yield command, shown


class Reader:
    """A shell in a folder, with a data directory. `account` is the platform's owner, whom the pages call ada."""

    def __init__(self, folder: Path, home: Home, account: str = "ada") -> None:
        self.folder = folder
        self._account = account
        self._messages: dict[str, str] = {}  # The ids of real messages, by those that a page shows.
        self._key = ""  # The last key that a command has printed.
        self._environment = os.environ | {
            "AIP_HOME": str(home.root),
            "LOGNAME": account,
            # No live views, colours or wrapped lines.
            "TERM": "dumb",
            "COLUMNS": "400",
            "LINES": "50",
        }

    def install(self, folder: Path) -> None:
        """Put `aip` and `python` on the PATH, for the programs that a page starts."""
        for name, words in PROGRAMS.items():
            (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            (folder / name).chmod(0o700)
        self._environment["PATH"] = f"{folder}{os.pathsep}{self._environment['PATH']}"

    def follow(self, text: str) -> None:
        folder, before = self.folder, ""
        commands = list(typed(text))
        assert commands
        for command, shown in commands:
            real = MESSAGE.sub(lambda found: self._messages.get(found[0], found[0]), command)
            program, *words = shlex.split(real, comments=True)
            if program == "cd":
                folder = self.folder / Path(words[0]).name
                continue
            if program == "export":
                for name, _, value in (word.partition("=") for word in words):
                    self._environment[name] = KEY.sub(self._key, value)
                continue
            pipe = []
            if program == "echo":
                line, _, program, *words = words
                pipe = ["sh", "-c", 'echo "$0" | "$@"', line]
            start = PROGRAMS.get(program, [program])
            is_early = command.startswith("aip messages show")  # Messages are handled in the background.
            for _ in range(TRIES_IF_EARLY if is_early else 1):
                printed = self._on_terminal([*pipe, *start, *words], folder, PROMPT.findall(shown))
                if is_shown(printed, shown.replace("user:ada", f"user:{self._account}")):
                    break
            else:
                pytest.fail(f"{before}$ {command}\n{printed}\nbut the page shows\n{shown}")
            before = f"$ {command}\n{printed}\n"
            if MESSAGE.fullmatch(shown.strip()):
                self._messages[shown.strip()] = printed.strip()
            if key := KEY.search(printed):
                self._key = key[0]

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
