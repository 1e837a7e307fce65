"""The pool of AIP's agents with well-known addresses (`WELL_KNOWN`). A project has one, from the first message on."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from aip.base.ids import WELL_KNOWN, type_of, well_known

from ..records.pool import PoolSpec


def well_known_pool(project: str) -> PoolSpec:
    types = {well_known(name, project): use for name, use in WELL_KNOWN.items()}
    return PoolSpec(type_of(next(iter(types))).partition("@")[2], types, "", at_control=True)


def well_known_manifests(project: str) -> dict[str, dict[str, Any]]:
    """The manifests of its types. This imports their classes."""
    from aip.agent import manifest

    found = {}
    for name, use in WELL_KNOWN.items():
        module, _, attribute = use.partition(":")
        found[well_known(name, project)] = manifest(getattr(import_module(module), attribute))
    return found
