"""The latest release of each plan, whose rules also bind the plan's earlier runs (`actors/guard/plan_rules.py`).

A plan is released when it is submitted, updated, scheduled or published from its file, and when an application starts with it.
That includes the plans of its tasks and schedules. A run that starts from a stored specification releases nothing.

Plans are matched by project and name, as the sums of their rules are. On Ray, a plan that never had rules has no record.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

import msgspec

from aip.storage import stores
from aip.storage.at_rest import read_file, write_file
from aip.storage.settings import Home

from .run_spec import RunSpec

CACHED_MAX = 1_024


class PlanRelease(msgspec.Struct, frozen=True):
    rules: bytes = b""  # The encoded `PlanRules`.
    id: str = ""  # The id of the release of the application that embeds this plan.
    at_s: float = 0.0  # The time at which that release has replaced another.


_decode = msgspec.msgpack.Decoder(PlanRelease).decode


@lru_cache(CACHED_MAX)
def _path(home: Home, project: str, plan: str) -> Path:
    return stores.PLAN_RELEASES.at(home) / hashlib.sha256(f"{project}/{plan}".encode()).hexdigest()[:32]


@lru_cache(CACHED_MAX)
def _read(path: Path, version: tuple[int, int, int]) -> PlanRelease:
    return _decode(read_file(path))


def latest_release(home: Home, project: str, plan: str) -> PlanRelease:
    try:
        status = os.stat(path := _path(home, project, plan))
    except FileNotFoundError:
        return PlanRelease()
    return _read(path, (status.st_ino, status.st_mtime_ns, status.st_size))


def change_release(home: Home, project: str, plan: str, **changes: object) -> None:
    known = latest_release(home, project, plan)
    if (changed := msgspec.structs.replace(known, **changes)) != known:
        stores.PLAN_RELEASES.at(home).mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(_path(home, project, plan), msgspec.msgpack.encode(changed))


def release_rules(home: Home, spec: RunSpec) -> None:
    """Record the rules of a plan that was just read from its file, and those of its inner plans."""
    for plan, rules in dict(_rules_of(spec)).items():
        change_release(home, spec.project, plan, rules=rules)


def _rules_of(spec: RunSpec) -> Iterator[tuple[str, bytes]]:
    for inner in (*spec.plans.values(), *(template for _, template in spec.schedules if template)):
        yield from _rules_of(inner)
    yield spec.plan, spec.rules or b""
