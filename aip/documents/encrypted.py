"""Encrypts the documents that are deployed with a code bundle, if the data directory is encrypted.

One encrypted file beside the bundle holds their names and bytes:

    path                       content
    code/DIGEST/               the code, without the documents
    code/DIGEST.documents      MessagePack of {path within the bundle: bytes}

The bundle keeps its digest and each folder keeps its path, so stored references to them stay valid when a data directory is
encrypted or decrypted. The encrypted file is written before the plain copies are removed, and is removed only after the plain
copies are restored. So a reader always finds each document in one of the two places. `aip/compute/knowledge.py` decides which
files count as documents. Running code reads them from an in-memory copy (`aip/compute/working_copy.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from aip.errors import Corrupt
from aip.storage.at_rest import read_file, write_file

SUFFIX = ".documents"
BUNDLE = re.compile(r"[0-9a-f]{64}\Z")


def file_of(bundle: Path) -> Path:
    return bundle.with_name(bundle.name + SUFFIX)


def read_documents(bundle: Path) -> dict[str, bytes]:
    """Decrypt a code bundle's document files, and return their bytes by path. Raises `HomeKeyNeeded` or `Corrupt`."""
    try:
        return msgspec.msgpack.decode(read_file(file_of(bundle)), type=dict[str, bytes])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError:
        raise Corrupt(f"{file_of(bundle)} is damaged", hint="restore it from a backup") from None


def write_documents(bundle: Path, documents: Mapping[str, bytes]) -> None:
    write_file(file_of(bundle), msgspec.msgpack.encode(documents))


def documents_below(folder: Path) -> dict[str, bytes]:
    """Return the encrypted documents under a folder of a bundle, by relative name. Folders outside bundles have none."""
    for bundle in (path for path in (folder, *folder.parents) if BUNDLE.match(path.name)):
        prefix = "".join(f"{part}/" for part in folder.relative_to(bundle).parts)
        if documents := read_documents(bundle):
            return {
                name.removeprefix(prefix): data for name, data in documents.items() if name.startswith(prefix)
            }
    return {}
