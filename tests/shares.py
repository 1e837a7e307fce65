"""Chooses the tests of a run by their marks, and those of CI's fixed part or of the rest (`scripts/src/runner/parts.py`).

A test marked `nightly` is skipped unless the run is thorough, or `fixed_tests.toml` names it. A thorough run also gives the
fixture `thorough` the value true, so a test that samples its inputs tries them all. Such a test gets the mark `sampled`.

A test marked `matrix` has several lists of parameters. Each value of each list is in a usual case, and the other combinations
are nightly. With `matrix(first=N)`, only the first N cases are usual.

The rest has every nightly test, but only each seventh of its cases, and at least one. So seven turns in a row have all cases.

Tests marked `hosts` change this machine's network and install packages, so they run only with `-m hosts`. Those marked
`index` install from a package index, and run only with `-m index`.

This module is a plugin of pytest.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator

import pytest
from runner import durations, parts

TURNS = 7
ON_REQUEST = {
    "hosts": "makes hosts of network namespaces: scripts/test -m hosts",
    "index": "installs from a package index: scripts/installs",
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", choices=("fixed", "rest"), help="Run only CI's fixed part, or only the rest.")
    parser.addoption("--turn", type=int, default=0, help="The number that chooses the rest's nightly cases.")
    parser.addoption("--nightly-too", action="store_true", help="Do not skip the tests marked `nightly`.")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "matrix: the combinations after each value's first one are nightly")


def is_thorough(config: pytest.Config) -> bool:
    return config.getoption("hypothesis_profile") == "search" or config.getoption("share") == "rest"


def values_of(case: pytest.Function) -> set[tuple[object, ...]]:
    """Identify the value that a case has from each of its test's lists of parameters."""
    lists = (mark.args[0] for mark in case.iter_markers("parametrize"))
    names = (tuple(one.replace(",", " ").split() if isinstance(one, str) else one) for one in lists)
    return {(*row, *(id(case.callspec.params[name]) for name in row)) for row in names}


def further_combinations(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases of `matrix` tests that are left over once each value has a case."""
    tests = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("matrix") and not is_nightly(item):
            tests[function_of(item)][item] = values_of(item)
    for cases in tests.values():
        if first := next(iter(cases)).get_closest_marker("matrix").kwargs.get("first"):
            yield from list(cases)[first:]
            continue
        uses = Counter()
        while unused := [case for case, values in cases.items() if not values <= uses.keys()]:
            # The values of a short list take turns, since the least used ones come first.
            counts = {case: [uses[value] for value in cases[case]] for case in unused}
            uses.update(cases.pop(min(unused, key=lambda case: (-counts[case].count(0), sum(counts[case])))))
        yield from cases


def function_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def is_nightly(item: pytest.Item) -> bool:
    return item.get_closest_marker("nightly") is not None


def is_listed(item: pytest.Item) -> bool:
    listed = parts.listed_tests()
    return item.nodeid in listed or (function_of(item) in listed and not is_nightly(item))


def is_fixed(item: pytest.Item) -> bool:
    return is_listed(item) or (item.nodeid.partition("::")[0] in parts.quick_files() and not is_nightly(item))


def fixed_tiers(items: list[pytest.Item]) -> dict[pytest.Item, str]:
    """Return the tests of the fixed part, each with the tier under which its time is recorded."""
    files = {item.nodeid.partition("::")[0] for item in items}
    found = {name for item in items if is_listed(item) for name in (item.nodeid, function_of(item))}
    if missing := [test for test in parts.listed_tests() - found if test.partition("::")[0] in files]:
        raise pytest.UsageError(f"tests/fixed_tests.toml names tests that do not exist: {', '.join(missing)}")
    return {
        item: durations.LISTED if is_listed(item) else durations.USUAL for item in filter(is_fixed, items)
    }


def rest_tiers(items: list[pytest.Item], turn: int) -> dict[pytest.Item, str]:
    """Return the tests of the rest, each with the tier under which its time is recorded."""
    tiers, nightly_cases = {}, defaultdict(list)
    for item in items:
        if any(map(item.get_closest_marker, ON_REQUEST)):
            continue
        if is_fixed(item):
            if item.get_closest_marker("sampled"):
                tiers[item] = durations.NIGHTLY
        elif is_nightly(item):
            nightly_cases[function_of(item)].append(item)
        else:
            tiers[item] = durations.USUAL
    for cases in nightly_cases.values():
        stride = min(len(cases), TURNS)
        tiers |= dict.fromkeys(cases[turn % stride :: stride], durations.NIGHTLY)
    return tiers


@pytest.hookimpl(tryfirst=True)  # Before `-m` chooses by marks.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in list(further_combinations(items)):
        item.add_marker(pytest.mark.nightly)
    for item in items:
        if "thorough" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.sampled)
    if share := config.getoption("share"):
        tiers = fixed_tiers(items) if share == "fixed" else rest_tiers(items, config.getoption("turn"))
        config.hook.pytest_deselected(items=[item for item in items if item not in tiers])
        items[:] = [item for item in items if item in tiers]
        for item, tier in tiers.items():
            item.user_properties.append(("tier", tier))
    unasked = {
        mark: reason for mark, reason in ON_REQUEST.items() if mark not in config.getoption("markexpr")
    }
    if not (share or is_thorough(config) or config.getoption("nightly_too")):
        unasked["nightly"] = "runs every night: scripts/test --nightly PATH"
    for item in items:
        for mark, reason in unasked.items():
            if item.get_closest_marker(mark):
                item.add_marker(pytest.mark.skip(reason=reason))
