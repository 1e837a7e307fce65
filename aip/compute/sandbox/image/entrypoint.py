"""The entry point of an agent's container, run by the image's Python. It imports `aip`, reports readiness, and runs the guest.

Run it as a file: `entrypoint.py TAG`. The mounted packages are built for the Python with that ABI tag. An image with a
different Python must provide its own packages; otherwise the failure is reported and the container exits. No security depends
on this code.
"""

import json
import os
import sys
import sysconfig

SOCKET, STATUS = 3, 4
CODE, OWN, PACKAGES = "/code", "/aip/own", "/aip/packages"
NEEDED = ("msgspec", "pydantic")


def report(event: str, **more: str) -> None:
    os.write(STATUS, json.dumps({"event": event, **more}).encode())


def main() -> None:
    tag = sysconfig.get_config_var("SOABI") or ""
    fits = tag == sys.argv[1]
    sys.path[:0] = [CODE, OWN, *([PACKAGES] if fits else [])]
    try:
        for name in NEEDED:
            __import__(name)
        from aip.compute.sandbox import guest
    except (ImportError, SyntaxError) as error:
        version = ".".join(map(str, sys.version_info[:3]))
        report("failed", step="python", error=f"its Python is {version} ({tag}), and {error}")
        sys.exit(1)
    report("ready")
    os.close(STATUS)
    guest.run(SOCKET)


if __name__ == "__main__":
    main()
