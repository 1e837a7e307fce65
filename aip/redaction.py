"""The one filter that puts `[secret]` in place of a secret's value. It does no I/O.

`aip.secret.resolve` adds each value that it returns to the filter of its process, and `redacted` applies that filter. A text is
filtered in the process where it arises, so no other process has to know the secret.

    this                                        is filtered in
    an error, on its way to anywhere            `AIPError`, `to_record` and `runtime/agent_error.py`
    a recorded exception                        `typed_values.pack_error`
    a tool's result for a model                 `model_values.for_model`, `TurnLimits.own_tool`, `with_redacted_results`
    a log record, and a printed line            `log_taps.redact_logs` and `RunLogs`
    an audit entry                              the audit feed
    the arguments that a person is shown        `approval.demand`
    a question to a person                      `Context.question`
    a span that the application makes in a turn `application_spans.py`

Traces, dead letters and notifications are made of these. The arguments and results of calls, steps and effects are not filtered,
since the author sends them. A transcript stores them with their secrets encrypted (`transcripts/sealed_secrets.py`).

A value is found as it is, percent-encoded, escaped as in JSON or `repr`, and inside base64, as in a Basic header. Its two
ends are also found beside `...`, since pydantic shortens a value so. A value that could be an ordinary word or number, such as
`postgres`, is found only where a credential stands: after `=` or `Bearer`, or as the password of a URL.

The client of an outside party also has a `Redaction` of its own, with the secrets that it has sent there. That one is applied to
the party's answers, and finds words too.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar, cast

T = TypeVar("T")

REDACTED = "[secret]"
# A shorter value, such as `1` or `no`, occurs in any text by chance, and is never removed.
SECRET_CHARS_MIN = 4
END_CHARS_MIN, END_CHARS_MAX = 6, 80  # The lengths at which an end of a shortened value is found.
WORD_CHARS_MAX = 15  # Up to this length, a value of digits alone or of small letters alone counts as a word.
BASE64_CHARS_MIN = 7  # A shorter piece of base64 would occur in pictures by chance.
# This many values of each name are remembered, since a secret may be rotated while it is in use.
VERSIONS_MAX = 16

_BASE64 = "[A-Za-z0-9+/]?"
_URL_PASSWORD = re.compile(r"\w://[^/:@\s]*:([^/\s]+)@")
_SCHEME_AND_TOKEN = re.compile(r"[A-Za-z]+ (\S+)")


class _Spelling(NamedTuple):
    anchor: str  # Each match contains this text, which is much cheaper to search for than the pattern.
    pattern: str
    as_credential: str = ""  # For a word, this pattern matches only where a credential stands.


class Redaction:
    """A set of secrets. Calling it with a value returns that value without them, and the same object if it has none."""

    __slots__ = ("_adding", "_by_name", "_chars_min", "_values", "spellings")

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._adding = threading.Lock()
        self._by_name: dict[str, dict[str, list[tuple[int, _Spelling]]]] = {}
        self._values: tuple[tuple[str, bytes], ...] = ()
        # A shorter text contains no anchor, which spares most fields of a record the search.
        self._chars_min = 0
        self.spellings: tuple[_Spelling, ...] = ()
        for number, secret in enumerate(secrets):
            self.add(secret, str(number))

    def add(self, secret: str, name: str = "") -> None:
        if secret in self._by_name.get(name, ()):
            return
        with self._adding:
            versions = self._by_name.setdefault(name, {})
            versions[secret] = [(len(part), form) for part in _parts(secret) for form in _spellings(part)]
            if len(versions) > VERSIONS_MAX:
                del versions[next(iter(versions))]
            every = {pair for known in self._by_name.values() for pairs in known.values() for pair in pairs}
            self._values = tuple(
                (name, value.encode(errors="replace"))
                for name, known in self._by_name.items()
                for value, pairs in known.items()
                if pairs
            )
            self._chars_min = min((len(form.anchor) for _, form in every), default=0)
            # The longest comes first, since one secret may contain another.
            self.spellings = tuple(form for _, form in sorted(every, reverse=True))

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def names_in(self, data: bytes) -> tuple[str, ...]:
        """Return the names of the secrets whose values `data` contains unchanged."""
        return tuple(name for name, value in self._values if value in data) if self._values else ()

    def spans_in(self, data: bytes) -> list[tuple[int, int]]:
        """Return where encoded `data` has secrets, other than plain words. The spans come in order, and do not overlap."""
        # In base64, the characters beside the anchor may be lengths of the encoding, and no part of a text.
        patterns = [
            form.as_credential or (re.escape(form.anchor) if _BASE64 in form.pattern else form.pattern)
            for form in self.spellings
            if form.anchor.encode() in data
        ]
        found = re.finditer("|".join(patterns).encode(errors="replace"), data) if patterns else ()
        return [match.span() for match in found]

    def clear(self) -> None:
        self._by_name, self._values, self.spellings = {}, (), ()

    def __call__(self, value: T, *, spares_words: bool = False) -> T:
        """Filter texts and bytes, also inside lists, tuples, dicts, dataclasses and pydantic models, which are then copied."""
        return cast(T, self._filtered(value, spares_words, {})) if self.spellings else value

    def _filtered(self, value: Any, spares_words: bool, seen: dict[int, Any]) -> Any:
        if isinstance(value, str):
            if len(text := value) < self._chars_min:
                return value
            for anchor, pattern, as_credential in self.spellings:
                if anchor in text:
                    text = re.sub((spares_words and as_credential) or pattern, REDACTED, text)
            return value if text == value else text
        if isinstance(value, bytes):
            if not any(form.anchor.encode() in value for form in self.spellings):
                return value
            hidden = self._filtered(text := value.decode(errors="surrogateescape"), spares_words, seen)
            return value if hidden is text else hidden.encode(errors="surrogateescape")
        if value is None or isinstance(value, int | float) or not (parts := _contents(value)):
            return value
        if id(value) not in seen:
            seen[id(value)] = value  # An object may contain itself.
            new = [self._filtered(part, spares_words, seen) for part in parts]
            if any(old is not part for old, part in zip(parts, new, strict=True)):
                seen[id(value)] = _rebuilt(value, new)
        return seen[id(value)]


RESOLVED = Redaction()  # This holds the secrets that this process has resolved.


def redacted(value: T) -> T:
    """Return `value` without the secrets that this process has resolved, and the same object if it has none."""
    return RESOLVED(value, spares_words=True) if RESOLVED.spellings else value


def with_redacted_results(capability: str, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove resolved secrets from the tools' results in a request to a model, which the author's own loop may have written."""
    if not RESOLVED.spellings or capability not in ("chat", "chat_stream"):
        return arguments
    match arguments:
        case {"messages": list(messages) | tuple(messages)}:
            hidden = [redacted(m) if isinstance(m, dict) and m.get("role") == "tool" else m for m in messages]
            return arguments if hidden == [*messages] else {**arguments, "messages": hidden}
    return arguments


