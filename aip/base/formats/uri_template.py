"""URI templates such as `notes://{name}` (RFC 6570, level 1).

A variable matches one or more characters. Reserved characters (`/`, `?`, `:` and others) in a value are percent-encoded, and a
reserved character must separate any two variables. So a URI matches a template in only one way, and matching takes linear time
even for a hostile template or URI.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from urllib.parse import unquote

from ...errors import UsageError

# RFC 9110, section 4.1, recommends support for this length. Longer URIs rarely work.
URI_CHARS_MAX = 8_000

_RESERVED = ":/?#[]@!$&'()*+,;="  # RFC 3986, section 2.2.
_LITERAL = re.compile(rf"(?:[A-Za-z0-9._~{re.escape(_RESERVED)}-]|%[0-9A-Fa-f]{{2}})*")
_VARIABLE = re.compile(r"\{([A-Za-z_][A-Za-z0-9_]*)\}")
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:")
# This accepts more than valid URIs do, because clients also send spaces and non-ASCII letters unencoded.
_VALUE = rf"((?:[^%{re.escape(_RESERVED)}\x00-\x1f\x7f\ud800-\udfff]|%[0-9A-Fa-f]{{2}})+)"


@dataclass(frozen=True, slots=True)
class UriTemplate:
    """A parsed URI template. A plain URI is a template without variables."""

    text: str
    variables: tuple[str, ...]
    literal_chars: int  # The number of characters outside the variables.
    _pattern: re.Pattern[str]

    @classmethod
    def parse(cls, text: str) -> UriTemplate:
        """Parse a template, or raise `UsageError` if it is invalid."""
        pieces = _VARIABLE.split(text)
        literals, variables = pieces[::2], tuple(pieces[1::2])
        if len(text) > URI_CHARS_MAX:
            raise UsageError(
                f"URI too long: {len(text)} characters, limit {URI_CHARS_MAX}", hint="shorten it"
            )
        if not _SCHEME.match(literals[0]):
            raise UsageError(f"{text!r} is not a URI", hint="begin it with a scheme, as in notes://{name}")
        for literal in literals:
            if rest := _LITERAL.sub("", literal, count=1):
                raise UsageError(
                    f"{text!r} is not a URI template: {rest!r} is not allowed in one",
                    hint="write variables as {name}, and percent-encode characters that a URI may not contain",
                )
        if len(set(variables)) < len(variables):
            raise UsageError(f"{text!r} uses a variable twice", hint="give each variable a name of its own")
        if not all(set(literal) & set(_RESERVED) for literal in literals[1:-1]):
            raise UsageError(
                f"the URI template {text!r} is ambiguous: it does not say where one variable ends and the next begins",
                hint="put a / or another reserved character between them",
            )
        pattern = re.compile(_VALUE.join(map(re.escape, literals)))
        return cls(text, variables, sum(map(len, literals)), pattern)

    @property
    def shape(self) -> str:
        """A key that is equal for templates that differ only in the names of their variables."""
        return self._pattern.pattern

    def match(self, uri: str) -> dict[str, str] | None:
        """Return the decoded values of the variables, or None if the URI does not match."""
        match = self._pattern.fullmatch(uri) if len(uri) <= URI_CHARS_MAX else None
        if match is None:
            return None
        try:
            values = [unquote(value, errors="strict") for value in match.groups()]
        except UnicodeDecodeError:
            return None
        return dict(zip(self.variables, values, strict=True))
