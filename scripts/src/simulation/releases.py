"""Unpacks earlier commits, for simulations and tests that run an earlier release."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[3]


class Unavailable(Exception):
    """A commit is missing, or cannot run the generated plans."""


def has_commit(commit: str) -> bool:
    try:
        return _git("cat-file", "-e", "--end-of-options", f"{commit}^{{commit}}").returncode == 0
    except FileNotFoundError:
        return False


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, check=False)


@contextmanager
def checkout_of(commit: str) -> Iterator[Path]:
    """Unpack a commit into a temporary folder. Raises `Unavailable` if git does not have it."""
    if not has_commit(commit):
        raise Unavailable(
            f"git does not have the commit {commit}: a shallow clone needs `git fetch --unshallow`"
        )
    with TemporaryDirectory(prefix="aip-release-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", commit).stdout, check=True)
        yield Path(folder)


def check_runs_plans(commit: str) -> None:
    """Raise `Unavailable` for a commit that is too old for the generated plans."""
    if has_commit(commit) and _git("grep", "--quiet", "aip/v3", commit, "--", "aip").returncode:
        raise Unavailable(f"{commit} cannot run these plans: it does not know apiVersion aip/v3")
