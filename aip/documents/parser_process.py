"""The subprocess in which parsers run. It exits when its standard input closes.

A request is the line `MIME SIZE` followed by the file's bytes. The response is one line of JSON: the pages and the omissions,
or the cause of a failure.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import sys
from importlib import import_module


def answer(data: bytes, mime: str, unpacked_bytes_max: int, text_chars_max: int) -> object:
    from aip.documents.formats import attempt

    if isinstance(document := attempt(data, mime, unpacked_bytes_max), str):
        return document
    if sum(map(len, document.pages)) > text_chars_max:
        return "long"
    return [document.pages, [(item.what, item.page) for item in document.left_out]]


def main() -> None:
    paths, is_earlier, parse_s_max, memory_bytes_max, unpacked_bytes_max, text_chars_max = json.loads(
        sys.argv[1]
    )
    # Import this copy of AIP, even if another is installed.
    sys.path.insert(0, os.path.abspath(f"{__file__}/../../.."))
    import_module("aip")
    sys.path = sys.path[1:] + paths
    import_module("aip.documents.formats.markup").Omissions.is_earlier = is_earlier
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with contextlib.suppress(ValueError):  # This fails if a lower limit is already set, and on macOS.
        resource.setrlimit(resource.RLIMIT_AS, (memory_bytes_max, memory_bytes_max))
    # SIGALRM's default action kills the process even inside native code, and even after its parent has died.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    while request := sys.stdin.buffer.readline():
        mime, size = request.split()
        signal.setitimer(signal.ITIMER_REAL, parse_s_max)
        reply = answer(sys.stdin.buffer.read(int(size)), mime.decode(), unpacked_bytes_max, text_chars_max)
        signal.setitimer(signal.ITIMER_REAL, 0)
        print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    main()
