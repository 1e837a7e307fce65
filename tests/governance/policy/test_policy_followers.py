"""A change of the policy waits for live processes that have not loaded it, and for no others."""

import subprocess
import sys
from contextlib import closing

import pytest

from aip.governance.policy.followers import Follower, behind
from aip.storage.settings import Home

FOLLOWS = """
import sys
from pathlib import Path
from aip.governance.policy.followers import Follower
from aip.storage.settings import Home

follower = Follower(Home(Path(sys.argv[1])), "child")
print("registered", flush=True)
sys.stdin.read()
"""


def test_a_follower_is_behind_until_it_has_loaded_the_version_or_a_later_one(tmp_path):
    home = Home(tmp_path)
    assert behind(home, 1) == []
    with closing(Follower(home, "first")) as first, closing(Follower(home, "second")) as second:
        assert behind(home, 1) == ["first", "second"]
        first.loaded(2)
        second.loaded(1)
        assert [behind(home, number) for number in (1, 2, 3)] == [[], ["second"], ["first", "second"]]
    assert behind(home, 3) == []


@pytest.mark.parametrize("next_use", ["reload", "start"])
def test_a_killed_process_is_not_waited_for_and_its_file_is_removed(tmp_path, next_use):
    home = Home(tmp_path)
    command = [sys.executable, "-c", FOLLOWS, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout.readline() == b"registered\n"
        assert behind(home, 1) == ["child"]
        child.kill()
    if next_use == "reload":
        assert behind(home, 1) == []
    else:
        Follower(home, "successor").close()
    assert [path for path in home.platform.rglob("*") if path.is_file()] == []
