"""The pause process is PID 1 of a container. It exits when its input closes, and the kernel then kills the whole container.

`monitor.py` runs this module as a script. The script prints the pause process's pid on the host, and imports nothing from AIP,
to stay small. The container's orphaned processes become children of the pause process, and are reaped when they exit.
"""

import ctypes
import os
import signal

CLONE_NEWPID = 0x2000_0000


def main() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWPID):
        raise OSError(ctypes.get_errno(), "a new pid namespace")
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        os.close(1)
        while os.read(0, 4_096):
            continue
        os._exit(0)
    os.write(1, b"%d\n" % pid)
    os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
