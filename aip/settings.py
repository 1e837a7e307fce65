"""The public path to the limits of a platform, for type checkers. An import of it gives `aip.storage.settings` itself."""

from .storage.settings import DEFAULT_LIMITS, VERSION, Home, Limits

__all__ = ["DEFAULT_LIMITS", "VERSION", "Home", "Limits"]
