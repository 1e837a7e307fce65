"""`scripts/test` repeats only tests that are marked as sensitive to load, and its last lines hide no failure."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import load_sensitive
import pytest

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent / "scripts"))
import test_main as runner  # noqa: E402

TESTS = """
import os
from pathlib import Path

import pytest

def is_first(name):
    with open(name, "a") as runs:
        runs.write("x")
    return Path(name).read_text() == "x"

@pytest.fixture
def untidy():
    yield
    raise OSError("left behind")

def test_good(): pass
def test_skipped(): pytest.skip()
def test_race(): assert not is_first("race")
def test_untidy(untidy): pass
def test_crash(): os._exit(1)

@pytest.mark.load_sensitive
@pytest.mark.parametrize("name", ["a b", "c::d"])
def test_late(name): assert not is_first(name)

@pytest.mark.load_sensitive
def test_broken(): assert is_first("broken") is None

@pytest.mark.load_sensitive
def test_evasive():
    assert not is_first("evasive")
    pytest.skip()
"""
REPEATED = "test: repeated, since it is sensitive to load: test_it.py::"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -q --strict-markers\n")
    (tmp_path / "test_it.py").write_text(TESTS)
    shutil.copy(load_sensitive.__file__, tmp_path / "conftest.py")
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def run(*names: str) -> int:
    return runner.run([runner.Part("some", [f"test_it.py::test_{name}" for name in names])])


def test_a_marked_test_that_passes_alone_is_named_and_counts_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("good", "skipped", "late") == 0
    assert capsys.readouterr().out.splitlines()[-3:] == [
        f"{REPEATED}test_late[a b]: failed, then passed alone",
        f"{REPEATED}test_late[c::d]: failed, then passed alone",
        "test: 3 passed, 0 failed, 1 skipped",
    ]


def test_an_unmarked_test_is_not_repeated_and_fails_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("race", "untidy", "late") == 1
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "test: failed: test_it.py::test_race",
        "test: failed: test_it.py::test_untidy",
        "test: 2 passed, 2 failed, 0 skipped",
    ]
    assert (tmp_path / "race").read_text() == "x"


def test_a_marked_test_has_to_pass_at_its_second_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("broken", "evasive") == 1
    assert capsys.readouterr().out.splitlines()[-5:] == [
        f"{REPEATED}test_broken: failed, then failed alone",
        f"{REPEATED}test_evasive: failed, then failed alone",
        "test: failed: test_it.py::test_broken",
        "test: failed: test_it.py::test_evasive",
        "test: 0 passed, 2 failed, 0 skipped",
    ]
    assert (tmp_path / "broken").read_text() == "xx"


def test_a_crash_of_pytest_is_a_failure_that_no_repetition_clears(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("good", "late", "crash", "race") == 1
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "test: failed: the part 'some' ended with 1",
        "test: 3 passed, 1 failed, 0 skipped",
    ]


def test_the_last_lines_name_the_slowest_first() -> None:
    part = runner.Part("some")
    part.durations_s |= {"a.py::one": 2.0, "b.py::two": 3.0, "a.py::three": 4.0}
    assert [line.split()[2:] for line in runner.slowest([part])] == [
        ["files:", "6", "s", "a.py"],
        ["files:", "3", "s", "b.py"],
        ["tests:", "4", "s", "a.py::three"],
        ["tests:", "3", "s", "b.py::two"],
        ["tests:", "2", "s", "a.py::one"],
    ]


@pytest.mark.parametrize(
    ("option", "outcome"), [("--nightly", "1 passed, 1 deselected"), ("--all", "1 passed, 1 skipped")]
)
def test_an_option_takes_a_file(option: str, outcome: str, tmp_path: Path) -> None:
    (file := tmp_path / "test_two.py").write_text(
        "import pytest\ndef test_usual(): pass\n@pytest.mark.nightly\ndef test_long(): pass\n"
    )
    for name in ("conftest.py", "load_sensitive.py"):
        shutil.copy(HERE / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = nightly\n")
    done = subprocess.run(
        [sys.executable, runner.__file__, option, file],
        env={**os.environ, "PYTEST_PLUGINS": "pytest_timeout,_hypothesis_pytestplugin"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert outcome in done.stdout, done.stdout + done.stderr


def test_each_part_names_paths_that_exist() -> None:
    words = [word for part in (*runner.QUICK, *runner.ALL, *runner.NIGHTLY) for word in part.tests]
    assert [word for word in words if word.startswith("tests") and not (HERE.parent / word).exists()] == []


@pytest.mark.parametrize("listed", load_sensitive.LISTED)
def test_a_test_that_is_listed_as_sensitive_to_load_exists(listed: str) -> None:
    file, _, name = listed.partition("::")
    assert (f"def {name}(" if name else "def test_") in (HERE / file).read_text(encoding="utf-8")


def test_no_two_test_files_have_one_name() -> None:
    """The nightly run collects them all in one process, where the second could not be imported."""
    names = [one.name for one in HERE.rglob("test_*.py")]
    assert sorted(names) == sorted(set(names))
