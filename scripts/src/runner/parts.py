"""Chooses the tests of `scripts/test`, and divides them into parts, each of which runs in a pytest of its own.

    fixed part   the quick files, and the tests of `tests/fixed_tests.toml`. CI always runs it
    rest         all other tests. The night runs it, and CI a slice of its files, which a number called the *turn* chooses

This module chooses files, and `tests/shares.py` the tests within them. A test's folder and marks give its kind. The files of a
kind are cut, in the order of their paths, into parts of equal recorded duration. So which tests share a process or a platform
changes only with a new recording, or with the turn.
"""

from __future__ import annotations

import hashlib
import math
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache

from runner.durations import LISTED, NIGHTLY, ROOT, USUAL, Took, recorded, took, total

CHECKS, PLAIN, QUIET, TIMERS = "checks", "without Ray", "quiet", "timers"
SHARED, SLOW, OWN = "one platform", "slow", "own platforms"
# Each kind of test, with the marks that select it in tests/ray.
KINDS = {
    SHARED: "not apart and not slow and not quiet",
    SLOW: "slow and not apart and not quiet",
    OWN: "apart and not quiet",
    PLAIN: "",
    QUIET: "quiet",
}
FIXED, REST = "--share=fixed", "--share=rest"

# CI has 30 minutes on two cores. The installation, the checks and pytest's starts take about eight, and four are a margin.
CI_S = 26 * 60
TESTS_S_MAX = 19 * 60
FIXED_S_MAX = 16 * 60
# Durations are recorded on two cores with three lanes, since a part with a platform waits for about a third of its time.
RECORDED_CORES, RECORDED_LANES = 2, 3
QUICK_FILE_S_MAX = 7
WAITING_CPU_SHARE_MAX = 0.3  # A slow file that uses less of a core runs in a lane for files that wait.
PART_S, NIGHTLY_PART_S = 150, 240  # Each part pays some seconds for its imports, and the last one ends alone.

QUICK_ON_RAY = ("agents", "approvals", "cli", "effects", "models", "runs")
LEFT_OUT = (
    f"test: left out: most tests on Ray, those with PostgreSQL, and the other files that take over {QUICK_FILE_S_MAX} s. "
    "`scripts/test --all` runs those of CI, and `scripts/test PATH` any of them."
)
LONG = "--timeout=900"
SEARCH = "--hypothesis-profile=search"
# The night's groups of files, each with its kinds, its own number, and the count of groups that divide these kinds.
# A group without a number takes another in each turn.
FILE_GROUPS: dict[str, tuple[tuple[str, ...], int | None, int]] = {
    "packages-1": ((PLAIN,), 0, 2),
    "packages-2": ((PLAIN,), 1, 2),
    "one-platform": ((SHARED, SLOW), 0, 1),
    "own-platforms": ((OWN,), None, 2),
    "quiet": ((QUIET,), 0, 1),
}
# This file kills each framework's loop at each step. Each host is a part.
KILLS = "tests/ray/test_ray_durable_loop.py"
KILLED_HOSTS = {
    "on Ray": "not inside_an_application and not with_a_database",
    "embedded": "inside_an_application",
    "database": "with_a_database",
}
NIGHTLY_GROUPS = (*FILE_GROUPS, "kills", TIMERS)


@dataclass(frozen=True, slots=True)
class Part:
    """Some tests, by the arguments of pytest; or the checks, by those of `scripts/check`."""

    name: str
    kind: str
    arguments: Sequence[str] = ()
    expected: Took = Took()  # noqa: RUF009 - a tuple is immutable.
    waits: bool = False
    is_optional: bool = False  # Such a part does not begin if it would end after the deadline.


@cache
def listed() -> Mapping[str, Mapping[str, Sequence[str]]]:
    """Return the tables of `tests/fixed_tests.toml`, with a list for each key."""
    tables = tomllib.loads((ROOT / "tests" / "fixed_tests.toml").read_text())
    return {
        title: {key: [tests] if isinstance(tests, str) else tests for key, tests in table.items()}
        for title, table in tables.items()
    }


def _entries(*titles: str) -> list[str]:
    return sorted({test for title in titles for tests in listed()[title].values() for test in tests})


@cache
def listed_tests() -> frozenset[str]:
    return frozenset(_entries("features", "kills", "promises"))


@cache
def quick_files() -> frozenset[str]:
    """Return the files that the fixed part runs whole, apart from their nightly tests. A new file is one until it is recorded."""
    known, always = {entry.file for entry in recorded()}, tuple(_entries("files"))
    short = (file for file in _files(PLAIN) if took(PLAIN, file, USUAL).wall_s <= QUICK_FILE_S_MAX)
    others = (
        file for file in (*_files(PLAIN), *_files(SHARED)) if file not in known or file.startswith(always)
    )
    return frozenset((*short, *others))


def _fixed_took(kind: str, file: str) -> Took:
    return took(kind, file, LISTED, USUAL) if file in quick_files() else took(kind, file, LISTED)


def _rest_took(kind: str, file: str) -> Took:
    return took(kind, file, NIGHTLY) if file in quick_files() else took(kind, file, NIGHTLY, USUAL)


def quick_parts() -> list[Part]:
    """Return the checks, the main paths on one real platform, and the quick files that need no server."""
    short = [
        file for file in _files(PLAIN) if file in quick_files() and not file.startswith("tests/database/")
    ]
    on_ray = [f"tests/ray/test_ray_{name}.py" for name in QUICK_ON_RAY]
    return [
        Part(CHECKS, CHECKS),
        *_parts(SHARED, SHARED, on_ray, _fixed_took, math.inf),
        *_parts(PLAIN, PLAIN, short, _fixed_took, NIGHTLY_PART_S),
    ]