def url_passwords(text: str) -> list[str]:
    return _URL_PASSWORD.findall(text)


def _parts(secret: str) -> set[str]:
    """Return a secret and the parts of it that may be quoted alone: the token of `Bearer TOKEN`, and the password of a URL."""
    from urllib.parse import unquote

    token = _SCHEME_AND_TOKEN.fullmatch(secret.strip())
    parts = {secret, secret.strip(), token[1] if token else "", *map(unquote, url_passwords(secret))}
    return {part for part in parts if len(part) >= SECRET_CHARS_MIN}


def _spellings(secret: str) -> Iterator[_Spelling]:
    from base64 import b64encode

    anchor = max(re.findall("[A-Za-z0-9]+", secret), key=len, default="")
    pattern = re.sub("[^A-Za-z0-9]", lambda char: _any_escape(char[0]), secret)
    is_word = len(secret) <= WORD_CHARS_MAX and (
        secret.isdigit() or (secret.isalpha() and secret[1:].islower())
    )
    as_credential = rf"(?:(?<==)|(?<=[Bb]earer )){pattern}(?![\w:/-])|(?<=:){pattern}(?=@)"
    yield _Spelling(anchor, pattern, as_credential if is_word else "")
    if not is_word and (sizes := range(min(len(secret) - 1, END_CHARS_MAX), END_CHARS_MIN - 1, -1)):
        heads = "|".join(re.escape(secret[:size]) for size in sizes)
        tails = "|".join(re.escape(secret[-size:]) for size in sizes)
        yield _Spelling(secret[:END_CHARS_MIN], rf"(?:{heads})(?=\.\.\.|…)")
        yield _Spelling(secret[-END_CHARS_MIN:], rf"(?:(?<=\.\.\.)|(?<=…))(?:{tails})")
    data = secret.encode(errors="replace")
    # Base64 has three spellings, by the number of bytes before the secret. The characters at its ends mix with the neighbours.
    for offset in range(3):
        bits = 8 * (offset + len(data))
        core = b64encode(bytes(offset) + data).decode()[-(-8 * offset // 6) : bits // 6]
        if len(core) >= BASE64_CHARS_MIN:
            end = f"{_BASE64}={{0,2}}" if bits % 6 else ""
            yield _Spelling(core, (_BASE64 if offset else "") + re.escape(core) + end)


def _any_escape(char: str) -> str:
    """Return a pattern for a character that each library escapes in its own way, or not at all."""
    import json

    percent = "".join(f"%{byte:02x}" for byte in char.encode(errors="replace"))
    forms = {char, json.dumps(char)[1:-1], repr(char)[1:-1], f"\\{char}", "+" if char == " " else char}
    return f"(?:(?i:{percent})|{'|'.join(map(re.escape, sorted(forms, key=len, reverse=True)))})"


def _fields(value: Any) -> dict[str, Any]:
    kind = type(value)
    if not hasattr(kind, "__dataclass_fields__") and not hasattr(kind, "__pydantic_fields__"):
        return {}
    # `vars` runs no code of the class, such as the lazy loading of a database's row.
    if hasattr(value, "__dict__"):
        return cast(dict[str, Any], vars(value))
    return {name: getattr(value, name, None) for name in kind.__dataclass_fields__}


def _contents(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    return [*value] if isinstance(value, list | tuple) else [*_fields(value).values()]


def _rebuilt(value: Any, contents: list[Any]) -> Any:
    """Return a copy of `value` whose `_contents` are these."""
    import copy

    if isinstance(value, dict):
        return dict(zip(contents[: len(value)], contents[len(value) :], strict=True))
    if isinstance(value, list | tuple):
        return contents if isinstance(value, list) else getattr(value, "_make", tuple)(contents)
    other = copy.copy(value)
    for (name, old), part in zip(_fields(value).items(), contents, strict=True):
        if part is not old:
            object.__setattr__(other, name, part)
    return other
