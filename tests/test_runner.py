"""`scripts/test` keeps CI and the night within their budgets, leaves no test out of both, and hides no failure."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import midnight
import pytest
import quiet_machine
import yaml
from hypothesis import given, strategies as st
from runner import durations, main as runner, parts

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
def test_skipped(): pytest.skip("no printer")
def test_untidy(untidy): pass
def test_crash(): os._exit(1)

@pytest.mark.quiet
def test_late(): assert note("late")
"""

# The sections of the semantics that have no real kill in the fixed part, each with the reason.
WITHOUT_KILL = {
    "Backups and retention": "its crashes are simulated; the night's part `soaks` loses real disks",
    "A full disk": "its fault is no kill, and its test takes two minutes",
    "Money between projects": "the night's part `acceptance` kills the bank",
    "Credentials of agents": "it promises nothing about a crash that `Activation and fencing` does not",
    "Keys that nodes hold": "its kills need a quiet machine for more than a minute",
    "Stopping": "it is about stops without a kill, which operate/production.md has a test for",
}
PLUGINS = ("conftest", "midnight", "outcomes", "quiet_machine", "shares", "warm_python")


def copy_plugins(folder: Path) -> None:
    for name in PLUGINS:
        shutil.copy(HERE / f"{name}.py", folder)
    (folder / "pytest.ini").write_text(
        f"[pytest]\naddopts = -q\npythonpath = {HERE.parent}/scripts/src\nmarkers = nightly\n  sampled\n"
    )


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "test_it.py").write_text(TESTS)
    copy_plugins(tmp_path)
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout,_hypothesis_pytestplugin")
    return tmp_path


def part(*names: str, kind: str = parts.PLAIN) -> parts.Part:
    return parts.Part("some", kind, [f"test_it.py::test_{name}" for name in names])


def test_a_quiet_test_runs_last_and_once_and_its_failure_counts(project: Path, capsys) -> None:
    assert runner.run([part("late", kind=parts.QUIET), part("good", "skipped", "untidy")]) == 1
    assert capsys.readouterr().out.splitlines()[-4:] == [
        "test: skipped 1: no printer",
        "test: failed: test_it.py::test_late",
        "test: failed: test_it.py::test_untidy",
        "test: 1 passed, 2 failed, 1 skipped",
    ]
    assert (project / "order").read_text() == "good late "


@pytest.mark.parametrize(("left_s", "order"), [(500, "good "), (5_000, "good good ")])
def test_a_part_of_the_slice_that_would_end_late_is_left_out_and_named(
    project, capsys, left_s, order
) -> None:
    optional = parts.Part(
        "slice", parts.PLAIN, ["-k", "good", "test_it.py"], durations.Took(1_000), is_optional=True
    )
    assert runner.run([part("good"), optional], deadline_s=time.time() + left_s) == 0
    assert (project / "order").read_text() == order
    assert ("for lack of time: test_it.py" in capsys.readouterr().out) == (left_s < 1_000)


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
    assert parts.ci_parts(0)[0].arguments == ["--all"], "CI skips none"


def test_the_last_lines_name_the_slowest_first() -> None:
    times = {"a.py::one": (2.0, 1.0), "b.py::two": (3.0, 0.0), "a.py::three": (4.0, 4.0)}
    run = runner.PartRun(
        part(), outcomes=[runner.Outcome(test, "passed", "", "", *times[test]) for test in times]
    )
    assert [" ".join(line.split()[2:]) for line in runner.slowest([run])] == [
        "files: 6 s, processor 5 s a.py",
        "files: 3 s, processor 0 s b.py",
        "tests: 4 s, processor 4 s a.py::three",
        "tests: 3 s, processor 0 s b.py::two",
        "tests: 2 s, processor 1 s a.py::one",
    ]


def test_the_record_has_the_processor_time_of_a_child_and_not_its_sleep(project: Path, monkeypatch) -> None:
    burn = "import time\\nwhile time.process_time() < 1: pass\\ntime.sleep(1)"
    (project / "test_it.py").write_text(
        f"import subprocess, sys\n@__import__('pytest').mark.nightly\n"
        f"def test_child(): subprocess.run([sys.executable, '-c', '{burn}'])"
    )
    records = []
    monkeypatch.setattr(runner, "record", records.append)
    assert runner.run([parts.Part("some", parts.PLAIN, [parts.REST, "test_it.py"])], records=True) == 0
    ((entry, took),) = records[0].items()
    assert entry == (parts.PLAIN, "test_it.py", durations.NIGHTLY)
    assert 0.9 < took.cpu_s < took.wall_s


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


