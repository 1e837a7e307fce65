"""Finds out whether a requirement is installed, from the metadata of the installed distributions."""

from __future__ import annotations

import json
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def is_met(wanted: Requirement, extra: str = "", entered: frozenset[tuple[str, str]] = frozenset()) -> bool:
    """Return whether the requirement `wanted` is installed, in the right version, from the right URL and with its extras.

    `extra` names the package extra that listed `wanted`, if any. `entered` holds the (package, extra) pairs already visited,
    because extras may form a cycle.
    """
    if wanted.marker and not wanted.marker.evaluate({"extra": extra}):
        return True
    try:
        installed = metadata.distribution(wanted.name)
    except metadata.PackageNotFoundError:
        return False
    if not wanted.specifier.contains(installed.version, True):
        return False
    if wanted.url and wanted.url not in _urls_of(installed):
        return False
    extras = {(canonicalize_name(wanted.name), name) for name in wanted.extras} - entered
    optional = (
        [needed for needed in map(Requirement, installed.requires or ()) if needed.marker] if extras else []
    )
    return all(is_met(needed, name, entered | extras) for _, name in extras for needed in optional)


def _urls_of(installed: metadata.Distribution) -> set[str]:
    """Return the equivalent forms of the URL from which a package was installed, per its direct_url.json (PEP 610)."""
    origin = json.loads(installed.read_text("direct_url.json") or "{}")
    url, vcs = origin.get("url", ""), origin.get("vcs_info")
    fragment = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
    if vcs is None:
        return {url + fragment}
    requested = f"@{vcs['requested_revision']}" if "requested_revision" in vcs else ""
    return {f"{vcs['vcs']}+{url}{revision}{fragment}" for revision in (requested, f"@{vcs['commit_id']}")}
