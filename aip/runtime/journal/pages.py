"""Pages: parts of a journaled state that stay on disk, in files next to the snapshot that refers to them.

Guarantees
  - A page never changes. It is durable before any snapshot refers to it, and is removed once no snapshot needs it. So a crash
    at any step leaves a snapshot with all its pages, and perhaps some unused pages. The next snapshot removes those.
  - A page can be read as soon as it is added. It is served from memory until it is on disk.
  - After `compact` the folder holds one snapshot, and only that snapshot's pages.

Pages are files of the journal, so they are encrypted, replicated and copied with it. The journaled state defines what its pages
contain (`passivated_agents.py`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from .log import Journal


class Pages:
    """The page files of one journal.

    Call all methods from the thread that appends to the journal. Only the function returned by `storing` may run in another
    thread.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        # A restart must not reuse the number of a removed page, but removed pages leave no trace. So start above the index of
        # the last record, as well as above all existing pages.
        self.next_number = 1 + max([journal.last_index, *journal.pages()])
        self.named: frozenset[int] = frozenset()  # The pages that the newest snapshot on disk refers to.
        self._unwritten: dict[int, bytes] = {}
        self._storing = threading.Lock()  # A cancelled snapshot's thread may overlap the next one's.

    def add(self, page: bytes) -> None:
        """Add a page under the number `next_number`."""
        self._unwritten[self.next_number] = page
        self.next_number += 1

    def read(self, number: int) -> bytes:
        """Return the content of a page. Raise `Corrupt` if it is missing."""
        return self._unwritten.get(number) or self._journal.read_page(number)

    def storing(
        self, named: frozenset[int], write_snapshot: Callable[[], None], *, is_alone: bool
    ) -> Callable[[], None]:
        """Return a function that writes the new pages, calls `write_snapshot`, and then removes unused pages.

        `named` has the numbers of the pages that the new snapshot uses. The previous snapshot's pages are kept too, unless
        `is_alone` is set. The function may raise `DiskFull`.
        """
        new = {number: page for number, page in self._unwritten.copy().items() if number in named}
        self._unwritten = dict(new)

        def store() -> None:
            with self._storing:
                self._journal.write_pages(new)
                for number in new:
                    self._unwritten.pop(number, None)
                write_snapshot()
                before, self.named = self.named, named
                self._journal.keep_pages(named if is_alone else named | before)

        return store
