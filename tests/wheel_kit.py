"""Builds AIP's wheel and installs it outside the checkout, without a network."""

from __future__ import annotations

import subprocess
import sys
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


def build(place: Path) -> Path:
    """The wheel of the committed files, with the changes that git knows of."""
    source = place / "source"  # Setuptools writes beside what it packs.
    subprocess.run(["git", "clone", "--quiet", "--shared", ROOT, source], check=True)
    diff = ["git", "diff", "--binary", "HEAD"]
    if changed := subprocess.run(diff, cwd=ROOT, check=True, capture_output=True).stdout:
        subprocess.run(["git", "apply"], cwd=source, input=changed, check=True)
    options = ["--no-deps", "--no-index", "--no-build-isolation", "--wheel-dir", place]
    subprocess.run([*PIP, "wheel", *options, source], check=True)
    (wheel,) = place.glob("*.whl")
    return wheel


def install(wheel: Path, place: Path) -> None:
    """Make an environment with the wheel, and with links to the installed packages that it requires without extras."""
    venv.create(place, symlinks=True)
    options = ["--no-deps", "--no-index", "--no-compile"]
    subprocess.run([*PIP, "--python", place / "bin" / "python", "install", *options, wheel], check=True)
    (site,) = place.glob("lib/python*/site-packages")
    (ours,) = metadata.distributions(path=[str(site)])
    for needed in map(metadata.distribution, required_by(ours)):
        tops = {line.partition(",")[0].partition("/")[0] for line in needed.read_text("RECORD").splitlines()}
        for top in tops - {"..", "__pycache__"}:
            if not (site / top).exists():
                (site / top).symlink_to(needed.locate_file(top))


def required_by(first: metadata.Distribution) -> set[str]:
    seen: set[tuple[str, str]] = set()
    waiting = [(first, "")]
    while waiting:
        distribution, extra = waiting.pop()
        for needed in map(Requirement, distribution.requires or ()):
            if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                new = {(canonicalize_name(needed.name), one) for one in ("", *needed.extras)} - seen
                waiting += [(metadata.distribution(name), one) for name, one in new]
                seen |= new
    return {name for name, _ in seen}
