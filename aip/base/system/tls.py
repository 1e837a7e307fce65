"""The TLS context of a client that may trust a private certificate authority."""

import ssl
from pathlib import Path


def trusting(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in `ca_file`, or else the system's.

    Private authorities often omit the key identifiers that RFC 5280 demands, so Python's strict check is off for them. The
    chain, the dates and the host's name are still verified.
    """
    context = ssl.create_default_context(cafile=ca_file or None)
    if ca_file:
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
