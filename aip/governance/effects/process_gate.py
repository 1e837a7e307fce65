"""A launcher that waits for the effect gateway's signal, and then executes a program.

Usage: `process_gate.py PARENT GATE FAULT LIMITS PROGRAM ARGS…`. PARENT is the gateway's process id. GATE is a pipe from the
gateway, and FAULT is a pipe to the gateway.

The script arranges to die with its parent, and sets the resource limits LIMITS. It writes `r` (ready) to FAULT, and waits for
one byte from GATE. The gateway sends that byte to commit the effect. If the gateway cancels or dies, GATE closes, and the
script exits without running anything.

After the byte, the script calls `exec`. If `exec` fails, the script writes the error number to FAULT. If `exec` succeeds, the
kernel closes FAULT, which tells the gateway that the program is running.
"""

import ctypes
import os
import resource
import signal
import sys

_PR_SET_PDEATHSIG = 1
_PR_SET_NO_NEW_PRIVS = 38


def main() -> None:
    parent, gate, fault = (int(word) for word in sys.argv[1:4])
    limits, command = sys.argv[4], sys.argv[5:]
    if sys.platform == "linux":
        prctl = ctypes.CDLL(None, use_errno=True).prctl
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)  # Keep setuid programs from gaining privileges.
        if os.getppid() != parent:
            sys.exit("the gateway ended while this started")
    os.set_inheritable(fault, False)
    for limit in limits.split(","):
        name, _, value = limit.partition("=")
        kind = getattr(resource, name)
        hard = resource.getrlimit(kind)[1]
        wanted = int(value) if hard == resource.RLIM_INFINITY else min(int(value), hard)
        resource.setrlimit(kind, (wanted, wanted))
    os.write(fault, b"r")
    if os.read(gate, 1) != b"g":
        sys.exit(0)
    os.close(gate)
    try:
        os.execve(command[0], command, os.environ)  # noqa: S606 - no shell; the words were checked by the connector
    except OSError as error:
        os.write(fault, str(error.errno or 1).encode())
        sys.exit(127)


if __name__ == "__main__":
    main()
