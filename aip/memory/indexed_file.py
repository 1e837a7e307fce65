"""The stored form of one `knowledge` document: its text, its passages, their terms and their vectors. No I/O.

The record depends only on the file's content, so it can be reused under any name and in every version of the folder.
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

FORM = 1  # Increment this when passages, terms or this record change.
LEFT_OUT_CHARS_MAX = 2_000  # The maximum length of the note on what is missing from an opened page.
COUNT_MAX = 255  # The cap on a term's count in a passage.
STEPS = 254  # Quantization steps per 1.0 of a vector component; components rarely exceed 0.5.
OBJECT_BYTES = 200  # Python's approximate memory overhead for each stored piece of a page or set of headings.

Hashes = npt.NDArray[np.uint64]
PLACE = np.dtype([("part", "<u4"), ("start", "<u2"), ("end", "<u2"), ("context", "<u4"), ("terms", "<u4")])


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A page, or a piece of a long page. No passage spans two parts."""

    page: int
    number: int  # The part's number within its page, from 1.
    text: bytes  # Stored as UTF-8, since one curly quote doubles the size of a `str`.


class Postings(msgspec.Struct, frozen=True, array_like=True):
    """A file's inverted index. `terms`, `rows` and `counts` are parallel arrays of (term, passage, frequency)."""

    hashes: bytes = b""  # The hash of each distinct term, 8 bytes each.
    terms: bytes = b""  # Each posting's term, as a 4-byte index into `hashes`.
    rows: bytes = b""  # Each posting's passage, as a 4-byte number.
    counts: bytes = b""


class IndexedFile(msgspec.Struct, frozen=True, kw_only=True):
    is_paged: bool
    left_out: tuple[LeftOut, ...]
    parts: list[Part]
    contexts: list[tuple[tuple[str, ...], str]]  # The distinct pairs of headings and table header.
    places: bytes  # A packed array with each passage's position, in the numpy dtype `PLACE`.
    postings: Postings
    model: str = ""  # The model that produced the vectors.
    vectors: bytes = b""  # One byte per dimension, as in faiss's `QT_8bit_direct_signed`.

    def __len__(self) -> int:
        return len(self.places) // PLACE.itemsize

    @property
    def size_bytes(self) -> int:
        """The approximate RAM that this file takes in an index, excluding vectors."""
        texts = sum(len(part.text) + OBJECT_BYTES for part in self.parts)
        texts += sum(
            len(header) + sum(map(len, headings)) + OBJECT_BYTES for headings, header in self.contexts
        )
        return texts + 3 * len(self.places) + len(self.postings.hashes) + 3 * len(self.postings.counts)

    def passage(self, name: str, row: int) -> Passage:
        at, start, end, context, _ = np.frombuffer(self.places, PLACE)[row].tolist()
        part = self.parts[at]
        span = Span(part.page, start, end, *self.contexts[context])
        hit = passage(name, span, part.text.decode()[start:end], self.is_paged)
        return msgspec.structs.replace(hit, part=part.number) if part.number > 1 else hit

    def page(self, file: str, page: int, part: int) -> dict[str, Any]:
        """Return one part of a page as the result of the `open_page` tool. Raises `NotFound`."""
        if page > (pages := self.parts[-1].page):
            raise NotFound(
                f"{file} has no page {page}; its last page is {pages} (to continue a long page, use `part`)"
            )
        first, end = (
            find(self.parts, page, key=lambda item: item.page) for find in (bisect_left, bisect_right)
        )
        if part > end - first:
            raise NotFound(f"page {page} of {file} has no part {part}; its last part is {end - first}")
        (headings, header), text = (
            self.context_of(first + part - 1),
            self.parts[first + part - 1].text.decode(),
        )
        left_out = in_words((item for item in self.left_out if item.page in (0, page)), LEFT_OUT_CHARS_MAX)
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
        """Return the headings and the table header that apply at the start of a part."""
        places = np.frombuffer(self.places, PLACE)
        within = places["context"][places["part"] == part]
        return self.contexts[within[0]] if len(within) else ((), "")

    def embedded(self, model: EmbeddingModel) -> Iterator[bytes]:
        """Yield the quantized vectors of all passages, in batches that take tens of milliseconds each."""
        for first in range(0, len(self), model.texts_at_once):
            rows = range(first, min(first + model.texts_at_once, len(self)))
            vectors = model.embed([searched_text(self.passage("", row)) for row in rows])
            yield (quantized(vectors) + 128).astype(np.uint8).tobytes()


def quantized(vectors: Embeddings) -> Embeddings:
    return np.asarray(np.clip(np.round(vectors * STEPS), -127, 127), np.float32)


def searched_text(found: Passage) -> str:
    return "\n".join((*(found.headings or [found.section]), found.text))


def hashes_of(terms: Iterable[str]) -> Hashes:
    digests = (hashlib.blake2b(term.encode(errors="replace"), digest_size=8).digest() for term in terms)
    return np.frombuffer(b"".join(digests), "<u8")


def indexed(document: Document) -> IndexedFile:
    """Build the index record of a document, without vectors."""
    # Replace lone surrogates.
    pages = tuple(page.encode(errors="replace").decode() for page in document.pages)
    by_page = {
        page: list(group)
        for page, group in groupby(spans(Document(document.mime, pages)), lambda span: span.page)
    }
    parts: list[Part] = []
    places: list[tuple[int, ...]] = []
    contexts: defaultdict[tuple[tuple[str, ...], str], int] = defaultdict(count().__next__)
    term_ids: defaultdict[str, int] = defaultdict(count().__next__)
    terms, rows, counts = array("I"), array("I"), array("I")
    for page, text in enumerate(pages, 1):
        if page not in by_page:
            parts.append(Part(page, 1, b""))
        for number, within in enumerate(_parts(by_page.get(page, ())), 1):
            first = within[0].start
            for span in within:
                frequency = term_counts(searched_text(passage("", span, text[span.start : span.end], False)))
                terms.extend(map(term_ids.__getitem__, frequency))
                rows.extend([len(places)] * len(frequency))
                counts.extend(frequency.values())
                context = contexts[span.headings, span.header]
                places.append(
                    (len(parts), span.start - first, span.end - first, context, sum(frequency.values()))
                )
            parts.append(Part(page, number, text[first : max(last.end for last in within)].encode()))
    postings = Postings(
        hashes_of(term_ids).tobytes(),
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
