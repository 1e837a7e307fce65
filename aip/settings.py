"""The public import path of a platform's limits, for type checkers. At run time it is `aip.storage.settings`."""

from .storage.settings import DEFAULT_LIMITS, VERSION, Home, Limits

__all__ = ["DEFAULT_LIMITS", "VERSION", "Home", "Limits"]
