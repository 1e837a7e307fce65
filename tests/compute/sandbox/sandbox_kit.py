"""Shared parts of the tests of sandboxes: the machine's features, and a platform with a sandboxed agent."""

from __future__ import annotations

import os
import random
import select
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, HostFeature, HostFeatures, inspect_sandboxed, probe
from aip.compute.sandbox.host_features import NAMESPACE, TRANSIENT

HOSTILE = Path(__file__).parent / "hostile"
ENTRY = "hostile_agents:Hostile"


@cache
def here() -> HostFeatures:
    return probe()


def needs_container() -> None:
    missing = here().missing(Demand())
    if missing:
        pytest.skip(
            f"this machine cannot close a sandbox: {', '.join(f'{m} ({here().why[m]})' for m in missing)}"
        )


def means_of(user: str) -> HostFeatures:
    """The machine's means with this way to a user of one's own; skips where it is not there."""
    needs_container()
    if user == TRANSIENT and here().user != TRANSIENT:
        pytest.skip("a transient uid takes root")
    return replace(here(), user=user)


@cache
def manifest() -> dict[str, Any]:
    with ThreadPoolExecutor(1) as pool:  # Tests have a loop of their own in this thread.
        found = pool.submit(inspect_sandboxed, HOSTILE, [ENTRY], here(), Demand(), random.Random(1))
        return found.result()[ENTRY]


def stranger(name: str = "stranger", **more: Any) -> Any:
    """The hostile agent under this name, in a sandbox, or in a container where an image is named."""
    needs_container()
    given = {"entry": ENTRY, "code_root": str(HOSTILE), "manifest": manifest(), **more}
    return aip.testing.configured(Sandboxed, name, given)


@cache
def image() -> str:
    """An image of this machine's Python, by digest."""
    if not here().podman:
        pytest.skip("podman is not on this machine (scripts/python_image --install)")
    script = Path(__file__).parents[3] / "scripts" / "src" / "python_image.py"
    made = subprocess.run([sys.executable, str(script)], check=True, capture_output=True, text=True)
    return made.stdout.strip()


USERS = (TRANSIENT, NAMESPACE)
IS_ROOT = os.geteuid() == 0
__all__ = [
    "ENTRY",
    "HOSTILE",
    "IS_ROOT",
    "TRANSIENT",
    "USERS",
    "HostFeature",
    "here",
    "image",
    "manifest",
    "means_of",
    "needs_container",
    "stranger",
]


def has_ended(pidfd: int, timeout_s: float) -> bool:
    """Whether a process ends in this time. `select` would take no descriptor above 1023."""
    waiting = select.poll()
    waiting.register(pidfd, select.POLLIN)
    return bool(waiting.poll(timeout_s * 1_000))
