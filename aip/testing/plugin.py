"""A pytest plugin that keeps an application's tests away from its real platform: `addopts = -p aip.testing.plugin`.

For the whole session, `aip.embed` starts nothing, and local clients ignore their data directory and their database. So a
`TestClient` may run the application's lifespan for any number of tests, and each may enter `aip.testing.application`.

Outside that block, a message in a transaction is dropped, and other requests raise `PlatformUnavailable`.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

from ..client.local_connection import LocalConnection
from ..storage.settings import Home


def pytest_load_initial_conftests(early_config: Any) -> None:
    """Begin before a `conftest.py` imports the application. Only a plugin that `-p` names is loaded so early."""
    pytest_configure(early_config)


def pytest_configure(config: Any) -> None:
    if LocalConnection._idle_home is not None:
        return
    if Home.embedded is not None:
        raise sys.modules["pytest"].UsageError(
            f"the application has opened its real platform in {Home.embedded.root} before aip.testing.plugin was loaded; "
            "name the plugin in pytest's settings instead: addopts = -p aip.testing.plugin"
        )
    folder = tempfile.TemporaryDirectory(prefix="aip-test-")
    LocalConnection.test_home = LocalConnection._idle_home = Home(Path(folder.name))

    def end() -> None:
        LocalConnection.test_home = LocalConnection._idle_home = None
        folder.cleanup()

    config.add_cleanup(end)
