"""The environment that these tests run in: real, made by pip, and clean.

Every run audits a part of it, with its native code and its tests' tools; `scripts/test --random` audits all 18,000 files.
"""

from __future__ import annotations

import re
import shutil
import sys
from importlib import metadata
from pathlib import Path

import pytest
from gate.audit import Audit, audit
from gate_kit import EXAMPLE

PART = ("pytest", "pluggy", "packaging", "iniconfig", "pygments", "msgspec", "psutil", "h11", "PyYAML")


@pytest.fixture(scope="module")
def done(thorough: bool, tmp_path_factory: pytest.TempPathFactory) -> Audit:
    if thorough:
        return audit()
    prefix = tmp_path_factory.mktemp("environment")
    for name in PART:
        for file in metadata.files(name) or ():
            source = Path(file.locate()).resolve()
            target = prefix / source.relative_to(Path(sys.prefix).resolve())
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source, target)
    return audit(str(prefix))


def test_a_clean_environment_has_nothing_critical_and_may_ship(done: Audit, thorough: bool) -> None:
    """Only the tests' environment has matplotlib, whose import can read its settings from a URL and can run code."""
    known = [
        reason
        for reason in done.verdict.reasons
        if re.match(r"risk.dropper: .*/matplotlib/__init__.py", reason)
    ]
    assert done.verdict.counts["critical"] == len(known) == thorough, done.verdict.reasons
    assert done.verdict.decision == ("hold" if known else "ship"), done.verdict.reasons


def test_every_file_is_in_exactly_one_slice_of_at_most_200(done: Audit) -> None:
    paths = [entry.path for part in done.inventory.slices for entry in part.entries]
    assert len(paths) == len(set(paths)) > 500
    assert max(len(part.entries) for part in done.inventory.slices) <= 200


def test_inventory_lists_installed_packages_and_their_dependencies(done: Audit) -> None:
    assert {"pyyaml", "packaging", "pytest"} <= done.inventory.by_name.keys()
    edges = {(edge.source, edge.target): edge for edge in done.dependencies.edges}
    assert edges["pytest", "pluggy"].declared
    assert edges["pytest", "pluggy"].imported


@pytest.mark.parametrize("kind", ["runtime", "dev"])
def test_the_pip_of_an_environment_is_the_locked_one(kind: str) -> None:
    """The one that an interpreter bundles may be changed by its distributor, and would hold the first release."""
    lines = (EXAMPLE.parents[1] / f"configs/locks/{kind}.txt").read_text().splitlines()
    assert [line for line in lines if line.startswith("pip==")]
