"""The public names of `aip.storage.settings`."""

from .storage.settings import DEFAULT_LIMITS, VERSION, Home, Limits

__all__ = ["DEFAULT_LIMITS", "VERSION", "Home", "Limits"]
