"""Lets type checkers resolve `aip.settings`. At run time that name is an alias of `aip.storage.settings`."""

from .storage.settings import DEFAULT_LIMITS, VERSION, Home, Limits

__all__ = ["DEFAULT_LIMITS", "VERSION", "Home", "Limits"]
