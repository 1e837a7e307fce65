"""The classes of a notebook run on Ray."""

from __future__ import annotations

from pathlib import Path

import pytest
from notebook_kit import COUNTER, MODELS, PAYER, SETUP, WAITING, notebook_in, version

from aip.client import Platform

pytestmark = [pytest.mark.ray, pytest.mark.nightly]


def test_a_notebooks_classes_run_in_cells_and_keep_their_states_keys_and_waiting_work(
    platform: Platform, tmp_path: Path
) -> None:
    def releases() -> set[Path]:
        return {path.parent for path in platform.home.code.glob("*/__notebook__.py")}

    connect, before = f"platform = aip.connect({str(platform.home.root)!r})", releases()
    update = "platform.submit(plan, {}, update=True)"
    with notebook_in(tmp_path) as kernel:
        run = kernel.run(SETUP, MODELS, version(PAYER, "one"), connect, "platform.submit(plan, {})")
        assert kernel.run("pay('a')") == ["one", 9, 1]
        id = kernel.run(WAITING, "id")

        kernel.restart()
        kernel.run(SETUP, MODELS, version(PAYER, "one"), connect, update)
        (bundle,) = releases() - before
        assert {path.name for path in bundle.glob("[!.]*.*")} == {"__notebook__.py", "tariffs.py"}
        assert kernel.run(MODELS, version(PAYER, "two"), update, "pay('a')") == ["two", 9, 2]
        assert kernel.run("platform.send_event('go:w')", f"platform.wait({id!r})") == "two"

        add = "platform.call(platform.deploy(NotebookCounter, 'ada'), 'add')"
        assert kernel.run(version(COUNTER, "one"), add) == ["one", 1]
        assert kernel.run(version(COUNTER, "two"), add) == ["two", 2]
    assert (tmp_path / "ledger.txt").read_text().split() == ["a", "w"]
    platform.cancel(run)
