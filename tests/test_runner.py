"""`scripts/test` runs every test once, in balanced parts, and its last lines hide no failure."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import midnight
import pytest
import quiet_machine
import yaml
from hypothesis import given, strategies as st
from runner import main as runner, parts

HERE = Path(__file__).parent
TESTS = """
import os

import pytest

@pytest.fixture
def untidy():
    yield
    raise OSError("left behind")

def note(name):
    with open("order", "a") as order:
        order.write(name + " ")

def test_good(): note("good")
def test_skipped(): pytest.skip()
def test_untidy(untidy): pass
def test_crash(): os._exit(1)

@pytest.mark.quiet
def test_late(): assert note("late")
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -q --strict-markers\n")
    (tmp_path / "test_it.py").write_text(TESTS)
    shutil.copy(quiet_machine.__file__, tmp_path / "conftest.py")
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return tmp_path


def part(*names: str, kind: str = parts.PLAIN) -> parts.Part:
    return parts.Part("some", kind, [f"test_it.py::test_{name}" for name in names])


def test_a_quiet_test_runs_last_and_once_and_its_failure_counts(project: Path, capsys) -> None:
    assert runner.run([part("late", kind=parts.QUIET), part("good", "skipped", "untidy")]) == 1
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "test: failed: test_it.py::test_late",
        "test: failed: test_it.py::test_untidy",
        "test: 1 passed, 2 failed, 1 skipped",
    ]
    assert (project / "order").read_text() == "good late "


def test_a_crash_of_pytest_is_a_failure(project: Path, capsys) -> None:
    assert runner.run([part("good", "crash", "skipped")]) == 1
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "test: failed: the part 'some' ended with 1",
        "test: 1 passed, 1 failed, 0 skipped",
    ]


def test_the_last_lines_name_a_check_that_was_skipped(project: Path, capsys) -> None:
    (project / "scripts").mkdir()
    (check := project / "scripts" / "check").write_text("#!/bin/sh\necho 'check: skipped the console' >&2\n")
    check.chmod(0o755)
    assert runner.run([parts.Part("checks", parts.CHECKS)]) == 0
    assert capsys.readouterr().out.splitlines()[-2] == "check: skipped the console"
    assert parts.all_parts()[0].arguments == ["--all"], "CI skips none"


def test_the_last_lines_name_the_slowest_first() -> None:
    run = runner.PartRun(part(), durations_s={"a.py::one": 2.0, "b.py::two": 3.0, "a.py::three": 4.0})
    assert [line.split()[2:] for line in runner.slowest([run])] == [
        ["files:", "6", "s", "a.py"],
        ["files:", "3", "s", "b.py"],
        ["tests:", "4", "s", "a.py::three"],
        ["tests:", "3", "s", "b.py::two"],
        ["tests:", "2", "s", "a.py::one"],
    ]


@given(st.lists(st.integers(0, 300), min_size=1, max_size=40), st.integers(1, 8))
def test_parts_are_balanced_and_a_new_file_moves_no_other(seconds: list[int], count: int) -> None:
    durations_s = {f"{number:02}": took_s for number, took_s in enumerate(seconds)}
    lists = parts.cut([*durations_s], durations_s, count)
    assert [file for files in lists for file in files] == [*durations_s]
    assert len(lists) <= count
    assert max(sum(map(durations_s.get, files)) for files in lists) <= sum(seconds) / count + max(seconds)
    with_new = parts.cut(sorted([*durations_s, "00-new"]), durations_s, count)
    assert [[file for file in files if file != "00-new"] for files in with_new] == lists


def files_of(chosen: list[parts.Part], kind: str) -> list[str]:
    return sorted(
        word for part in chosen if part.kind == kind for word in part.arguments if word.endswith(".py")
    )


def test_ci_gives_each_file_to_one_part_of_each_kind_that_it_can_have() -> None:
    files = sorted(str(path.relative_to(HERE.parent)) for path in HERE.rglob("test_*.py"))
    for kind in parts.KINDS:
        expected = [file for file in files if file.startswith("tests/ray/") != (kind == parts.PLAIN)]
        assert files_of(parts.all_parts(), kind) == expected


def test_each_combination_of_marks_is_of_exactly_one_kind() -> None:
    for bits in range(8):
        marks = {name: bool(bits >> place & 1) for place, name in enumerate(("apart", "slow", "quiet"))}
        assert sum(eval(expression, marks) for expression, _ in parts.KINDS.values() if expression) == 1, (
            marks
        )


def test_the_quick_run_touches_every_package() -> None:
    quick = files_of(parts.quick_parts(), parts.PLAIN)
    packages = {path.parent.name for path in HERE.parent.glob("aip/*/__init__.py")}
    # The types of `results` are compared with the released ones in tests/surface.
    assert packages - {Path(file).parts[1] for file in quick} == {"results"}
    assert any(file.startswith("tests/surface") for file in quick)


def test_each_recorded_duration_is_of_a_file_that_exists() -> None:
    recorded = json.loads(parts.DURATIONS.read_text())
    assert recorded.keys() == parts.KINDS.keys()
    assert [file for files in recorded.values() for file in files if not (HERE.parent / file).exists()] == []


