"""Settings of all tests: random examples, and tests that run only every night or on request.

Hypothesis draws the same examples in every run, so that a failure is the same for everybody. `scripts/test --random` uses the
profile "search": new examples from a seed that it prints, in full what other runs sample (the fixture `thorough`), and the tests
marked `nightly`. `scripts/test --nightly` runs these two kinds alone, so a test that uses `thorough` gets the mark `sampled`.

A test marked `matrix` has several lists of parameters. CI runs each value of each list, and the other combinations are nightly.
With `matrix(first=N)`, CI runs only the first N cases.

Tests marked `hosts` change this machine's network and install packages, so they run only with `-m hosts`. Those marked
`index` install from a package index, and run only with `-m index`.
"""

import gc
import os
from collections import Counter, defaultdict
from collections.abc import Iterator

import midnight
import pytest
import quiet_machine
from click.testing import CliRunner
from hypothesis import settings

settings.register_profile("ci", settings.get_profile("ci"), max_examples=50)
settings.register_profile("search", derandomize=False, deadline=None, database=None, print_blob=True)
settings.load_profile("ci")  # Hypothesis also uses it where CI is set.

# Commands go to the platforms of the tests, whatever gateway the person here is logged in to.
os.environ["AIP_CONTEXT"] = "local"
for name in (
    "AIP_DATABASE_URL",
    "AIP_DATABASE_KEY",
    "AIP_DATABASE_SCHEMA",
    "AIP_ENVIRONMENT",
):  # Nor do they go to that person's database.
    os.environ.pop(name, None)

if hasattr(CliRunner(), "mix_stderr"):
    import older_click  # noqa: F401

# Modules and tests live as long as the process. To look for garbage among them takes a second each time.
gc.disable()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(midnight)
    pluginmanager.register(quiet_machine)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "matrix: CI runs each value of each parameter, and the night all combinations"
    )


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(100_000)
    gc.enable()


@pytest.fixture(scope="session")
def thorough(pytestconfig: pytest.Config) -> bool:
    return is_thorough(pytestconfig)


def is_thorough(config: pytest.Config) -> bool:
    return bool(config.getoption("hypothesis_profile") == "search")


def values_of(case: pytest.Function) -> set[tuple[object, ...]]:
    """Identify the value that a case has from each of its test's lists of parameters."""
    lists = (mark.args[0] for mark in case.iter_markers("parametrize"))
    names = (tuple(one.replace(",", " ").split() if isinstance(one, str) else one) for one in lists)
    return {(*row, *(id(case.callspec.params[name]) for name in row)) for row in names}


def further_combinations(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases of `matrix` tests that are left over once each value has a case."""
    tests = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("matrix") and not item.get_closest_marker("nightly"):
            tests[item.nodeid.partition("[")[0]][item] = values_of(item)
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


@pytest.hookimpl(tryfirst=True)  # Before `-m` chooses by marks.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    unasked = {
        "hosts": "makes hosts of network namespaces: scripts/test -m hosts",
        "index": "installs from a package index: scripts/installs",
        "nightly": "runs every night: scripts/test --nightly",
    }
    for mark in ("hosts", "index"):
        if mark in config.getoption("markexpr"):
            del unasked[mark]
    if is_thorough(config):
        del unasked["nightly"]
    for item in list(further_combinations(items)):
        item.add_marker(pytest.mark.nightly)
    for item in items:
        if "thorough" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.sampled)
        for mark, reason in unasked.items():
            if item.get_closest_marker(mark):
                item.add_marker(pytest.mark.skip(reason=reason))
