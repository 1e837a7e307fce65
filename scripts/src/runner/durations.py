"""The recorded time of each test file, in `tests/durations.json`, by which tests are chosen and divided into parts.

The file has a line for each kind and file. Each of its tiers has the seconds by the clock, and those of the processor:

    listed    the tests that `tests/fixed_tests.toml` names
    usual     the other tests without the mark `nightly`
    nightly   one night's cases with that mark, and the full run of a test that CI's fixed part samples. A file has this
              tier, if only with zeros, once its rest has been recorded
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
DURATIONS = ROOT / "tests" / "durations.json"
LISTED, USUAL, NIGHTLY = "listed", "usual", "nightly"


class Took(NamedTuple):
    wall_s: float = 0.0
    cpu_s: float = 0.0


class Entry(NamedTuple):
    kind: str
    file: str
    tier: str


def total(times: Iterable[Took]) -> Took:
    return Took(*map(sum, zip(*times, strict=True)))


@cache
def recorded() -> Mapping[Entry, Took]:
    return {
        Entry(kind, file, tier): Took(*took)
        for kind, files in json.loads(DURATIONS.read_text()).items()
        for file, tiers in files.items()
        for tier, took in tiers.items()
    }


def took(kind: str, file: str, *tiers: str) -> Took:
    return total(recorded().get(Entry(kind, file, tier), Took()) for tier in tiers)


def record(measured: Mapping[Entry, Took]) -> None:
    """Replace these entries, and drop those of files that no longer exist."""
    recorded.cache_clear()
    kinds: dict[str, dict[str, dict[str, list[int]]]] = {}
    for (kind, file, tier), times in sorted({**recorded(), **measured}.items()):
        if (ROOT / file).exists():
            kinds.setdefault(kind, {}).setdefault(file, {})[tier] = [round(seconds) for seconds in times]
    sections = (
        f' "{kind}": {{\n' + ",\n".join(f'  "{file}": {json.dumps(tiers)}' for file, tiers in files.items())
        for kind, files in kinds.items()
    )
    DURATIONS.write_text("{\n" + "\n },\n".join(sections) + "\n }\n}\n")
    recorded.cache_clear()
