"""One document of `knowledge` as it is stored: its text, its passages, their terms and their vectors. Pure.

The record depends on the file's content alone, so it serves under any name and in each version of its folder.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, groupby
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from ..documents import Document, LeftOut
from ..documents.document import in_words
from ..documents.passages import PART_CHARS, Passage, Span, has_pages, passage, spans
from ..errors import NotFound
from .embedding import EmbeddingModel, Embeddings
from .terms import term_counts

FORM = 1  # Raise it when passages, terms or this record change.
LEFT_OUT_CHARS_MAX = 2_000  # Of what an opened page lacks.
COUNT_MAX = 255  # Of a term in a passage.
STEPS = 254  # Of a vector's number, from 0 to 1. Hardly any is above one half.
OBJECT_BYTES = 200  # About what Python takes for a part or a context, without its text.

Hashes = npt.NDArray[np.uint64]
PLACE = np.dtype([("part", "<u4"), ("start", "<u2"), ("end", "<u2"), ("context", "<u4"), ("terms", "<u4")])


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A page, or a piece of a long one. Each passage lies within one."""

    page: int
    number: int  # Within its page, from 1.
    text: bytes  # UTF-8: one curly quote doubles the size of a `str`.


class Postings(msgspec.Struct, frozen=True, array_like=True):
    """Which passage has which term how often. The last three are columns of one table."""

    hashes: bytes = b""  # Of the terms, 8 bytes each.
    terms: bytes = b""  # 4 bytes each: a place in `hashes`.
    rows: bytes = b""  # 4 bytes each.
    counts: bytes = b""


class IndexedFile(msgspec.Struct, frozen=True, kw_only=True):
    is_paged: bool
    left_out: tuple[LeftOut, ...]
    parts: list[Part]
    contexts: list[tuple[tuple[str, ...], str]]  # Headings, and the header of a table.
    places: bytes  # A `PLACE` for each passage.
    postings: Postings
    model: str = ""  # That of the vectors.
    vectors: bytes = b""  # One byte a dimension, as in `QT_8bit_direct_signed` of faiss.

    def __len__(self) -> int:
        return len(self.places) // PLACE.itemsize

    @property
    def size_bytes(self) -> int:
        """About its share of an index in memory, without vectors."""
        texts = sum(len(one.text) + OBJECT_BYTES for one in self.parts)
        texts += sum(
            len(header) + sum(map(len, headings)) + OBJECT_BYTES for headings, header in self.contexts
        )
        return texts + 3 * len(self.places) + len(self.postings.hashes) + 3 * len(self.postings.counts)

    def passage(self, name: str, row: int) -> Passage:
        at, start, end, context, _ = np.frombuffer(self.places, PLACE)[row].tolist()
        part = self.parts[at]
        span = Span(part.page, start, end, *self.contexts[context])
        found = passage(name, span, part.text.decode()[start:end], self.is_paged)
        return msgspec.structs.replace(found, part=part.number) if part.number > 1 else found

    def page(self, file: str, page: int, part: int) -> dict[str, Any]:
        """A part of a page as a model opens it. Raises `NotFound`."""
        if page > (pages := self.parts[-1].page):
            raise NotFound(f"{file} has no page {page}; its last page is {pages}, and a long page has parts")
        first, end = (
            find(self.parts, page, key=lambda one: one.page) for find in (bisect_left, bisect_right)
        )
        if part > end - first:
            raise NotFound(f"page {page} of {file} has no part {part}; its last part is {end - first}")
        (headings, header), text = (
            self.context_of(first + part - 1),
            self.parts[first + part - 1].text.decode(),
        )
        left_out = in_words((one for one in self.left_out if one.page in (0, page)), LEFT_OUT_CHARS_MAX)
        return {
            "file": file,
            "page": page,
            "pages": pages,
            **({"part": part, "parts": end - first} if end - first > 1 else {}),
            **({"headings": list(headings)} if headings and first + part > 1 else {}),
            **({"left_out": left_out} if left_out else {}),
            "text": f"{header}\n{text}" if header else text,
        }

    def context_of(self, part: int) -> tuple[tuple[str, ...], str]:
        """The headings and the header that hold where a part begins."""
        places = np.frombuffer(self.places, PLACE)
        within = places["context"][places["part"] == part]
        return self.contexts[within[0]] if len(within) else ((), "")

    def embedded(self, model: EmbeddingModel) -> Iterator[bytes]:
        """The vectors of all passages, some tens of milliseconds' worth at a time."""
        for first in range(0, len(self), model.texts_at_once):
            rows = range(first, min(first + model.texts_at_once, len(self)))
            vectors = model.embed([searched_text(self.passage("", row)) for row in rows])
            yield (quantized(vectors) + 128).astype(np.uint8).tobytes()


def quantized(vectors: Embeddings) -> Embeddings:
    return np.asarray(np.clip(np.round(vectors * STEPS), -127, 127), np.float32)


def searched_text(found: Passage) -> str:
    return "\n".join((*(found.headings or [found.section]), found.text))


def hashes_of(terms: Iterable[str]) -> Hashes:
    digests = (hashlib.blake2b(one.encode(errors="replace"), digest_size=8).digest() for one in terms)
    return np.frombuffer(b"".join(digests), "<u8")


def indexed(document: Document) -> IndexedFile:
    """The record of a document, without vectors."""
    pages = tuple(page.encode(errors="replace").decode() for page in document.pages)  # No lone surrogates.
    by_page = {
        page: list(some)
        for page, some in groupby(spans(Document(document.mime, pages)), lambda one: one.page)
    }
    parts: list[Part] = []
    places: list[tuple[int, ...]] = []
    contexts: defaultdict[tuple[tuple[str, ...], str], int] = defaultdict(count().__next__)
    known: defaultdict[str, int] = defaultdict(count().__next__)
    terms, rows, counts = array("I"), array("I"), array("I")
    for page, text in enumerate(pages, 1):
        if page not in by_page:
            parts.append(Part(page, 1, b""))
        for number, within in enumerate(_parts(by_page.get(page, ())), 1):
            first = within[0].start
            for span in within:
                found = term_counts(searched_text(passage("", span, text[span.start : span.end], False)))
                terms.extend(map(known.__getitem__, found))
                rows.extend([len(places)] * len(found))
                counts.extend(found.values())
                context = contexts[span.headings, span.header]
                places.append(
                    (len(parts), span.start - first, span.end - first, context, sum(found.values()))
                )
            parts.append(Part(page, number, text[first : max(one.end for one in within)].encode()))
    postings = Postings(
        hashes_of(known).tobytes(),
        np.asarray(terms, "<u4").tobytes(),
        np.asarray(rows, "<u4").tobytes(),
        np.minimum(np.asarray(counts), COUNT_MAX).astype(np.uint8).tobytes(),
    )
    return IndexedFile(
        is_paged=has_pages(document),
        left_out=document.left_out,
        parts=parts,
        contexts=list(contexts),
        places=np.array(places, PLACE).tobytes(),
        postings=postings,
    )


def _parts(page: Sequence[Span]) -> Iterator[Sequence[Span]]:
    first = 0
    for at, span in enumerate(page):
        if span.end - page[first].start > PART_CHARS:
            yield page[first:at]
            first = at
    if page:
        yield page[first:]