def night_parts() -> list[parts.Part]:
    """The parts of one night, and those that take turns with them."""
    tonight = [part for group in parts.NIGHTLY_GROUPS for part in parts.nightly_parts(group, 0)]
    return [*tonight, *parts.nightly_parts("own-platforms", 1)]


def test_the_night_gives_each_file_to_one_part_of_each_kind_that_it_can_have() -> None:
    files = sorted(str(path.relative_to(HERE.parent)) for path in HERE.rglob("test_*.py"))
    for kind in parts.KINDS:
        expected = [file for file in files if file.startswith("tests/ray/") != (kind == parts.PLAIN)]
        expected += [parts.KILLS] * (len(parts.KILLED_HOSTS) - 1) * (kind == parts.OWN)
        assert files_of(night_parts(), kind) == sorted(expected)


def test_a_file_that_runs_every_second_night_comes_to_all_of_its_cases() -> None:
    first = [parts.nightly_parts("own-platforms", night)[0] for night in (0, 2, 4)]
    assert {part.name for part in first} == {first[0].name}
    assert [part.arguments[1] for part in first] == ["--turn=0", "--turn=1", "--turn=2"]


def test_the_fixed_part_keeps_its_share_of_the_budget() -> None:
    assert parts.elapsed_s(parts.fixed_parts()) <= parts.FIXED_S_MAX, (
        "make its tests cheaper, or name cheaper ones in tests/fixed_tests.toml"
    )


def test_the_slice_fills_the_budget_changes_with_the_turn_and_can_be_repeated() -> None:
    fixed_s, slices = parts.elapsed_s(parts.fixed_parts()), [parts.slice_parts(turn) for turn in range(20)]
    for chosen in slices:
        assert (parts.TESTS_S_MAX - fixed_s) / 2 < parts.elapsed_s(chosen) <= parts.TESTS_S_MAX - fixed_s
    assert len({tuple(files_of(chosen, parts.PLAIN)) for chosen in slices}) == len(slices)
    assert {part.kind for chosen in slices for part in chosen} == parts.KINDS.keys()
    assert parts.slice_parts(7) == slices[7]


def test_the_fixed_part_has_a_test_for_each_feature_and_a_kill_for_each_guarantee() -> None:
    docs, listed = HERE.parent / "docs", parts.listed()
    pages = {
        str(path.relative_to(docs)) for name in ("guides", "operate") for path in (docs / name).glob("*.md")
    }
    assert pages - listed["features"].keys() == set()
    sections = re.findall(r"^## (.*)", (docs / "reference/semantics.md").read_text(encoding="utf-8"), re.M)
    assert sorted(sections) == sorted([*listed["kills"], *WITHOUT_KILL])
    assert [
        test for test in parts.listed_tests() if not exists(test.removeprefix("tests/").split("[")[0])
    ] == []


def test_each_module_with_a_shortened_timer_has_a_test_of_its_real_length() -> None:
    paths = (path for name in ("aip", "actors") for path in (HERE.parent / name).rglob("*.py"))
    modules = {
        str(path.relative_to(HERE.parent)) for path in paths if b"time_scale import" in path.read_bytes()
    }
    assert modules == parts.listed()[parts.TIMERS].keys()


def test_ci_fails_without_a_program_that_tests_would_skip_for(monkeypatch, capsys) -> None:
    monkeypatch.setitem(runner.PROGRAMS, "PgBouncer", lambda: None)
    monkeypatch.delenv("CI", raising=False)
    assert runner.misuse(["--all"], []) == ""
    monkeypatch.setenv("CI", "true")
    assert runner.main(["--all"]) == runner.main(["--nightly=kills"]) == runner.USAGE
    assert "PgBouncer" in capsys.readouterr().err


def test_each_combination_of_marks_is_of_exactly_one_kind() -> None:
    for bits in range(8):
        marks = {name: bool(bits >> place & 1) for place, name in enumerate(("apart", "slow", "quiet"))}
        assert sum(eval(expression, marks) for expression in parts.KINDS.values() if expression) == 1, marks


