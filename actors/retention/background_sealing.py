"""Encrypts the files from before a home was encrypted, in the background of a start, until none is left.

A home has more files each day, and a platform writes each new one encrypted. So a pass that has left nothing is noted, and
later starts look at no file. The note names the file `keys/at_rest.json` itself: after a new key, or in a restored home, it
counts no more. `aip keys seal` always looks at all files.
"""

from __future__ import annotations

from contextlib import suppress

from aip.base.system.private_file import write_private
from aip.runtime.journal.disk import convert_journals, open_journals
from aip.storage import stores
from aip.storage.at_rest import record_path
from aip.storage.at_rest.conversion import lying_open, seal_rest
from aip.storage.settings import Home

PASS = 2  # Raise it when more is encrypted, so that an earlier note does not count. 2 has the documents of `knowledge`.


def seal_earlier_files(home: Home) -> int:
    """Returns the number of files that it has encrypted."""
    try:
        status = record_path(home).stat()
    except FileNotFoundError:
        return 0
    note, record = stores.ALL_SEALED.at(home), f"{status.st_ino} {status.st_ctime_ns} {PASS}\n".encode()
    if note.is_file() and note.read_bytes() == record:
        return 0
    from aip.compute.knowledge import seal_all_documents  # Most starts have nothing to do.

    count = seal_rest(home) + convert_journals(home) + len(seal_all_documents(home).documents)
    with suppress(FileNotFoundError):  # A file went while they were listed: the next start looks again.
        if not lying_open(home) and not open_journals(home):
            write_private(note, record, replace=True)
    return count
