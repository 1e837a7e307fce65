"""The latest release of each plan, whose rules also bind the plan's earlier runs (`actors/guard/plan_rules.py`).

A plan is released when it is submitted, updated, scheduled or published from its file, and when an application starts with it.
That includes the plans of its tasks and schedules. A run that starts from a stored specification releases nothing.

Plans are matched by project and name, as the sums of their rules are. On Ray, a plan that never had rules has no record.
Retention removes a record once no stored run, schedule or published plan has its plan, unless an application embeds that plan.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import takewhile
from pathlib import Path

import msgspec

from aip.base.system.listing import run_ids
from aip.errors import NotFound
from aip.storage import stores
from aip.storage.at_rest import read_file, write_file
from aip.storage.settings import Home

from .run_spec import RunSpec, read_spec

CACHED_MAX = 1_024


class PlanRelease(msgspec.Struct, frozen=True):
    rules: bytes = b""  # The encoded `PlanRules`.
    id: str = ""  # The id of the release of the application that embeds this plan.
    at_s: float = 0.0  # The time at which that release has replaced another.
    renamed: dict[
        str, list[str]
    ] = {}  # For each agent that is held, the removed agents whose states it may need.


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


def unneeded_releases(home: Home, paths: Iterable[Path]) -> set[Path]:
    """Return those of the records at `paths` that can bind no run any more.

    The others are touched, so that the stored runs are searched only once in each period of retention.
    """
    unneeded = {path for path in paths if not _decode(read_file(path)).id}
    for place in (Home(stores.SCHEDULES.at(home)), Home(stores.PUBLISHED.at(home)), home):
        for run in takewhile(lambda _: unneeded, run_ids(place.runs)):
            with suppress(NotFound):
                spec = read_spec(place, run)
                for path in unneeded & {_path(home, spec.project, plan) for plan, _ in _rules_of(spec)}:
                    unneeded.remove(path)
                    os.utime(path)
    return unneeded


def _rules_of(spec: RunSpec) -> Iterator[tuple[str, bytes]]:
    for inner in (*spec.plans.values(), *(template for _, template in spec.schedules if template)):
        yield from _rules_of(inner)
    yield spec.plan, spec.rules or b""
