"""The TLS context of every client in AIP, and the rule for a gateway without TLS.

The linter and `tests/base/test_tls.py` forbid other sources of a client's context.
"""

import os
import ssl
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from ...errors import UsageError

BEHIND_PROXY = "AIP_BEHIND_TLS_PROXY"

# These are the stores of Debian and Alpine, of Fedora, and of macOS.
_STORES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")


def system_store() -> str | None:
    """Return the file of the system's authorities, for a library that has its own OpenSSL. `SSL_CERT_FILE` comes first."""
    return os.environ.get("SSL_CERT_FILE") or next((path for path in _STORES if Path(path).is_file()), None)


def trusting(ca_file: str | Path | None = None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in `ca_file`, or else those of `SSL_CERT_FILE`, `SSL_CERT_DIR` or the system.

    Private authorities and inspecting proxies often omit the key identifiers that RFC 5280 demands, so Python's strict check
    is off. The chain, the dates and the host's name are still verified.
    """
    if ca_file:
        context = ssl.create_default_context(cafile=ca_file)  # noqa: TID251
    else:
        import httpx2  # Imported late, since a client with its own authority may not need it.

        context = httpx2.create_ssl_context()  # noqa: TID251
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def refuse_plain_http(host: str, *, is_behind_proxy: bool = False, server: str = "") -> None:
    """Raise `UsageError` unless a server may listen at `host` without TLS: on loopback, or behind a proxy that ends TLS.

    `server` names a server that cannot take a certificate. The default is the gateway, which can.
    """
    is_loopback = host == "localhost"
    with suppress(ValueError):  # Any other name may resolve to any interface.
        is_loopback = ip_address(host).is_loopback
    if not (
        is_loopback or is_behind_proxy or os.environ.get(BEHIND_PROXY, "").lower() in ("yes", "true", "1")
    ):
        with_tls = "" if server else ", or open it with `aip gateway up --cert FILE`"
        raise UsageError(
            f"{server or 'the gateway'} refuses plain HTTP at {host or 'every address'}, since keys and answers would travel "
            "unencrypted",
            hint=f"listen on 127.0.0.1{with_tls}; if a proxy or an Ingress ends TLS and "
            f"only that can reach the port, set {BEHIND_PROXY}=yes",
        )
