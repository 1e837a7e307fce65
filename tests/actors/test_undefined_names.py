"""The typos for which an update is refused (semantics R14), and the code that only looks like one."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.actors.records.pool import SANDBOXED, PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec
from aip.actors.root.undefined_names import refuse_new_typos, undefined_names
from aip.errors import PlanInvalid
from aip.storage.settings import Home


def found(folder: Path, files: dict[str, str]) -> list[tuple[str, str, int]]:
    for name, source in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    return sorted(undefined_names(folder, ["agents"]))


@pytest.mark.parametrize(
    ("source", "name", "line"),
    [
        ("VERSION = 1\nclass A:\n def text(self):\n  return f'{VERSOIN}'", "VERSOIN", 4),
        ("def pay(number):\n x = 1\n return [nmuber for _ in 'ab']", "nmuber", 3),
        ("def pay():\n return json.dumps(1)", "json", 2),
        ("class A:\n rate = 1\n def pay(self):\n  return rate", "rate", 4),
    ],
)
def test_an_undefined_name_is_found(tmp_path: Path, source: str, name: str, line: int) -> None:
    assert found(tmp_path, {"agents.py": source}) == [("agents.py", name, line)]


@pytest.mark.parametrize(
    "source",
    [
        "def a():\n return b(), B, len(__file__), __class__\nasync def b(): ...\nclass B: ...",
        "def a():\n global db\n db = 1\ndef b():\n return db",
        "def a():\n global os\n import os\ndef b():\n return os",
        "def a(x):\n def b():\n  return x\n return [y for y in x if (z := y)], z",
        "[last := one for one in 'ab']\ndef a():\n return last",
        "def top(x):\n y = x\n return y",
        "try:\n import fast as f\nexcept ImportError:\n pass\ndef a():\n return f",
        "def a():\n x: Missing = 1\n return x",
        "from __future__ import annotations\ndef a():\n def b(x: Missing) -> Missing: ...",
        "from os.path import *\ndef a():\n return join",
        "globals()['late'] = 1\ndef a():\n return late",
        "import sys\nsetattr(sys.modules[__name__], 'late', 1)\ndef a():\n return late",
        "def a():\n try:\n  return get_ipython()\n except NameError:\n  return None",
        "def a():\n return _('translated'), '\\d'",
        "def a():\n try:\n  return get_ipython()\n except Exception:\n  return None",
        "def a(:",
        "(" * 10_000,
    ],
)
def test_valid_code_is_not_flagged(tmp_path: Path, source: str) -> None:
    assert found(tmp_path, {"agents.py": source}) == []


def test_only_modules_that_the_agents_import_are_read(tmp_path: Path) -> None:
    typo = "def a():\n return typo\n"
    files = {
        "agents.py": "import json, agents\ndef a():\n from bank import pay\n from ..... import far",
        "bank/__init__.py": typo,
        "bank/pay.py": "from . import rates\nfrom .fees import fee",
        "bank/rates.py": typo,
        "bank/fees.py": typo,
        "bank/unused.py": typo,
        "scratch.py": typo,
    }
    assert [one[0] for one in found(tmp_path, files)] == ["bank/__init__.py", "bank/fees.py", "bank/rates.py"]


@pytest.mark.parametrize("is_sandboxed", [False, True])
def test_an_update_is_refused_only_for_the_names_that_it_adds(tmp_path: Path, is_sandboxed: bool) -> None:
    home = Home(tmp_path)

    def version(bundle: str, names: str) -> RunSpec:
        (folder := home.code / bundle).mkdir(parents=True)
        (folder / "agents.py").write_text(f"def a():\n return {names}")
        inner = {"a@1": {"entry": "agents:A", "code_root": str(folder)}}
        pool = PoolSpec("1", {"a@1": "agents:A"}, str(folder))
        pool = PoolSpec("1", {"a@1": SANDBOXED}, "", configs=inner) if is_sandboxed else pool
        return RunSpec("r-1", b"", "plan.yaml", b"", {}, [PoolUse(pool, {})], "user:ada", 0.0)

    running = version("one", "old")
    refuse_new_typos(home, running, version("two", "old + 1"))
    with pytest.raises(PlanInvalid, match=r"changed: agents\.py:2: 'new'$"):
        refuse_new_typos(home, running, version("three", "old + new"))
