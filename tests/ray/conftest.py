"""One real platform for the whole session, in its own home. Every test leaves it running."""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from ray_kit import AGENTS, until

from aip.actors.launch import launcher
from aip.client import Platform, connect
from aip.errors import NotFound, UsageError
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.settings.file import FILE

# Each test has agents of its own, and each idle cell costs some percent of a core: with the usual minutes they would pile up.
LIMITS = "limits: {idle_passivate_s: 15, idle_pool_s: 15}"
_shared: list[Platform] = []  # The session's platform, once a test has needed it.
_emptied: set[str] = set()


@pytest.fixture(scope="session", autouse=True)
def ends_its_platforms_when_told_to_end() -> None:
    """Like Ctrl-C, which a run in the background does not hear."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.fixture(scope="session")
def home() -> Iterator[Home]:
    place = Path(tempfile.mkdtemp(prefix="aip-test-"))
    home = Home(place)
    (place / FILE).write_text(LIMITS)
    yield home
    launcher.stop(home)
    shutil.rmtree(place, ignore_errors=True)


@pytest.fixture(scope="session")
def running(home: Home) -> Iterator[Platform]:
    with connect(home, start=True, idle_stop_s=0) as platform:
        _shared.append(platform)
        yield platform
        _shared.clear()


@pytest.fixture
def platform(running: Platform) -> Platform:
    until(running.answers)
    return running


@pytest.fixture(autouse=True)
def _unpaid_examples() -> None:
    """Free the business keys under which several tests pay the examples' order A17, since they outlast every plan."""
    for platform in filter(Platform.answers, _shared):
        for name in "support.refund", "clerk.pay":
            with suppress(NotFound, UsageError):
                platform.release_business_key(name, "A17")


@pytest.fixture(autouse=True)
def _empty_services() -> None:
    """Delete the states of the services that earlier tests have cancelled, since the next plan of the same name gets them."""
    for platform in filter(Platform.answers, _shared):
        newest = {row["plan"]: row for row in reversed(platform.runs())}
        for row in newest.values():
            if row["state"] == "cancelled" and row["run"] not in _emptied:
                _emptied.add(row["run"])
                with suppress(NotFound, UsageError):
                    platform.forget_service(row["plan"])


@pytest.fixture(scope="module", autouse=True)
def _empty_data_folders() -> None:
    """Delete what the agents of earlier files have written to `data:` folders, since each erasure would list those as kept."""
    for platform in _shared:
        for path in [path for path in stores.DATA.at(platform.home).rglob("*") if path.is_file()]:
            path.unlink(missing_ok=True)


@pytest.fixture
def deploy(platform: Platform) -> Callable[[str], str]:
    return lambda target: platform.deploy(AGENTS, target)
