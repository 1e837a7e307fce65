"""Settings of all tests: random examples, and tests that run only every night or on request.

Hypothesis draws the same examples in every run, so that a failure is the same for everybody. `scripts/test --random` uses the
profile "search": new examples from a seed that it prints, in full what other runs sample (the fixture `thorough`), and the tests
marked `nightly`. `scripts/test --nightly` runs these two kinds alone, so a test that uses `thorough` gets the mark `sampled`.

Tests marked `hosts` change this machine's network and install packages, so they run only with `-m hosts`. Those marked
`index` install from a package index, and run only with `-m index`.
"""

import gc
import os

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

if hasattr(CliRunner(), "mix_stderr"):
    import older_click  # noqa: F401

# Modules and tests live as long as the process. To look for garbage among them takes a second each time.
gc.disable()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(midnight)
    pluginmanager.register(quiet_machine)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(100_000)
    gc.enable()


@pytest.fixture(scope="session")
def thorough(pytestconfig: pytest.Config) -> bool:
    return is_thorough(pytestconfig)


def is_thorough(config: pytest.Config) -> bool:
    return bool(config.getoption("hypothesis_profile") == "search")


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
    for item in items:
        if "thorough" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.sampled)
        for mark, reason in unasked.items():
            if item.get_closest_marker(mark):
                item.add_marker(pytest.mark.skip(reason=reason))
