"""Fetches other platforms' signed documents over HTTP: status lists, and the keys of a `did:web`.

Fetching a document does not make it trusted: the caller chooses the host and verifies the signature. Redirects are not
followed.
"""

from __future__ import annotations

import re

import httpx2

from ..base.system.tls import trusting
from ..identity.did import ProofRefused
from ..identity.proof import DOCUMENT_BYTES_MAX, Json, read_document

FETCH_S = 5.0
# Allow plain HTTP only to localhost. On a network, an attacker could substitute an old list of revoked credentials.
_SAFE = re.compile(r"https://|http://(127\.0\.0\.1|localhost|\[::1\])[:/]")


def fetch_document(url: str) -> Json:
    """Fetch and parse a signed document. A failed fetch raises `ProofRefused`, just as an invalid document does."""
    if not _SAFE.match(url):
        raise ProofRefused(
            f"{url[:200]} cannot be fetched safely, because it is not an HTTPS URL",
            reason="status",
            hint="ask the issuer to export the status list with `aip identity status`, and pass it with --status FILE",
        )
    data = b""
    try:
        with (
            httpx2.Client(verify=trusting(), timeout=FETCH_S, follow_redirects=False) as client,
            client.stream("GET", url, headers={"Accept-Encoding": "identity"}) as answer,
        ):
            answer.raise_for_status()
            for part in answer.iter_raw():
                data += part
                if len(data) > DOCUMENT_BYTES_MAX:
                    break
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        raise ProofRefused(f"{url[:200]} cannot be read: {type(error).__name__}", reason="status") from None
    return read_document(data)
