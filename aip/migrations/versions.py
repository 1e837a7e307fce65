"""Names the one `apiVersion`, and refuses classes that state a former one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..errors import UsageError

API_VERSION, V1 = "aip/v3", "aip/v1"
FORMER = (V1, "aip/v2")
STATED = "_aip_api_version"  # The class attribute that holds a former version, for the class's manifest.

_IS_DEPLOYED = ContextVar("aip.is_deployed_code", default=False)


def check_version(given: object, what: str) -> None:
    """Raise `UsageError` unless `what` states today's version, or none."""
    if given in FORMER:
        raise UsageError(
            f"{what} states api_version={given!r}, whose rules this release no longer has",
            hint="remove api_version, and run `aip plan upgrade` on its plan; CHANGELOG.md has the table of rewrites",
        )
    if given not in (None, API_VERSION):
        raise UsageError(
            f"{what}: api_version={given!r} is unknown", hint="remove it, since there is one set of rules"
        )


@contextmanager
def deployed_code() -> Iterator[None]:
    """Let the enclosed import define classes of a former version, as a stored service has them. A deployment refuses these."""
    token = _IS_DEPLOYED.set(True)
    try:
        yield
    finally:
        _IS_DEPLOYED.reset(token)


def state_version(kind: type, given: str | None) -> None:
    if given in FORMER and _IS_DEPLOYED.get():
        setattr(kind, STATED, given)
    else:
        check_version(given, kind.__name__)
