"""Settings of all tests: random examples, the environment, and the plugins beside this file.

Hypothesis draws the same examples in every run, so that a failure is the same for everybody. The night and
`scripts/test --random` use the profile "search", which draws new examples from a seed.
"""

import gc
import os
from collections.abc import Iterator

import midnight
import outcomes
import pytest
import quiet_machine
import shares
import warm_python
from click.testing import CliRunner
from hypothesis import settings

from aip.redaction import RESOLVED

settings.register_profile("ci", settings.get_profile("ci"), max_examples=50)
settings.register_profile("search", derandomize=False, deadline=None, database=None, print_blob=True)
settings.load_profile("ci")  # Hypothesis also uses it where CI is set.

# Commands go to the platforms of the tests, whatever gateway the person here is logged in to.
os.environ["AIP_CONTEXT"] = "local"
os.environ["AIP_BACKUP_KEY"] = "b4" * 32
for name in (
    "AIP_DATABASE_URL",
    "AIP_DATABASE_KEY",
    "AIP_DATABASE_SCHEMA",
    "AIP_ENVIRONMENT",
    "AIP_BEHIND_TLS_PROXY",
):  # Nor do they go to that person's database.
    os.environ.pop(name, None)

if hasattr(CliRunner(), "mix_stderr"):
    import older_click  # noqa: F401

# Modules and tests live as long as the process. To look for garbage among them takes a second each time.
gc.disable()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for plugin in (midnight, outcomes, quiet_machine, shares, warm_python):
        pluginmanager.register(plugin)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(100_000)
    gc.enable()


@pytest.fixture(autouse=True)
def own_secrets() -> Iterator[None]:
    """Keep the secrets that one test resolves from being removed from the texts of the next."""
    yield
    RESOLVED.clear()


@pytest.fixture(scope="session")
def thorough(pytestconfig: pytest.Config) -> bool:
    return shares.is_thorough(pytestconfig)
