"""The result of reading a file: its pages, and a list of the parts that were left out."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from aip.documents.mime import HTML

# The warning for a scanned page. Pages with this exact warning are shown as images to models with vision.
SCAN = "It is a picture or a scan, whose content is not read."
# `Reader.sheets` adds `AS_CELLS` to a workbook's media type. The parser then writes each sheet as `SHEET` and a line of JSON.
AS_CELLS, SHEET = ";cells", "\x01sheet "


class Display(NamedTuple):
    """The facts that a sheet has about a number, beyond its stored value."""

    places: int | None = None  # The decimals that are shown, if the value has more.
    differs_in: str = ""  # "scale" or "sign", if the number that is shown has another.
    is_sum: bool = False  # Whether its formula adds up other cells of its column.


AS_STORED = Display()


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A part of a file that is missing from the extracted text, or may be wrong in it.

    `what` is a short sentence. `page` counts from 1, and 0 means the whole file.
    """

    what: str
    page: int = 0

    def __str__(self) -> str:
        return f"Page {self.page}: {self.what}" if self.page else self.what


def in_words(left_out: Iterable[LeftOut], chars_max: int) -> str:
    """Summarize the omissions, giving each sentence once with its pages: "Pages 2-10, 12: ..."."""
    pages: defaultdict[str, set[int]] = defaultdict(set)
    for omission in left_out:
        pages[omission.what].add(omission.page)
    sentences = []
    for what, numbers in pages.items():
        runs = [
            [page for _, page in run]
            for _, run in groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0])
        ]
        where = ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)
        sentences.append(what if 0 in numbers else f"Page{'s' * (len(numbers) > 1)} {where}: {what}")
    summary = " ".join(sentences)
    return summary if len(summary) <= chars_max else f"{summary[:chars_max]}… [more: open its pages]"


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
        """The text of all pages, with page numbers if there are several, followed by a list of what was left out.

        Plain text gets no such list, since programs parse it as CSV or JSON.
        """
        parts = list(self.pages)
        if len(parts) > 1:
            parts = [
                f"[page {number}]\n{page or '[no text on this page: it is blank, a picture or a scan]'}"
                for number, page in enumerate(self.pages, 1)
            ]
        if self.left_out and (self.mime == HTML or not self.mime.startswith("text/")):
            parts.append("\n- ".join(["[left out of this text]", *map(str, self.left_out)]))
        return "\n\n".join(parts)


class Refusal(Exception):
    """Raised by a format's parser when it cannot extract text. The argument is one of the causes of `Unreadable`."""
