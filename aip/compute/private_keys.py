"""Detects private keys and `.env` files among the files of a bundle, because a bundle is unencrypted and is copied to every node.

These formats are detected anywhere in a file: any PEM key (including OpenSSH and PGP, inside JSON or code, or entirely in
base64), JSON Web Keys, and the keys of PuTTY, age and signed notes. DER and PKCS #12 are detected only as entire files.
Archives are not opened.
"""

from __future__ import annotations

import base64
import codecs
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

PART_BYTES = 32 * 2**20  # A larger file is searched in parts, to bound the memory.
_OVERLAP_BYTES = 4_096  # This is longer than any match.
# A PEM key must have a base64 body, which may follow headers such as `Proc-Type`. Source code that merely mentions the BEGIN
# line therefore does not match. The body may contain backslashes, because JSON can write a slash as `\/`.
_PEM = rb"BEGIN [A-Z0-9 ]{0,40}PRIVATE KEY(?: BLOCK)? ?-{4}(?:(?!END ).){0,400}?[A-Za-z0-9+/\\]{40}"
# A DER sequence that starts with a version number.
_DER = rb"\A\x30(?:\x82..|\x81.|[\x20-\x80])\x02\x01[\x00\x01\x03][\x02\x04\x30]"
_FORMS = tuple(
    re.compile(form, re.DOTALL)
    for form in (
        _PEM,
        _DER,
        rb"PuTTY-User-Key-File-[0-9]: [a-z]",
        rb"AGE-SECRET-KEY-1[A-Z0-9]{58}",
        rb"PRIVATE\+KEY\+[^\s+]{1,256}\+[0-9a-f]{8}\+",
    )
)
# The base64 encoding of `-----BEGIN ` and the label.
_PEM_IN_BASE64 = re.compile(rb"LS0tLS1CRUdJTi[A-Za-z0-9+/]{42}")
_JWK_SECRET = re.compile(rb'"d"\s{0,8}:\s{0,8}"[A-Za-z0-9_-]{40}')
_ENV_FILE = re.compile(r"\.env(\.(local|dev|development|test|staging|prod|production))?\Z", re.IGNORECASE)


def is_env_file(file: Path) -> bool:
    return _ENV_FILE.search(file.name) is not None


def has_private_key(data: bytes) -> bool:
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        data = data.replace(b"\0", b"")
    return (
        any(form.search(data) for form in _FORMS)
        or any(b"PRIVATE KEY" in base64.b64decode(match[0]) for match in _PEM_IN_BASE64.finditer(data))
        or (b'"kty"' in data and _JWK_SECRET.search(data) is not None)
    )


def private_keys(folder: Path, files: Iterable[Path]) -> list[Path]:
    """Return the files, given relative to `folder`, that contain a private key."""
    return [file for file in files if any(map(has_private_key, _parts(folder / file)))]


def _parts(file: Path) -> Iterator[bytes]:
    with file.open("rb") as opened:
        for start in range(0, file.stat().st_size, PART_BYTES):
            opened.seek(start)
            yield opened.read(min(PART_BYTES + _OVERLAP_BYTES, file.stat().st_size))