def fixed_parts() -> list[Part]:
    files = quick_files() | {test.partition("::")[0] for test in listed_tests()}
    return [
        part
        for kind in KINDS
        for part in _parts(kind, kind, sorted(files.intersection(_files(kind))), _fixed_took, PART_S, FIXED)
    ]


def slice_parts(turn: int) -> list[Part]:
    """Return parts of the rest, for the time that the fixed part leaves: all files that fit, in the turn's order."""
    left_s = TESTS_S_MAX - elapsed_s(fixed_parts())
    chosen: dict[str, list[str]] = {kind: [] for kind in KINDS}
    # Only a file whose rest has been recorded has a known cost.
    files = [(kind, file) for kind, file, tier in recorded() if tier == NIGHTLY and (ROOT / file).exists()]
    for kind, file in sorted(files, key=lambda pair: hashlib.sha256(f"{turn} {pair}".encode()).digest()):
        times = _rest_took(kind, file)
        # The second stands for collecting the file, which no test's time includes.
        if (cost_s := 1 + elapsed_s([Part(file, kind, (), times, _waits(kind, times))])) <= left_s:
            chosen[kind].append(file)
            left_s -= cost_s
    options = (REST, f"--turn={turn}", LONG)
    return [
        replace(part, is_optional=True)
        for kind, files_of_kind in chosen.items()
        for part in _parts(f"slice, {kind}", kind, sorted(files_of_kind), _rest_took, PART_S / 2, *options)
    ]


def ci_parts(turn: int) -> list[Part]:
    return [Part(CHECKS, CHECKS, ["--all"]), *longest_first(fixed_parts()), *longest_first(slice_parts(turn))]


def nightly_parts(group: str, turn: int) -> list[Part]:
    """Return the parts of a group in `NIGHTLY_GROUPS`."""
    if group == TIMERS:
        return [Part(TIMERS, TIMERS, ("--nightly-too", *_entries(TIMERS)), waits=True)]
    kinds, number, count = FILE_GROUPS.get(group, ((), 0, 1))
    if number is None:  # Each file counts only its own turns, so that it comes to all of its cases.
        turn, number = divmod(turn, count)
    options = (REST, f"--turn={turn}", LONG, SEARCH, f"--hypothesis-seed={turn}")
    if group not in FILE_GROUPS:
        share = Took(*(seconds / len(KILLED_HOSTS) for seconds in _rest_took(OWN, KILLS)))
        return [
            Part(f"kills, {host}", OWN, (*options, "-m", KINDS[OWN], "-k", words, KILLS), share)
            for host, words in KILLED_HOSTS.items()
        ]
    parts: list[Part] = []
    for kind in kinds:
        files = [file for file in _files(kind) if (kind, file) != (OWN, KILLS)]
        parts += _parts(kind, kind, files, _rest_took, NIGHTLY_PART_S, *options)
    return (longest_first(parts) if kinds == (OWN,) else parts)[number::count]


def longest_first(parts: Iterable[Part]) -> list[Part]:
    """Order parts so that the last ones end together."""
    return sorted(parts, key=lambda part: -part.expected.wall_s)


def elapsed_s(parts: Iterable[Part]) -> float:
    """Estimate from the record how long these parts take together on two cores."""
    return sum(
        part.expected.cpu_s / RECORDED_CORES
        if part.waits
        else part.expected.wall_s / (1 if part.kind == QUIET else RECORDED_LANES)
        for part in parts
    )


def cut(files: Sequence[str], durations_s: Mapping[str, float], count: int) -> list[list[str]]:
    """Cut a list of files into at most `count` consecutive lists of about equal duration."""
    share_s = sum(durations_s.get(file, 0) for file in files) / count or 1.0
    lists: dict[int, list[str]] = {}
    before_s, number = 0.0, 0
    for file in files:
        if took_s := durations_s.get(file, 0):
            number = int((before_s + took_s / 2) / share_s)
            before_s += took_s
        lists.setdefault(number, []).append(file)
    return list(lists.values())


def _waits(kind: str, times: Took) -> bool:
    """Return whether a file mostly waits. On Ray that is unknown, since the time of ended actors reaches no parent."""
    return kind == PLAIN and times.wall_s > max(QUICK_FILE_S_MAX, times.cpu_s / WAITING_CPU_SHARE_MAX)


def _parts(
    name: str,
    kind: str,
    files: Sequence[str],
    took_of: Callable[[str, str], Took],
    part_s: float,
    *options: str,
) -> list[Part]:
    times = {file: took_of(kind, file) for file in files}
    marks = ("-m", KINDS[kind]) if KINDS[kind] else ()
    parts: list[Part] = []
    for waits in (False, True):
        walls_s = {file: times[file].wall_s for file in files if _waits(kind, times[file]) == waits}
        count = 1 if kind == QUIET else max(1, round(sum(walls_s.values()) / part_s))
        for chosen in cut([*walls_s], walls_s, count):
            expected = total(times[file] for file in chosen)
            parts.append(Part(f"{name} {len(parts) + 1}", kind, (*options, *marks, *chosen), expected, waits))
    return parts


def _files(kind: str) -> list[str]:
    return [file for file in _all_files() if file.startswith("tests/ray/") != (kind == PLAIN)]


@cache
def _all_files() -> list[str]:
    return [str(path.relative_to(ROOT)) for path in sorted(ROOT.glob("tests/**/test_*.py"))]
