"""What reading a file gives: its pages, and a list of what was left out."""

from __future__ import annotations

from dataclasses import dataclass

SCAN = "It is a picture or a scan, whose content is not read."  # Of a page. A model that can see is shown it.


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A part of a file that its text lacks. `what` is a short sentence, and `page` counts from 1; 0 is the whole file."""

    what: str
    page: int = 0

    def __str__(self) -> str:
        return f"Page {self.page}: {self.what}" if self.page else self.what


@dataclass(frozen=True, slots=True)
class Document:
    """The text of a file. Only a PDF has more than one page.

    A page is Markdown: `#` headings, and pipe tables with a header row and their empty cells. Plain text stays as it is.
    """

    mime: str
    pages: tuple[str, ...]
    left_out: tuple[LeftOut, ...] = ()

    @property
    def text(self) -> str:
        """All pages, each under its number if there are several, and then what was left out."""
        parts = list(self.pages)
        if len(parts) > 1:
            parts = [
                f"[page {number}]\n{page or '[no text on this page: it is blank, a picture or a scan]'}"
                for number, page in enumerate(self.pages, 1)
            ]
        if self.left_out:
            parts.append("\n- ".join(["[left out of this text]", *map(str, self.left_out)]))
        return "\n\n".join(parts)


class Refusal(Exception):
    """A format's parser gives no text. The argument is a cause of `Unreadable`."""
