"""The error that a client gets for an exception that no server expected."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from ..errors import AIPError, PlatformUnavailable


def unexpected_error() -> AIPError:
    """Return an error that reveals nothing of the exception. Its text appears only in the log.

    A process that is exiting still accepts requests until its threads have ended, but Python gives it no thread for them. Such a
    request is not at fault, and another replica can serve it.
    """
    try:
        with ThreadPoolExecutor(1) as probe:  # Python has no public flag for this phase of its exit.
            probe.submit(int)
    except RuntimeError:
        return PlatformUnavailable("this replica of the gateway is shutting down", hint="try again")
    return AIPError("internal error: see the gateway's log")
