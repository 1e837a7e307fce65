"""Each file of `tests/ray` is about one feature, and has a test that `.ci/run` runs, or a reason here why it has none.

Run as a program, this module prints the files that have such a test.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

RAY = Path(__file__).parent / "ray"
HOSTS = "it needs root, and changes the machine's network"
BROWSER = "CI opens the console only in test_ray_webshop.py; the same requests are made without a browser in "
EXCEPTIONS = {
    "test_ray_faults.py": HOSTS,
    "test_ray_up.py": HOSTS,
    "test_ray_effect_keys.py": "it takes two minutes, and test_ray_durable_loop.py also kills the shard that has the keys",
    "test_ray_erasure.py": "it takes two minutes, and test_ray_journey.py also encrypts a home and erases a person",
    "test_ray_soak.py": "it takes minutes, and test_ray_hosts.py and test_ray_refund.py also kill work that pays",
    "test_ray_macos.py": "it needs a quiet minute for an imitation of macOS, and other files run the same commands on Linux",
    "test_ray_haproxy.py": "it waits a minute for another way into the gateway of test_ray_gateway.py",
    "test_ray_console.py": BROWSER + "test_ray_approvals.py",
    "test_ray_console_chat.py": BROWSER + "test_ray_chat.py",
    "test_ray_inbox_pages.py": BROWSER + "test_ray_inbox.py",
    "test_ray_login_pages.py": BROWSER + "test_ray_logins.py",
}
PREFIX = "in CI: "


class Lister:
    """A plugin of pytest."""

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            if not item.get_closest_marker("skip"):
                print(f"\n{PREFIX}{item.path.name}")


def test_each_file_of_tests_on_ray_has_a_test_in_ci_or_a_reason() -> None:
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    in_ci = {line.removeprefix(PREFIX) for line in done.stdout.splitlines() if line.startswith(PREFIX)}
    assert {path.name for path in RAY.glob("test_*.py")} - in_ci == EXCEPTIONS.keys()


if __name__ == "__main__":
    sys.exit(pytest.main(["--collect-only", "--assert=plain", str(RAY)], plugins=[Lister()]))
