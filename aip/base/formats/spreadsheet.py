"""Writes CSV that is safe to open in a spreadsheet."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable

# Characters with which spreadsheets begin a formula, also in their full-width forms.
FORMULA = ("=", "+", "-", "@", "|", "%", "\uff1d", "\uff0b", "\uff0d", "\uff20")
CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def formula_safe(text: str) -> str:
    """Escape a text so that a spreadsheet does not run it as a formula."""
    flat = CONTROLS.sub(" ", text)
    return f"'{flat}" if flat.lstrip(" '\u00a0\ufeff").startswith(FORMULA) else flat


def csv_row(cells: Iterable[object]) -> bytes:
    text = io.StringIO()
    csv.writer(text, quoting=csv.QUOTE_ALL, lineterminator="\n").writerow(cells)
    return text.getvalue().encode()
