"""The servers hide the text of an unexpected exception, and let a client retry if their process is exiting."""

import subprocess
import sys

from aip.gateway.transport.problem import shown_error, status_of

# The program's exit waits for the executor's thread, which meanwhile asks for a second thread.
EXITING = """
import time
from concurrent.futures import ThreadPoolExecutor
from aip.gateway.transport.problem import shown_error, status_of

def serve():
    try:
        while True:
            threads.submit(int)
            time.sleep(0.01)
    except RuntimeError as error:
        shown = shown_error(error)
        print(status_of(shown.code), shown.retryable)

threads = ThreadPoolExecutor(2)
threads.submit(serve)
"""


def test_an_unexpected_exception_is_an_internal_error_without_its_text() -> None:
    shown = shown_error(RuntimeError("a secret"))
    assert (status_of(shown.code), shown.message) == (500, "internal error: see the gateway's log")


def test_a_request_that_fails_because_the_process_exits_may_be_retried() -> None:
    done = subprocess.run([sys.executable, "-c", EXITING], capture_output=True, text=True, check=True)
    assert done.stdout == "503 True\n"
