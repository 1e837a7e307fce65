"""The names of secrets, and their files. `aip/secret.py` reads and writes their values."""

from __future__ import annotations

import re
from pathlib import Path

from ...base.system import other_spelling
from ...errors import UsageError
from .. import stores
from . import Home

PREFIX = "secret:"
# A secret's name must be a valid environment variable name, which is also a safe file name.
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}\Z")


def is_reference(text: str) -> bool:
    return text.startswith(PREFIX) and NAME.match(text.removeprefix(PREFIX)) is not None


def check_name(name: str) -> str:
    """Return the name, or raise `UsageError`. The error does not quote the text, which may be the secret itself."""
    if not NAME.match(name):
        raise UsageError(
            "the text is not a valid name of a secret",
            hint="use only letters, digits and _, not beginning with a digit",
        )
    return name


def file_of(name: str, home: Home | None = None) -> Path:
    """Return the path of a secret's file. Raises `UsageError` if it collides with another on a case-insensitive disk."""
    path = stores.SECRETS.at(home or Home.find()) / check_name(name)
    if other := other_spelling(path):
        raise UsageError(
            f"this disk cannot tell the secret {name} from the existing {other}",
            hint=f"write {other}, or choose a name that differs by more than case",
        )
    return path
