"""Writes docs/reference/limits.md: the texts of `limits/`, one for each page of the manual, with the values of the constants.

A text names a constant as `{{aip.module.NAME}}`. `:bytes` or `:seconds` after the name adds the largest unit that is exact.
"""

from __future__ import annotations

import pkgutil
import re
import tomllib
from pathlib import Path

TEXTS = Path(__file__).with_name("limits")
NAVIGATION = Path(__file__).resolve().parents[3] / "configs" / "zensical.toml"
PLACEHOLDER = re.compile(r"\{\{(aip\.[\w.]+)(?::(\w+))?\}\}")
UNITS = {
    "bytes": {"GiB": 2**30, "MiB": 2**20, "MB": 10**6, "KiB": 2**10, "byte": 1},
    "seconds": {"day": 86400, "hour": 3600, "minute": 60, "second": 1},
}
HEAD = """\
# Limits and rare cases

This page is for looking up. It has a section for each guide, with its sizes, times and special cases.
The [guarantees](semantics.md) say what holds in every case, and the [settings](settings.md) which limits you can change.
"""


def number(value: float) -> str:
    return f"{int(value):,}" if value == int(value) else f"{value:,}"


def amount(value: float, kind: str | None) -> str:
    """Return a value in the largest unit of `kind` that divides it."""
    if kind is None:
        return number(value)
    units = UNITS[kind]
    unit = next((unit for unit, size in units.items() if value and value % size == 0), list(units)[-1])
    count = value / units[unit]
    return f"{number(count)} {unit}{'s' * (unit.islower() and count != 1)}"


def filled(text: str) -> str:
    """Replace each placeholder by its constant. A name that the source lacks raises an error."""
    return PLACEHOLDER.sub(lambda found: amount(pkgutil.resolve_name(found[1]), found[2]), text)


def page() -> str:
    """Join the texts in the order of the manual's navigation."""
    sections = tomllib.loads(NAVIGATION.read_text(encoding="utf-8"))["project"]["nav"]
    order = [Path(page).stem for section in sections for pages in section.values() for page in pages]
    texts = sorted(TEXTS.glob("*.md"), key=lambda text: [*order, text.stem].index(text.stem))
    return "\n".join([HEAD, *(filled(text.read_text(encoding="utf-8")) for text in texts)])
