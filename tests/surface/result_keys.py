"""Runs the example `hello`, and reads the keys of what the client returns. For a later release, in a checkout of it:

PYTHONPATH=. python THIS_FILE result-keys.json && scripts/aip down
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aip


def paths(value: Any, place: str) -> Iterator[str]:
    """The path of each key. The items of a list share one, as do keys that are ids or addresses."""
    yield place
    if isinstance(value, dict):
        for key, inner in value.items():
            is_field = str(key).replace("_", "").isalpha()
            yield from paths(inner, f"{place}.{key if is_field else '*'}")
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from paths(inner, place)


def result_keys(platform: aip.Platform, examples: Path) -> set[str]:
    run = platform.submit(examples / "hello" / "plan.yaml", {})
    results: dict[str, Any] = {"watch": list(platform.watch(run))[-1], "run": platform.run(run)}
    platform.call("guestbook/keys", "sign", {"lines": ["Ada"]})
    results["agent"] = platform.agent("guestbook/keys")
    results["events"] = list(platform.events(run))
    for method in ("runs", "agents", "types", "status", "processes", "kill_status"):
        if hasattr(platform, method):
            results[method] = getattr(platform, method)()
    return {path for method, result in results.items() for path in paths(result, method)}


if __name__ == "__main__":
    with aip.connect(start=True) as connected:
        keys = sorted(result_keys(connected, Path("examples").resolve()))
    Path(sys.argv[1]).write_text(json.dumps(keys, indent=0) + "\n")
