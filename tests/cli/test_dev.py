"""`aip dev` without a platform: its plan, saved edits, and the inspection of their code."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from aip.cli.dev import plan_file
from aip.cli.dev.loop import Edits
from aip.compute.inspection import inspect_code
from aip.compute.inspection_server import serving
from aip.errors import NotFound, PlanInvalid, UsageError

AGENT = "import aip\nclass A(aip.Agent):\n    @aip.capability\n    async def {}(self) -> None: ...\n"


def test_a_folder_means_its_plan_yaml_or_its_only_plan(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="no folder or plan"):
        plan_file(tmp_path / "desk")
    (tmp_path / "gateway.yaml").write_text("origins: []\n")
    with pytest.raises(NotFound, match="no plan in"):
        plan_file(tmp_path)
    (tmp_path / "desk.yml").write_text("kind: Plan\nagents: [broken")
    assert plan_file(tmp_path) == tmp_path / "desk.yml"
    (tmp_path / "shop.yaml").write_text('apiVersion: aip/v3\nkind: "Plan"\n')
    with pytest.raises(UsageError, match=r"several plans: desk\.yml, shop\.yaml"):
        plan_file(tmp_path)
    assert plan_file(tmp_path / "shop.yaml") == tmp_path / "shop.yaml"
    (tmp_path / "plan.yaml").touch()
    assert plan_file(tmp_path) == tmp_path / "plan.yaml"


def edits_of(folder: Path, *steps: Callable[[], object]) -> Edits:
    """Each step happens in one pause of the watcher."""
    left = iter(steps)
    return Edits(folder, lambda _: next(left, lambda: None)())


def test_a_save_by_rename_and_a_burst_of_files_are_one_edit(tmp_path: Path) -> None:
    file, prompt = tmp_path / "agents.py", tmp_path / "prompts" / "support.md"
    file.write_text("1")
    prompt.parent.mkdir()
    edits = edits_of(
        tmp_path,
        lambda: file.rename(tmp_path / "agents.py~"),
        file.touch,
        lambda: file.write_text("22"),
        lambda: prompt.write_text("Be brief."),
    )
    assert edits.poll() == ["agents.py", "prompts/support.md"]
    assert edits.poll() == []
    prompt.unlink()
    assert edits.poll() == ["prompts/support.md"]


def test_a_file_that_is_replaced_with_the_same_size_and_time_is_an_edit(tmp_path: Path) -> None:
    for name in ("agents.py", ".new"):
        (tmp_path / name).write_text(name[:3])
        os.utime(tmp_path / name, (1, 1))
    edits = edits_of(tmp_path, lambda: (tmp_path / ".new").replace(tmp_path / "agents.py"))
    assert edits.poll() == ["agents.py"]


def test_files_of_editors_and_of_running_programs_are_no_edits(tmp_path: Path) -> None:
    edits = edits_of(tmp_path)
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / ".#agents.py").symlink_to("ada@host.123")
    names = (
        ".agents.py.swp agents.py.swx agents.py~ #agents.py# 4913 agents.py___jb_tmp___ agents.py.tmp.81.17"
    )
    for name in (*names.split(), "dev.log", "shop.db-wal", "__pycache__/agents.cpython-311.pyc"):
        (tmp_path / name).write_text("x")
    assert edits.poll() == []


def test_a_file_that_never_stops_changing_does_not_hold_up_an_edit(tmp_path: Path) -> None:
    with (tmp_path / "counter.txt").open("ab", buffering=0) as counter:
        edits = Edits(tmp_path, lambda _: counter.write(b"x"))
        (tmp_path / "agents.py").touch()
        assert edits.poll() == ["agents.py", "counter.txt"]


def test_the_server_inspects_each_version_anew_and_outlives_broken_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def capabilities(source: str) -> list[str]:
        (tmp_path / "agents.py").write_text(source)
        return list(inspect_code(tmp_path, ["agents:A"])["agents:A"]["capabilities"])

    with serving():
        with pytest.raises(PlanInvalid, match=r"ended the interpreter \(exit 3\)"):
            capabilities("import os; os._exit(3)")
        monkeypatch.delattr(subprocess, "run")  # No interpreter is started from here on.
        assert capabilities(AGENT.format("one") + "print(0, flush=True)") == ["one"]
        with pytest.raises(PlanInvalid, match="NameError") as broken:
            capabilities("import aip\nmissing\n")
        assert broken.value.details["location"] == "agents.py:2"
        assert capabilities(AGENT.format("two")) == ["two"]
