"""Defines the pool for AIP's built-in agents that have fixed addresses, such as `memory` (`WELL_KNOWN`).

The pool is deployed in a project when that project first uses one of these agents.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from aip.base.ids import WELL_KNOWN, type_of, well_known

from ..records.pool import PoolSpec


def well_known_pool(project: str) -> PoolSpec:
    types = {well_known(name, project): use for name, use in WELL_KNOWN.items()}
    return PoolSpec(type_of(next(iter(types))).partition("@")[2], types, "", at_control=True)


def well_known_manifests(project: str) -> dict[str, dict[str, Any]]:
    """Return the manifests of the well-known agent types. This imports their classes."""
    from aip.agent import manifest

    manifests = {}
    for name, use in WELL_KNOWN.items():
        module, _, attribute = use.partition(":")
        manifests[well_known(name, project)] = manifest(getattr(import_module(module), attribute))
    return manifests