def test_the_quick_run_touches_every_package() -> None:
    quick = files_of(parts.quick_parts(), parts.PLAIN)
    packages = {path.parent.name for path in HERE.parent.glob("aip/*/__init__.py")}
    # The types of `results` are compared with the released ones in tests/surface.
    assert packages - {Path(file).parts[1] for file in quick} == {"results"}
    assert any(file.startswith("tests/surface") for file in quick)


def test_each_recorded_duration_is_of_a_file_that_exists() -> None:
    assert {entry.kind for entry in durations.recorded()} == parts.KINDS.keys()
    assert [entry.file for entry in durations.recorded() if not (HERE.parent / entry.file).exists()] == []


def collected(*options: str) -> list[str]:
    command = [*runner.PYTEST, "--collect-only", *options, "test_it.py"]
    return re.findall(r"::test_(.*)", subprocess.check_output(command, cwd=runner.ROOT, text=True))


def test_the_rest_has_each_test_at_each_turn_and_each_case_once_in_seven_turns(project: Path) -> None:
    (project / "test_it.py").write_text(
        "import pytest\ndef test_usual(): pass\n@pytest.mark.nightly\ndef test_single(): pass\n"
        "@pytest.mark.nightly\n@pytest.mark.parametrize('n', range(9))\ndef test_many(n): pass\n"
    )
    assert collected(parts.REST, "--turn=8") == ["usual", "single", "many[1]", "many[8]"]
    assert collected(parts.REST, "--turn=13") == ["usual", "single", "many[6]"]


def test_each_value_of_a_matrix_is_in_a_usual_case_and_the_other_combinations_are_nightly(
    project: Path,
) -> None:
    (project / "test_it.py").write_text(
        "import pytest\n@pytest.mark.matrix\n@pytest.mark.parametrize('letter', ['a', 'b'])\n"
        "@pytest.mark.parametrize(('row', 'column'), [(0, 0), (0, 1), (1, 0), (1, 1)])\n"
        "def test_all(letter, row, column): pass\n"
    )
    assert collected("-m", "not nightly") == ["all[0-0-a]", "all[0-1-b]", "all[1-0-a]", "all[1-1-b]"]


@pytest.mark.parametrize(
    ("option", "outcome"), [("--nightly", "2 passed, 1 deselected"), ("--all", "2 passed, 1 skipped")]
)
def test_an_option_takes_a_file(option: str, outcome: str, tmp_path: Path) -> None:
    (file := tmp_path / "test_two.py").write_text(
        "import pytest\ndef test_usual(): pass\n@pytest.mark.nightly\ndef test_long(): pass\n"
        f"def test_sampled(thorough): assert thorough is {option == '--nightly'}\n"
    )
    copy_plugins(tmp_path)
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
    words = {word for part in (*parts.quick_parts(), *night_parts()) for word in part.arguments}
    assert [
        word for word in words if word.startswith("tests/") and not exists(word.removeprefix("tests/"))
    ] == []


@pytest.mark.parametrize("words", [["--nightly=kils"], ["--nightly=kills", "tests/base"]])
def test_an_unknown_group_or_a_further_argument_is_refused(words: list[str], capsys) -> None:
    assert runner.main(words) == runner.USAGE
    assert "own-platforms" in capsys.readouterr().err


def night(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([HERE.parent / ".ci/nightly", *words], capture_output=True, text=True, check=False)


def test_the_night_keeps_its_budget_with_a_part_for_each_group_and_a_job_for_each_part() -> None:
    minutes = {line.split()[0]: int(line.split()[1]) for line in night("--list").stdout.splitlines()}
    assert max(minutes.values()) <= 30
    assert sum(minutes.values()) <= 150
    for group in parts.NIGHTLY_GROUPS:
        for turn in 0, 1:
            assert parts.elapsed_s(parts.nightly_parts(group, turn)) <= minutes[group] * 60, group
    workflow = yaml.safe_load((HERE.parent / ".github/workflows/nightly.yml").read_text())
    assert workflow["jobs"]["nightly"]["strategy"]["matrix"]["part"] == [*minutes]


def test_the_night_refuses_an_unknown_part_before_it_runs_any() -> None:
    done = night("timers", "kils")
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
