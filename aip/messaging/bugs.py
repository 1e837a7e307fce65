"""Distinguishes bugs in an agent's code from transient failures. Retrying a bug only wastes time and model calls."""

from __future__ import annotations

from ..errors import ErrorRecord

_BUGS = frozenset(
    kind.__name__
    for kind in (
        *(AssertionError, AttributeError, IndexError, KeyError, TypeError, ZeroDivisionError),
        *(ImportError, ModuleNotFoundError, NameError, SyntaxError, UnboundLocalError),
        *(NotImplementedError, OverflowError, RecursionError),
    )
) | {"return"}  # "return" marks a result that does not match its type annotation.
# These errors may be bugs, but agents also raise them when data is not ready yet. A retry may then help. So they count as bugs,
# which get fewer retries, only if a person is waiting for the answer.
_BAD_VALUES = frozenset(
    {"InvalidOperation", "JSONDecodeError", "UnicodeDecodeError", "ValidationError", "ValueError"}
)


def is_repeated_bug(before: ErrorRecord | None, now: ErrorRecord, person_waits: bool) -> bool:
    """Return whether the errors of two consecutive attempts are the same programming error, raised at the same line.

    With `person_waits`, the errors in `_BAD_VALUES` count as programming errors too.
    """
    kind = str(now.details.get("type")).rpartition(".")[2]
    return (
        before is not None
        and (kind in _BUGS or (person_waits and kind in _BAD_VALUES))
        and all(before.details.get(name) == now.details.get(name) for name in ("type", "location"))
    )
