"""A client on the platform's control node, for programs on other hosts: it reads requests as lines of JSON.

{"id": 1, "method": "call", "args": ["greeter/ada", "greet"], "more": {"timeout_s": 5}}
{"id": 1, "answer": "hello"}      or {"id": 1, "error": "undelivered.deadline", "text": "..."}
"""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from aip.client import Platform, connect
from aip.errors import AIPError

AT_ONCE = 64


def answer(platform: Platform, asked: dict[str, Any]) -> None:
    more = asked["more"]
    if asked["method"] in ("deploy", "submit"):
        asked["args"][0] = Path(asked["args"][0])
    try:
        found = {"answer": getattr(platform, asked["method"])(*asked["args"], **more)}
    except AIPError as error:
        found = {"error": error.code, "text": str(error)}
    except Exception as error:  # noqa: BLE001 - What is no typed error breaks a promise: it is told.
        found = {"error": f"untyped.{type(error).__name__}", "text": repr(error)}
    sys.stdout.write(json.dumps({"id": asked["id"], **found}, default=str) + "\n")
    sys.stdout.flush()


def main() -> None:
    with connect() as platform, ThreadPoolExecutor(AT_ONCE) as pool:
        for line in sys.stdin:
            pool.submit(answer, platform, json.loads(line))


if __name__ == "__main__":
    main()
