"""Starts a tool server that ends with the cell that started it: `exit_with_parent.py PARENT PROGRAM ARGUMENTS…`.

A cell that is killed with SIGKILL cannot stop its servers. A server that reads its stdin then exits by itself, but any other
would run forever. Linux can kill a process when its parent exits. This script requests that, and then execs the server, keeping
the same pid. On other systems it only execs the server.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, command = int(sys.argv[1]), sys.argv[2:]
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            # The parent process exited before `prctl` asked the kernel to kill us on its exit.
            sys.exit("the cell ended while its tool server started")
    os.execvp(command[0], command)  # noqa: S606 - no shell, and the words are the plan's own


if __name__ == "__main__":
    main()
