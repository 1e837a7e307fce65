"""Runs the generated programs on a released commit and here: `scripts/simulate programs --against COMMIT`.

Where the release has given the right ledger and answer, this code must give them too. Both sides run the same texts, written with
closures, and the same oracle judges them. A program may stop here only for one of these reasons, each of which is counted:

    read other values    it is careless, and one of its attempts has really read other values than the first
    ambiguous retry      no record tells whether its equal effect is a retry or a repetition
    edited code          an update has added or renamed an operation, at a moment that differs between the two runs
    ambiguous loop       a subscription and a retry can both be written so

A program is also counted if an approval was asked for again here, after its effect had raised.

The releases 3b230011 and e701232 cannot run these programs: they have no durable capabilities, `ctx.step` or `ctx.sleep`.
"""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from aip.errors import Cancelled
from simulation.invariants import Violation
from simulation.simulate import Result

from . import ASKED_AGAIN, simulate
from .spelling import DIVERGED

ROOT = Path(__file__).resolve().parents[4]
RELEASES = ("c647e968", "84fc0344", "b1c29a8d")
FINISHED = {"done", Cancelled.code}


class Unavailable(Exception):
    """The programs cannot be run on a commit."""


def has_commit(commit: str) -> bool:
    try:
        return _git("cat-file", "-e", "--end-of-options", f"{commit}^{{commit}}").returncode == 0
    except FileNotFoundError:
        return False


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, check=False)


@contextmanager
def checkout_of(commit: str) -> Iterator[Path]:
    """Unpack a commit into a temporary folder. Raises `Unavailable` if it cannot run durable programs."""
    if not has_commit(commit):
        raise Unavailable(
            f"git does not have the commit {commit}: a shallow clone needs `git fetch --unshallow`"
        )
    if _git("grep", "--quiet", "async def step(", commit, "--", "aip/agent*").returncode:
        raise Unavailable(
            f"{commit} cannot run these programs: it has no durable capabilities and no ctx.step"
        )
    with TemporaryDirectory(prefix="aip-release-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", commit).stdout, check=True)
        yield Path(folder)


def run_on(commit: str, seeds: Sequence[int], family: str = "", shrinks: bool = False) -> list[Result]:
    """The results on a commit. Unless they are shrunk, their only event is the program."""
    with checkout_of(commit) as folder:
        done = subprocess.run(
            [sys.executable, "-P", Path(__file__).with_name("on_release.py"), folder],
            input=msgspec.json.encode({"seeds": list(seeds), "family": family, "shrinks": shrinks}),
            capture_output=True,
            check=False,
        )
    if done.returncode:
        raise Unavailable(f"the programs have failed to run on {commit}:\n{done.stderr.decode()[-4_000:]}")
    return [_result(msgspec.json.decode(line)) for line in done.stdout.splitlines()]


def _result(told: dict[str, Any]) -> Result:
    violations = [Violation(**one) for one in told["violations"]]
    counts = {name: Counter(told[name]) for name in ("injected", "fates", "outcomes")}
    return Result(
        told["seed"], told["profile"], told["events"], told["digest"], violations, told["tail"], **counts
    )


def compare(commit: str, seeds: Sequence[int], family: str = "") -> tuple[dict[str, Any], list[Result]]:
    """The row that `--json` prints, and the results of the seeds that only the release finishes rightly."""
    there = run_on(commit, seeds, family)
    right = [one for one in there if not one.violations and FINISHED & set(one.outcomes)]
    failed, stopped, asked_again = list[Result](), Counter[str](), 0
    for seed in (one.seed for one in right):
        here = simulate(seed, family=family, closures_only=True, shrinks=False)
        asked_again += here.fates.pop(ASKED_AGAIN, 0)
        if here.violations:
            failed.append(simulate(seed, family=family, closures_only=True))
        elif DIVERGED in here.outcomes:
            stopped.update(here.fates or ["for no reason"])
            if not here.fates:
                text = f"stops though it has read the same values in each attempt, and {commit} finishes it"
                here.violations.append(Violation("release", text, here.tail[-1][0]))
                failed.append(here)
    wrong = Counter(f"{one.profile} {one.violations[0].row}" for one in there if one.violations)
    return {
        "seeds": len(there),
        "events": sum(one.events for one in there),
        "violations": len(failed),
        "first_seed": failed[0].seed if failed else None,
        "right_on_release": len(right),
        "of_these_stopped_here": dict(stopped),
        "of_these_asked_again_here": asked_again,
        "wrong_on_release": dict(sorted(wrong.items())),
    }, failed
