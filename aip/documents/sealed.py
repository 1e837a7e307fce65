"""The documents of a bundle in an encrypted home: one sealed file beside the bundle, with their names and their bytes.

    code/DIGEST/               the code, without them
    code/DIGEST.documents      MessagePack of {path within the bundle: bytes}

The bundle keeps its digest and a folder its path, so no specification changes when a home is encrypted or decrypted. The file is
written before the plain copies are removed, and removed after they are back: a reader finds each document in one of the two.
`aip/compute/knowledge.py` chooses the documents. Running code finds them in a copy in memory (`aip/compute/working_copy.py`).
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
    """Raises `HomeKeyNeeded` and `Corrupt`."""
    try:
        return msgspec.msgpack.decode(read_file(file_of(bundle)), type=dict[str, bytes])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError:
        raise Corrupt(f"{file_of(bundle)} is damaged", hint="restore it from a backup") from None


def write_documents(bundle: Path, documents: Mapping[str, bytes]) -> None:
    write_file(file_of(bundle), msgspec.msgpack.encode(documents))


def documents_below(folder: Path) -> dict[str, bytes]:
    """The sealed documents of a bundle's folder, by their names within it. Any other folder has none."""
    for bundle in (one for one in (folder, *folder.parents) if BUNDLE.match(one.name)):
        prefix = "".join(f"{part}/" for part in folder.relative_to(bundle).parts)
        if found := read_documents(bundle):
            return {
                name.removeprefix(prefix): data for name, data in found.items() if name.startswith(prefix)
            }
    return {}
