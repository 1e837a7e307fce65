"""The TLS context of a client that may trust a private certificate authority."""

import os
import ssl
from pathlib import Path

# These are the stores of Debian and Alpine, of Fedora, and of macOS.
_STORES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")


def system_store() -> str | None:
    """Return the file of the system's authorities, for a library that has its own OpenSSL. `SSL_CERT_FILE` comes first."""
    return os.environ.get("SSL_CERT_FILE") or next((path for path in _STORES if Path(path).is_file()), None)


def trusting(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in `ca_file`, or else the system's.

    Private authorities often omit the key identifiers that RFC 5280 demands, so Python's strict check is off for them. The
    chain, the dates and the host's name are still verified.
    """
    context = ssl.create_default_context(cafile=ca_file or None)
    if ca_file:
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
