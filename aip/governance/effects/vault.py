"""Resolves an effect gateway's secrets by name when they are used, and redacts them from everything that leaves the gateway.

`resolve` and `expand` turn `secret:NAME` into its value. In errors, audit details and results, `redact` puts `[secret]` in
place of every value that was ever resolved. It finds a value that an external system echoes unchanged, percent-encoded, or in
the base64 of HTTP Basic authentication. It cannot find other transformations: a service that returns its caller's key reversed
discloses the key.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from ... import secret
from ...errors import Denied

REDACTED = "[secret]"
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
        self._redacted: tuple[str, ...] = ()  # Sorted longest first, since one secret may contain another.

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
        encoded = base64.b64encode(value.encode()).decode()
        forms = {value, encoded, encoded.rstrip("="), quote(value, safe="")}
        self._redacted = tuple(sorted({*self._redacted, *forms}, key=len, reverse=True))
        return value

    def expand(self, text: str) -> str:
        """Replace each `secret:NAME` in `text` with its value, for example in `Bearer secret:NAME`."""
        return _REFERENCE.sub(lambda match: self.resolve(match[0]), text)

    def redact(self, value: Any) -> Any:
        """Return `value` with every secret that this vault resolved replaced, looking inside strings, bytes, lists and dicts."""
        if not self._redacted:
            return value
        match value:
            case str():
                for text in self._redacted:
                    value = value.replace(text, REDACTED)
                return value
            case bytes():
                for text in self._redacted:
                    value = value.replace(text.encode(), REDACTED.encode())
                return value
            case dict():
                return {self.redact(name): self.redact(item) for name, item in value.items()}
            case list() | tuple():
                return [self.redact(item) for item in value]
        return value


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
