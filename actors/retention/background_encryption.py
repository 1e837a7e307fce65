"""Encrypts, in the background after a start, the files that were written before encryption was turned on.

New files are always written encrypted. So once a pass leaves no plaintext file, it writes a marker, and later starts skip the
scan. The marker identifies the file `keys/at_rest.json` by inode and change time, so a new key or a restore invalidates it.
`aip keys seal` always scans all files.
"""

from __future__ import annotations

from contextlib import suppress

from aip.base.system.private_file import write_private
from aip.runtime.journal.disk import convert_journals, open_journals
from aip.storage import stores
from aip.storage.at_rest import record_path
from aip.storage.at_rest.conversion import lying_open, seal_rest
from aip.storage.settings import Home

# The marker's version. Increase it when more kinds of file are encrypted, to invalidate old markers. Version 2 added
# `knowledge` documents.
PASS = 2


def seal_earlier_files(home: Home) -> int:
    """Encrypt the files that are still in plaintext, and return their number."""
    try:
        status = record_path(home).stat()
    except FileNotFoundError:
        return 0
    marker, record = stores.ALL_SEALED.at(home), f"{status.st_ino} {status.st_ctime_ns} {PASS}\n".encode()
    if marker.is_file() and marker.read_bytes() == record:
        return 0
    # Imported late, since most starts have nothing to encrypt.
    from aip.compute.knowledge import seal_all_documents

    count = seal_rest(home) + convert_journals(home) + len(seal_all_documents(home).documents)
    with suppress(FileNotFoundError):  # A file vanished during the listing. The next start scans again.
        if not lying_open(home) and not open_journals(home):
            write_private(marker, record, replace=True)
    return count
