"""A fork of the warm process behaves like the process that it replaces."""

import os
import signal
import subprocess
import sys

import pytest
from warm_python import WARM_PYTHON

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the warm process")
PROGRAM = """
import atexit, os, sys
atexit.register(print, "at exit", file=sys.stderr)
print(__name__, sys.argv, sys.path[:2], sys.dont_write_bytecode, os.getcwd(), os.getppid(), os.environ["WORD"], input())
sys.exit(3)
"""
IS_WARM = "import sys; print('aip' in sys.modules)"


@pytest.mark.parametrize("options", [[], ["-B", "-P"]])
@pytest.mark.parametrize(
    "words", [["-c", PROGRAM], ["-m", "program"], ["program.py"]], ids=["c", "m", "file"]
)
def test_a_program_cannot_tell_the_difference(options, words, tmp_path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    given = {
        "cwd": tmp_path,
        "env": os.environ | {"WORD": "é", "PYTHONPATH": str(tmp_path)},
        "input": b"line",
    }
    cold, warm = (
        subprocess.run([python, *options, *words, "a b"], capture_output=True, check=False, **given)
        for python in (sys.executable, WARM_PYTHON)
    )
    assert (warm.returncode, warm.stdout, warm.stderr) == (3, cold.stdout, b"at exit\n")


def test_the_process_is_warm_and_can_be_killed() -> None:
    command = [WARM_PYTHON, "-c", f"{IS_WARM}; input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"True\n"
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_a_command_that_would_import_another_copy_of_aip_starts_cold(tmp_path) -> None:
    (tmp_path / "aip").mkdir()
    (tmp_path / "aip" / "__init__.py").touch()
    command = [WARM_PYTHON, "-c", IS_WARM]
    assert subprocess.check_output(command, cwd=tmp_path) == b"False\n"
    assert subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}) == b"False\n"