def test_ci_runs_each_value_of_a_matrix_and_the_night_runs_the_other_combinations(tmp_path: Path) -> None:
    (file := tmp_path / "test_matrix.py").write_text(
        "import pytest\n@pytest.mark.matrix\n@pytest.mark.parametrize('letter', ['a', 'b'])\n"
        "@pytest.mark.parametrize(('row', 'column'), [(0, 0), (0, 1), (1, 0), (1, 1)])\n"
        "def test_all(letter, row, column): pass\n"
    )
    for name in ("conftest.py", "midnight.py", "quiet_machine.py"):
        shutil.copy(HERE / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = nightly\n")
    command = [*runner.PYTEST, "--collect-only", "-q", "-m", "not nightly", file]
    listed = subprocess.check_output(command, text=True)
    assert re.findall(r"test_all\[(.*)\]", listed) == ["0-0-a", "0-1-b", "1-0-a", "1-1-b"]
    assert "4 deselected" in listed


@pytest.mark.parametrize(
    ("option", "outcome"), [("--nightly", "2 passed, 1 deselected"), ("--all", "2 passed, 1 skipped")]
)
def test_an_option_takes_a_file(option: str, outcome: str, tmp_path: Path) -> None:
    (file := tmp_path / "test_two.py").write_text(
        "import pytest\ndef test_usual(): pass\n@pytest.mark.nightly\ndef test_long(): pass\n"
        f"def test_sampled(thorough): assert thorough is {option == '--nightly'}\n"
    )
    for name in ("conftest.py", "midnight.py", "quiet_machine.py"):
        shutil.copy(HERE / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = nightly\n  sampled\n")
    done = subprocess.run(
        [sys.executable, HERE.parent / "scripts" / "src", "runner.main", option, file],
        env={
            **os.environ,
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "pytest_timeout,_hypothesis_pytestplugin",
        },
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert outcome in done.stdout, done.stdout + done.stderr


def exists(listed: str) -> bool:
    """Return whether a file below `tests`, or a test after its `::`, exists."""
    file, _, name = listed.partition("::")
    return (f"def {name}(" if name else "def test_") in (HERE / file).read_text(encoding="utf-8")


def test_each_part_names_tests_that_exist() -> None:
    nightly = [part for group in parts.NIGHTLY_GROUPS for part in parts.nightly_parts(group)]
    words = {word for part in (*parts.quick_parts(), *nightly) for word in part.arguments}
    assert [
        word for word in words if word.startswith("tests/") and not exists(word.removeprefix("tests/"))
    ] == []


def test_each_nightly_test_is_in_exactly_one_group() -> None:
    files = {str(path.relative_to(HERE.parent)) for path in HERE.rglob("test_*.py")} - {parts.KILLS}
    chosen = [
        (part.arguments[part.arguments.index("-m") + 1], set(part.arguments))
        for group in parts.FILE_GROUPS
        for part in parts.nightly_parts(group)
    ]
    for nightly, apart, quiet in itertools.product((False, True), repeat=3):
        marks = {"nightly": nightly, "sampled": not nightly, "apart": apart, "quiet": quiet}
        run = [file for expression, words in chosen if eval(expression, marks) for file in words & files]
        assert sorted(run) == sorted(files), marks
    source = (HERE.parent / parts.KILLS).read_text(encoding="utf-8")
    assert len(re.findall(r"mark\.nightly|thorough", source)) == len(parts.KILL_GROUPS)


@pytest.mark.parametrize("words", [["--nightly=kils"], ["--nightly=kills", "--all"]])
def test_an_unknown_group_or_a_further_argument_is_refused(words: list[str], capsys) -> None:
    assert runner.main(words) == runner.USAGE
    assert "embedded-kills" in capsys.readouterr().err


def night(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([HERE.parent / ".ci/nightly", *words], capture_output=True, text=True, check=False)


def test_the_night_has_a_part_for_each_group_and_the_workflow_a_job_for_each_part() -> None:
    names = [line.split()[0] for line in night("--list").stdout.splitlines()]
    assert tuple(names[: len(parts.NIGHTLY_GROUPS)]) == parts.NIGHTLY_GROUPS
    workflow = yaml.safe_load((HERE.parent / ".github/workflows/nightly.yml").read_text())
    assert workflow["jobs"]["nightly"]["strategy"]["matrix"]["part"] == names


def test_the_night_refuses_an_unknown_part_before_it_runs_any() -> None:
    done = night("types", "kils")
    assert (done.returncode, done.stdout) == (runner.USAGE, "")
    assert "kils" in done.stderr


@pytest.mark.parametrize("listed", midnight.LISTED)
def test_a_test_that_needs_one_day_exists(listed: str) -> None:
    assert exists(listed)


@pytest.mark.parametrize(
    ("test", "left_s", "waits"),
    [
        ("tests/ray/test_ray_budgets.py::test_any[1]", 100, True),
        ("tests/ray/test_ray_budgets.py::test_any", 3_600, False),
        ("tests/ray/test_ray_budgets.py::test_any", midnight.DAY_S - 1, False),
        ("tests/policies/test_rules_that_remember.py::test_any", 1, True),
        ("tests/policies/test_rules_that_remember.py::test_any", 100, False),
        ("tests/ray/test_ray_runs.py::test_any", 1, False),
    ],
)
def test_a_listed_test_does_not_begin_shortly_before_midnight(test: str, left_s: int, waits: bool) -> None:
    assert midnight.wait_s(test, 20_000 * midnight.DAY_S - left_s) == (left_s + 1 if waits else 0)


@pytest.mark.parametrize("listed", quiet_machine.LISTED)
def test_a_test_that_needs_a_quiet_machine_exists_and_is_on_ray(listed: str) -> None:
    assert listed.startswith("ray/"), "the clock of any other test can be moved"
    assert exists(listed)


def test_no_two_test_files_have_one_name() -> None:
    """`scripts/test --random` collects them all in one process, where the second could not be imported."""
    names = [one.name for one in HERE.rglob("test_*.py")]
    assert sorted(names) == sorted(set(names))
