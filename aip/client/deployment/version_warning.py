"""Warns when a class that is deployed without a plan gets the rules of `aip/v1` by default."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from ...compute.bundle import WARNINGS_MAX
from ...runtime.terms import UNSTATED_VERSION

CURE = 'to choose, add api_version="aip/v3" or "aip/v1" after the base class, or run it in a plan'


def warn_of_unstated_version(entry: str, manifest: Mapping[str, Any]) -> None:
    """Warn once in this process if the author's class `entry` states no version."""
    if "api_version" not in manifest and not entry.startswith(("aip.", "aip:")):
        _warn_once(entry)


@lru_cache(WARNINGS_MAX)
def _warn_once(entry: str) -> None:
    # A log record goes to stderr by default. Unlike a Python warning, it cannot stop a program under `-W error`.
    logging.getLogger("aip.version").warning("%s; %s", UNSTATED_VERSION % entry, CURE)
