"""The README's first command prints what the README shows, and leaves nothing behind."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]
VARYING = re.compile(
    r"""\br-[0-9a-z]{18} | (?<=@)[0-9a-f]{12} | (?<=audit/)[0-9a-f]+  # the run, the code and the log
      | \d{4}-\d\d-\d\d\ \d\d:\d\d:\d\d
      | (?<=process\ )\d+ | (?<=kill\ -9\ )\d+
      | (?<=entries\ )\[[\d,\ ]+\]
    """,
    re.VERBOSE,
)


def processes_in(folder: str) -> list[psutil.Process]:
    everyone = psutil.process_iter(["environ"])
    return [one for one in everyone if (one.info["environ"] or {}).get("TMPDIR") == folder]


def test_a_killed_agent_pays_each_item_once_as_the_readme_shows() -> None:
    shown = (ROOT / "README.md").read_text(encoding="utf-8").partition("```text\n")[2].partition("```")[0]
    with tempfile.TemporaryDirectory() as folder:  # Not `tmp_path`, which is too long for Ray's sockets.
        own = {"TMPDIR": folder, "AIP_HOME": f"{folder}/yours", "LOGNAME": "mara", "COLUMNS": "400"}
        command = [sys.executable, ROOT / "examples" / "refund" / "run.py"]
        with subprocess.Popen(
            command, cwd=folder, env=os.environ | own, stdout=subprocess.PIPE, text=True
        ) as demo:
            try:
                printed, _ = demo.communicate()
            finally:
                demo.terminate()  # After a time-out, it then stops its platform.
        assert demo.returncode == 0, printed
        assert VARYING.sub("*", printed) == VARYING.sub("*", shown)
        first, killed, first_again, second = re.findall(r"(?:process|kill -9) (\d+)", printed)
        assert first == killed == first_again != second
        assert psutil.wait_procs(processes_in(folder), timeout=120)[1] == []
        assert os.listdir(folder) == []


def test_the_same_agent_pays_each_item_once_inside_one_process() -> None:
    printed = subprocess.check_output(
        [sys.executable, ROOT / "examples" / "refund" / "embedded.py"], text=True
    )
    assert "(the total would be 700)" in printed
    assert "\nAda has her 700 USD back.\n" in printed
    own, lamp, chair = re.findall(r"process (\d+)", printed)
    assert own == lamp == chair
