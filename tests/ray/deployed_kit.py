"""An application with a ledger outside the platform, which a test deploys, restarts and kills on any host."""

from __future__ import annotations

import json
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from hosts_kit import hosting
from ray_kit import CommandLine

import aip
from aip.actors.launch import launcher
from aip.storage.settings import Home

FORMS = ["embedded", "ray", pytest.param("database", marks=pytest.mark.nightly)]
# Each module of agents begins with this. `note` appends a line to the ledger.
HEAD = """
import dataclasses, json, os, signal, time
from pathlib import Path
import aip

OUTSIDE = Path({outside!r})
RELEASE = {release}

def note(*what):
    with (OUTSIDE / "ledger").open("a") as ledger:
        print(json.dumps(what), file=ledger)
"""


class Deployed:
    def __init__(self, stack: ExitStack, folder: Path, form: str, files: dict[str, str], **settings) -> None:
        """`files` has `plan.yaml` and one module of agents. `settings` become aip.yaml."""
        # This process stays attached to a database, and may note its end in the folder while that is removed.
        scratch = tempfile.TemporaryDirectory(prefix="aip-test-", ignore_cleanup_errors=True)
        self.home = Home(Path(stack.enter_context(scratch)))
        stack.callback(launcher.stop, self.home, drain_s=None)
        self.form, self.outside, self.files = form, folder, dict(files)
        self.plan = folder / "app" / "plan.yaml"
        self.plan.parent.mkdir()
        (folder / "ledger").touch()
        self.home.make()
        if settings:
            (self.home.root / "aip.yaml").write_text(json.dumps(settings))
        self.write(1)
        self.aip = CommandLine(self.home)
        self.host = stack.enter_context(hosting(form, self.home, self.plan))
        if form == "database" and settings:
            self.host.settings = json.dumps(settings)
        self.host.start()
        self.platform = stack.enter_context(aip.connect(self.home, lazy=True))

    def write(self, release: int) -> None:
        for name, text in self.files.items():
            head = HEAD.format(outside=str(self.outside), release=release) if name.endswith(".py") else ""
            self.plan.with_name(name).write_text(head + text)

    def deploy(self, release: int) -> None:
        self.write(release)
        if self.form == "ray":
            self.platform.submit(self.plan, {}, update=True)
        else:
            self.restart()

    def restart(self) -> None:
        self.host.stop()
        self.host.start()

    def noted(self, first: str) -> list[list]:
        """Return the rest of each line of the ledger that begins with `first`."""
        lines = map(json.loads, (self.outside / "ledger").read_text().split("\n")[:-1])
        return [rest for word, *rest in lines if word == first]
