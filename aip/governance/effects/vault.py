"""Resolves an effect gateway's secrets by name when they are used.

`resolve` and `expand` turn `secret:NAME` into its value. `redact` removes every value that was resolved here from what an
external system answers (`aip/redaction.py`).
"""

from __future__ import annotations

import re
from collections.abc import Callable

from ... import secret
from ...errors import Denied
from ...redaction import Redaction

# Resolved secrets are cached for this long. This saves keyring lookups, but a changed secret takes effect later.
KEPT_S = 60.0
# The minimum length of a secret. A shorter one could occur in ordinary text, and redacting it would garble responses.
SECRET_CHARS_MIN = 6
_REFERENCE = re.compile(r"secret:[A-Za-z_][A-Za-z0-9_]{0,127}(?![A-Za-z0-9_])")

Resolve = Callable[[str], str]


class Vault:
    def __init__(self, resolve: Resolve, clock: Callable[[], float]) -> None:
        self._resolve = resolve
        self._clock = clock
        self._values: dict[str, tuple[float, str]] = {}
        self.redact = Redaction()

    def resolve(self, reference: str) -> str:
        """Return the value of `secret:NAME`. Errors from `aip.secret` pass through, and never contain a value."""
        cached = self._values.get(reference)
        now = self._clock()
        if cached is not None and now < cached[0] + KEPT_S:
            return cached[1]
        value = self._resolve(reference)
        if len(value) < SECRET_CHARS_MIN:
            raise Denied(
                f"{reference} has fewer than {SECRET_CHARS_MIN} characters", hint="use a longer secret"
            )
        self._values[reference] = now, value
        self.redact.add(value, reference)
        return value

    def expand(self, text: str) -> str:
        """Replace each `secret:NAME` in `text` with its value, for example in `Bearer secret:NAME`."""
        return _REFERENCE.sub(lambda match: self.resolve(match[0]), text)


def is_secret(text: str) -> bool:
    """Return whether a configuration value contains a `secret:NAME` reference."""
    return _REFERENCE.search(text) is not None


def references(text: str) -> list[str]:
    """Return the `secret:NAME` references in a configuration value."""
    return _REFERENCE.findall(text)


def check_reference(text: str) -> str:
    """Raise `ValueError` unless `text` is a `secret:NAME` reference. The error does not quote it, since it may be a secret."""
    if not secret.is_reference(text):
        raise ValueError(
            "not a secret reference: write secret:NAME, and store the value with `aip secret set NAME`"
        )
    return text
