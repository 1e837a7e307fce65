"""A service that fails to start is tried again, and is not shown as serving meanwhile."""

import pytest
from embedded_workers import EMBED, release, start, until  # noqa: F401

# The start fails at the place `target` for as long as the file `broken` exists.
BREAK = """
from aip.actors.root import admission
from aip.actors.runs import host
from aip.errors import PlatformUnavailable
admission.START_AGAIN = admission.Backoff(0.05, max_s=0.05)
works = {target}
def start(*arguments):
    if os.path.exists("../broken"):
        raise PlatformUnavailable("registry did not answer for 30 s")
    return works(*arguments)
{target} = start
"""


@pytest.mark.parametrize(
    "target", ["admission.journaled_bytes", pytest.param("host.RunProcess.opened", marks=pytest.mark.nightly)]
)
def test_a_service_that_fails_to_start_says_so_and_then_starts_by_itself(tmp_path, start, target):  # noqa: F811
    folder = release(tmp_path / "app", "one")
    first = start(folder)
    assert first.ask() == "one"
    first.stop()
    (tmp_path / "broken").touch()
    worker = start(folder, before=BREAK.format(target=target))
    assert worker.is_ready, worker.log
    until(lambda: "registry did not answer" in worker.ask("platform.status()['not_started']"))
    assert worker.ask("platform.status()['runs']") == "{'accepted': 1}"
    view = worker.ask("platform.run(platform.runs()[0]['run'])")
    assert "'state': 'accepted'" in view
    assert "it has failed to start, and is tried again: registry" in view
    (tmp_path / "broken").unlink()
    until(lambda: worker.ask("platform.runs()[0]['state']") == "serving")
    assert (worker.ask(), worker.ask("platform.status()['not_started']")) == ("one", "{}")
