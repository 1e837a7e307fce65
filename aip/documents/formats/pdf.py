"""Reads a PDF with PDFium: each page's words with positions, its lines, fields and pictures. `pdf_layout.py` arranges them.

Positions are in points, with the page rotated so that most of its text is upright, and `y` grows downwards.
"""

from __future__ import annotations

import ctypes
import math
import re
from array import array
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import count as steps, pairwise, repeat
from typing import Any

import pypdfium2
import pypdfium2.raw as raw

from aip.documents.document import SCAN, Document, LeftOut, Refusal
from aip.documents.formats.pdf_layout import Block, Layout, markdown
from aip.documents.formats.pdf_lines import RIGHT_TO_LEFT, Rules, Word
from aip.documents.formats.pdf_tables import pipe_table

ARRANGED_CHARS_MAX = (
    4_000_000  # About 1,500 pages of text. Layout analysis stops after that, to avoid a timeout.
)
# The maximum number of path points read per page. A page with more is a map or a chart.
PATH_POINTS_MAX = 50_000
DRAWING_POINTS_MIN = 600  # This many curve points indicate a chart, or text converted to outlines.
NESTING_MAX = 8
PICTURE_SHARE_MIN = 0.005  # A picture that covers a smaller share of the page counts as an icon.
SCAN_CHARS_MAX = 300  # A scanned page may still have this much text, such as a scanner's stamp or a header.
RULE_WIDTH_MAX = 3.0
NAMED_MAX = 40  # The maximum number of words quoted in one warning.

Box = tuple[float, float, float, float]  # Left, bottom, right and top, as in the file.
Matrix = tuple[float, float, float, float, float, float]

_ASKEW = 4  # The rotation value for slanted text. The values 0 to 3 are quarter turns.
_WORD = re.compile(r"[^\s\0]+")
_UNSIGNED = re.compile(r"[$€£¥]?\d[\d.,'’]*[%$€£]?")
_BOLD = re.compile(rb"(?i)bold|black|heavy|demi|cmbx|-medi$")
_UNKNOWN = re.compile("[\x01-\x08\x0e-\x1f\x7f-\x9f\ue000-\uf8ff\ufffd\uffff]")
# PDFium uses a special character for a hyphen at a line's end. Word writes Symbol and Wingdings glyphs as private-use
# characters.
_CHARACTERS = str.maketrans(
    "\ufffe\xad\uf02d\uf02b\uf0b1\uf0a3\uf0b3\uf0b0\uf0b4\uf0b7\uf0a7\uf0d8\uf0fc\uf020", "--−+±≤≥°×•••✓ "
)
_MARKUP = {
    raw.FPDF_ANNOT_INK: "Handwriting on the page is not read.",
    raw.FPDF_ANNOT_STAMP: "A stamp on the page is not read.",
    raw.FPDF_ANNOT_STRIKEOUT: "Some of the text is struck out, which is not shown.",
    raw.FPDF_ANNOT_FILEATTACHMENT: "A file that is attached to the page is not read.",
}


def _by_address(function: Any, result: Any, pointers: int) -> Callable[..., Any]:
    """Wrap a PDFium function that takes a handle and an index, so that it accepts raw addresses.

    This makes the calls for each character four times as fast.
    """
    kind = ctypes.PYFUNCTYPE(result, ctypes.c_void_p, ctypes.c_int, *[ctypes.c_void_p] * pointers)
    return ctypes.cast(function, kind)


_char_box = _by_address(raw.FPDFText_GetLooseCharBox, ctypes.c_int, 1)
_char_origin = _by_address(raw.FPDFText_GetCharOrigin, ctypes.c_int, 2)
_char_code = _by_address(raw.FPDFText_GetUnicode, ctypes.c_uint, 0)
_char_is_unknown = _by_address(raw.FPDFText_HasUnicodeMapError, ctypes.c_int, 0)


def opened(data: bytes) -> Any:
    """Open a PDF and initialize its forms. Raises `Refusal` if it is encrypted or damaged."""
    try:
        pdf = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        locked = error.err_code in (raw.FPDF_ERR_PASSWORD, raw.FPDF_ERR_SECURITY)
        raise Refusal("encrypted" if locked else "damaged") from None
    pdf.init_forms()
    return pdf


def parse(data: bytes, mime: str) -> Document:
    pages: list[list[Block]] = []
    left_out: list[LeftOut] = []
    layout, logos, chars = Layout(), set[tuple[int, ...]](), 0
    with closing(opened(data)) as pdf:
        if pdf.get_formtype() == raw.FORMTYPE_XFA_FULL:
            left_out.append(LeftOut("The file is an XFA form, whose fields and values are not read."))
        for number in range(pdf.count_attachments()):
            left_out.append(
                LeftOut(f"The embedded file {pdf.get_attachment(number).get_name()[:100]} is not read.")
            )
        for number in range(1, len(pdf) + 1):
            try:
                source = pdf[number - 1]
            except pypdfium2.PdfiumError:
                pages.append([])
                left_out.append(LeftOut("It is damaged.", number))
                continue
            with closing(source), closing(source.get_textpage()) as text:
                page = _Page(source, text, pdf.formenv)
                pages.append(page.blocks(layout if chars <= ARRANGED_CHARS_MAX else None))
                left_out += [LeftOut(what, number) for what in page.left_out(logos)]
                doubts = dict.fromkeys(doubt for block in pages[-1] for doubt in block.doubts)
                left_out += [LeftOut(what, number) for what in doubts]
            if chars <= ARRANGED_CHARS_MAX < chars + len(page.text) and number < len(pdf):
                left_out.append(
                    LeftOut(f"The file is so long that tables after page {number} lose their columns.")
                )
            chars += len(page.text)
    return Document(mime, markdown(pages), tuple(left_out))


def _turned(box: Box, turn: int) -> tuple[float, float, float, float]:
    """Return a box as (left, top, right, bottom), as seen when reading text rotated by `turn` quarter turns anticlockwise."""
    x0, y0, x1, y1 = box
    return ((x0, -y1, x1, -y0), (y0, x0, y1, x1), (-x1, y0, -x0, y1), (-y1, -x1, -y0, -x0))[turn % _ASKEW]


def _struck(words: list[Word], strokes: Iterable[tuple[float, float, float, float]]) -> Iterator[Word]:
    """Yield the words that a horizontal line strikes through."""
    lines = sorted(
        ((top + bottom) / 2, left, right)
        for left, top, right, bottom in strokes
        if right - left > bottom - top
    )
    for word in words if lines else ():
        near = lines[bisect(lines, (word.y - 0.5 * word.size,)) : bisect(lines, (word.y - 0.15 * word.size,))]
        edge = (word.x1 - word.x0) / 4
        if any(left <= word.x0 + edge and right >= word.x1 - edge for _, left, right in near):
            yield word


def _clean(text: str) -> str:
    paired = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    return _UNKNOWN.sub("\ufffd", paired)


def _string(function: Any, *arguments: Any) -> str:
    buffer = ctypes.create_string_buffer(size := function(*arguments, None, 0))
    function(*arguments, ctypes.cast(buffer, ctypes.POINTER(ctypes.c_ushort)), size)
    return " ".join(buffer.raw.decode("utf-16-le", "replace").replace("\0", "").split())


class _Page:
    def __init__(self, page: Any, text: Any, form: Any) -> None:
        self._page, self._text, self._form = page, text, form
        self._handle, count = ctypes.cast(text.raw, ctypes.c_void_p).value, max(0, text.count_chars())
        self.text: str = text.get_text_range() if count else ""
        if len(self.text) != count:  # String indexes must match PDFium's character indexes.
            codes = map(_char_code, repeat(self._handle), range(count))
            self.text = "".join(chr(code) if 0 < code < 0x110000 else "\ufffd" for code in codes)
            self.text = self.text.replace("\x02", "-")
        self.text = self.text.translate(_CHARACTERS)
        self._notes: list[str] = []
        self._fields: list[list[str]] = []
        self._comments: list[str] = []
        self._typed: list[tuple[str, Box]] = []
        self._pictures: list[Box] = []
        self._strokes: list[Box] = []
        self._points = self._curve_points = self._unknown = 0
        self._read_annotations()
        self._read_objects(page.raw, raw.FPDFPage_CountObjects, raw.FPDFPage_GetObject, (1, 0, 0, 1, 0, 0), 0)

    def blocks(self, layout: Layout | None) -> list[Block]:
        words = self._words() if layout else {}
        turn = max(
            range(_ASKEW),
            key=lambda quarters: (
                len(words.get(quarters, ())),
                quarters == -self._page.get_rotation() // 90 % 4,
            ),
        )
        upright = words.pop(turn, [])
        self._note_words("These numbers are red, which may mean a loss", filter(self._is_red_number, upright))
        self._note_words(
            "A line strikes through", _struck(upright, (_turned(box, turn) for box in self._strokes))
        )
        if layout is None or _is_vertical_writing(upright):
            lines = _clean(self.text.replace("\r\n", "\n")).strip()
            blocks = [Block(text) for text in (lines, *(text for text, _ in self._typed)) if text]
        else:
            size = Counter(word.size for word in upright).most_common(1)[0][0] if upright else 10.0
            for text, box in self._typed:
                left, top, right, bottom = _turned(box, turn)
                middle = min((top + bottom) / 2, top + size)
                end = min(right, left + len(text) * size / 2)
                upright.append(Word(left + 1, end, middle + size / 3, size, text, False, len(self.text)))
            rules = Rules(_turned(box, turn) for box in self._strokes)
            rest = [_placed(rotated, other, turn, rules, upright) for other, rotated in words.items()]
            blocks = layout.blocks(upright, rules) + [block for block in rest if block.text]
        if self._fields:
            blocks.append(Block(pipe_table([["Form field", "Value"], *self._fields])))
        return blocks + [Block(f"[comment: {text}]") for text in self._comments]

    def _is_red_number(self, word: Word) -> bool:
        if not _UNSIGNED.fullmatch(word.text):
            return False
        red, green, blue, _ = colour = [ctypes.c_uint() for _ in range(4)]
        raw.FPDFText_GetFillColor(self._text.raw, word.order, *colour)
        return red.value > 2.5 * max(green.value, blue.value, 50)

    def _note_words(self, note: str, words: Iterable[Word]) -> None:
        if texts := [word.text for word in words]:
            more = f" and {len(texts) - NAMED_MAX} more" * (len(texts) > NAMED_MAX)
            self._notes.append(f"{note}: {' '.join(texts[:NAMED_MAX])}{more}. The text does not show that.")

    def left_out(self, logos: set[tuple[int, ...]]) -> list[str]:
        """Return warnings about the content of this page that was not extracted.

        `logos` holds the bounding boxes of small pictures on earlier pages, and is updated in place. A picture with such a box
        is not reported again.
        """
        width, height = self._page.get_size()
        shares = {
            box: (box[2] - box[0]) * (box[3] - box[1]) / max(1, width * height) for box in self._pictures
        }
        chars = len("".join(self.text.split())) + len(self._typed)
        is_drawn = self._curve_points >= DRAWING_POINTS_MIN
        if (not chars and (shares or self._points)) or (
            chars < SCAN_CHARS_MAX and sum(shares.values()) > 0.5
        ):
            return [SCAN, *dict.fromkeys(self._notes)]
        large = {tuple(map(round, box)): share for box, share in shares.items() if share >= PICTURE_SHARE_MIN}
        count, notes = len(large.keys() - logos), list(dict.fromkeys(self._notes))
        logos.update(place for place, share in large.items() if share < 10 * PICTURE_SHARE_MIN)
        if count:
            notes.append("A picture is not read." if count == 1 else f"{count} pictures are not read.")
        if is_drawn:
            notes.append("A drawing is not read.")
        if self._unknown or _UNKNOWN.search(self.text):
            notes.append(
                "A font does not say what some of its characters mean, so they are missing or may be wrong."
            )
        return notes

    def _words(self) -> dict[int, list[Word]]:
        """Return the page's words grouped by rotation, with coordinates in each rotation's reading direction."""
        text, count, handle = self.text, len(self.text), self._handle
        xs, ys, box = array("d", bytes(8 * count)), array("d", bytes(8 * count)), array("f", bytes(16))
        at_x, at_y, at_box = (buffer.buffer_info()[0] for buffer in (xs, ys, box))
        sum(map(_char_origin, repeat(handle), range(count), steps(at_x, 8), steps(at_y, 8)))
        words: dict[int, list[Word]] = {}
        last_look, turn, size, is_bold = None, 0, 1.0, False
        for match in _WORD.finditer(text):
            start, stop = match.span()
            while start < stop:
                _char_box(handle, stop - 1, at_box)
                left, top, right, bottom = box
                x, y, word = xs[start], ys[start], text[start:stop]
                if (look := (y, round(top - bottom, 1))) != last_look:
                    last_look, (turn, size, is_bold) = look, self._style(start)
                    self._unknown += not word[0].isalnum() and _char_is_unknown(handle, start) > 0
                is_even = ys[start:stop].count(y) == len(word) and 0 <= left - x <= 0.65 * size * (
                    len(word) - 0.9
                )
                if (
                    not turn
                    and is_even
                    and xs[max(start, stop - 2)] <= xs[stop - 1]
                    and word.isascii()
                    and word.isprintable()
                ):
                    # This is the fast path, which most words take.
                    end, x0, x1, base = stop, x, right, -y
                else:
                    end, x0, x1, base = self._piece(start, stop, turn, size, xs, ys)
                    word = _clean(text[start:end])
                if math.isfinite(x0 + x1 + base):
                    words.setdefault(turn, []).append(Word(x0, x1, base, size, word, is_bold, start))
                start = end
        return words

    def _piece(
        self, start: int, stop: int, turn: int, size: float, xs: array[float], ys: array[float]
    ) -> tuple[int, float, float, float]:
        """Find the adjacent characters that share one baseline, beginning at index `start`.

        Returns (index after the last character, left edge, right edge, baseline).
        """
        box = array("f", bytes(16))

        def place(index: int) -> tuple[float, float, float]:
            _char_box(self._handle, index, box.buffer_info()[0])
            left, _, right, _ = _turned((box[0], box[3], box[2], box[1]), turn)
            return left, right, _turned((xs[index], ys[index]) * 2, turn)[1]

        (x0, x1, base), is_whole = (
            place(start),
            turn == _ASKEW or RIGHT_TO_LEFT.search(self.text, start, stop),
        )
        for end in range(start + 1, stop):
            left, right, baseline = place(end)
            # Accents and ligatures overlap the previous character. `back` is the largest overlap allowed.
            back = size / 3 if self.text[end] in ".," else size
            if not is_whole and not (abs(baseline - base) < size / 10 and -back < left - x1 < size / 3):
                return end, x0, x1, base
            x0, x1 = min(x0, left), max(x1, right)
        return stop, x0, x1, base

    def _style(self, index: int) -> tuple[int, float, bool]:
        """Return a character's rotation, its font size, and whether it is bold."""
        matrix, name, text = raw.FS_MATRIX(), ctypes.create_string_buffer(128), self._text.raw
        raw.FPDFText_GetMatrix(text, index, matrix)
        raw.FPDFText_GetFontInfo(text, index, name, len(name), None)
        points = raw.FPDFText_GetFontSize(text, index)
        quarters = math.atan2(matrix.b * points, matrix.a * points) / (math.pi / 2)
        size = abs(points * (matrix.a * matrix.d - matrix.b * matrix.c)) / (
            math.hypot(matrix.a, matrix.b) or 1
        )
        turn = round(quarters) % 4 if abs(quarters - round(quarters)) < 0.06 else _ASKEW
        if size < 1:  # Type 3 fonts can report a tiny size, so measure the character instead.
            box = self._text.get_charbox(index, loose=True)
            size = max(1, box[2] - box[0] if turn % 2 else box[3] - box[1])
        return turn, round(size, 1), bool(_BOLD.search(name.value))

    def _read_annotations(self) -> None:
        for index in range(raw.FPDFPage_GetAnnotCount(self._page.raw)):
            annot, rect = raw.FPDFPage_GetAnnot(self._page.raw, index), raw.FS_RECTF()
            kind = raw.FPDFAnnot_GetSubtype(annot)
            if kind not in (raw.FPDF_ANNOT_LINK, raw.FPDF_ANNOT_POPUP) and not (
                raw.FPDFAnnot_GetFlags(annot) & raw.FPDF_ANNOT_FLAG_HIDDEN
            ):
                raw.FPDFAnnot_GetRect(annot, rect)
                (x0, x1), (y0, y1) = sorted((rect.left, rect.right)), sorted((rect.bottom, rect.top))
                is_field = kind == raw.FPDF_ANNOT_WIDGET
                text = (
                    self._field(annot)
                    if is_field
                    else _string(raw.FPDFAnnot_GetStringValue, annot, b"Contents")
                )
                if text and (is_field or kind == raw.FPDF_ANNOT_FREETEXT):
                    self._typed.append((text, (x0, y0, x1, y1)))
                elif text:
                    self._comments.append(text)
                if kind in _MARKUP:
                    self._notes.append(_MARKUP[kind])
            raw.FPDFPage_CloseAnnot(annot)

    def _field(self, widget: Any) -> str:
        """Return the value that a form field displays. A filled-in field is also recorded with its name."""
        kind = raw.FPDFAnnot_GetFormFieldType(self._form.raw, widget) if self._form else -1
        # PDF merging tools drop the form's definition, so read the field's name and value directly.
        if kind < 0:
            name, value = (_string(raw.FPDFAnnot_GetStringValue, widget, key) for key in (b"T", b"V"))
        else:
            names = raw.FPDFAnnot_GetFormFieldAlternateName, raw.FPDFAnnot_GetFormFieldName
            name = next(filter(None, (_string(read, self._form.raw, widget) for read in names)), "")
            value = _string(raw.FPDFAnnot_GetFormFieldValue, self._form.raw, widget)
        display = value
        if kind in (raw.FPDF_FORMFIELD_CHECKBOX, raw.FPDF_FORMFIELD_RADIOBUTTON):
            is_checked = raw.FPDFAnnot_IsChecked(self._form.raw, widget)
            display, value = ("[x]", f"[x] {value}") if is_checked else ("[ ]", "")
        elif kind in (raw.FPDF_FORMFIELD_COMBOBOX, raw.FPDF_FORMFIELD_LISTBOX):
            options = range(raw.FPDFAnnot_GetOptionCount(self._form.raw, widget))
            chosen = (
                index for index in options if raw.FPDFAnnot_IsOptionSelected(self._form.raw, widget, index)
            )
            labels = (
                _string(raw.FPDFAnnot_GetOptionLabel, self._form.raw, widget, index) for index in chosen
            )
            display = value = ", ".join(labels) or value
        elif kind == raw.FPDF_FORMFIELD_SIGNATURE:
            self._notes.append("A field for a signature is not read.")
        if value:
            self._fields.append([name, value])
        return display

    def _read_objects(self, parent: Any, count: Any, get: Any, outer: Matrix, depth: int) -> None:
        for item in map(get, repeat(parent), range(count(parent))):
            if (kind := raw.FPDFPageObj_GetType(item)) == raw.FPDF_PAGEOBJ_TEXT:
                continue
            raw.FPDFPageObj_GetMatrix(item, inner := raw.FS_MATRIX())
            a, b, c, d, e, f = outer
            matrix = (
                *(inner.a * a + inner.b * c, inner.a * b + inner.b * d),
                *(inner.c * a + inner.d * c, inner.c * b + inner.d * d),
                *(inner.e * a + inner.f * c + e, inner.e * b + inner.f * d + f),
            )
            if not math.isfinite(sum(matrix)):
                continue
            if kind == raw.FPDF_PAGEOBJ_FORM and depth < NESTING_MAX:
                self._read_objects(
                    item, raw.FPDFFormObj_CountObjects, raw.FPDFFormObj_GetObject, matrix, depth + 1
                )
            elif kind == raw.FPDF_PAGEOBJ_IMAGE:
                self._pictures.append(_around([_moved(matrix, x, y) for x in (0, 1) for y in (0, 1)]))
            elif kind == raw.FPDF_PAGEOBJ_PATH:
                self._read_path(item, matrix)

    def _read_path(self, path: Any, matrix: Matrix) -> None:
        self._points += (count := raw.FPDFPath_CountSegments(path))
        if self._points > PATH_POINTS_MAX:
            self._curve_points += count
            return
        raw.FPDFPath_GetDrawMode(path, ctypes.c_int(), is_stroked := ctypes.c_int())
        for points, curved in _subpaths(path, count, matrix):
            self._curve_points += curved
            box = _around(points)
            sides = (
                [_around(list(pair)) for pair in pairwise(points)]
                if is_stroked.value and not curved
                else [box]
            )
            self._strokes += [
                side for side in sides if min(side[2] - side[0], side[3] - side[1]) <= RULE_WIDTH_MAX
            ]


def _subpaths(path: Any, count: int, matrix: Matrix) -> Iterator[tuple[list[tuple[float, float]], int]]:
    """Yield the points of each subpath, with the number of points that belong to curves."""
    points, curved, x, y = list[tuple[float, float]](), 0, ctypes.c_float(), ctypes.c_float()
    for segment in map(raw.FPDFPath_GetPathSegment, repeat(path), range(count)):
        if (kind := raw.FPDFPathSegment_GetType(segment)) == raw.FPDF_SEGMENT_MOVETO and points:
            yield points, curved
            points, curved = [], 0
        raw.FPDFPathSegment_GetPoint(segment, x, y)
        points.append(_moved(matrix, x.value, y.value))
        curved += kind == raw.FPDF_SEGMENT_BEZIERTO
    if points:
        yield points, curved


def _moved(matrix: Matrix, x: float, y: float) -> tuple[float, float]:
    return x * matrix[0] + y * matrix[2] + matrix[4], x * matrix[1] + y * matrix[3] + matrix[5]


def _around(points: list[tuple[float, float]]) -> Box:
    xs, ys = zip(*points, strict=True)
    return min(xs), min(ys), max(xs), max(ys)


def _is_vertical_writing(words: list[Word]) -> bool:
    """Return whether upright characters run downwards, as in Japanese books."""
    stacked = sum(
        word.text >= "\u3000" and len(word.text) == 1 and abs(word.x0 - after.x0) < 1 and after.y > word.y
        for word, after in pairwise(words)
    )
    return 2 * stacked > len(words)


def _placed(words: list[Word], own: int, turn: int, rules: Rules, upright: list[Word]) -> Block:
    """Return rotated `words` as a block, except for the words inside ruled table cells.

    Words inside such cells, such as narrow column headers, are appended to `upright` instead. `own` is the rotation of the
    words and `turn` is the rotation of the page, both in quarter turns.
    """
    if own == _ASKEW:
        return Block(" ".join(word.text for word in words))
    phrases: list[Word] = []
    for word in words:
        if phrases and abs(word.y - (last := phrases[-1]).y) < 1 and -1 < word.x0 - last.x1 < word.size:
            last.text, last.x1 = f"{last.text} {word.text}", word.x1
        else:
            phrases.append(word)
    rest = []
    for phrase in phrases:
        # With 0 quarter turns, `_turned` only flips `y`, which converts the box back to the PDF's coordinates.
        box = _turned((phrase.x0, phrase.y - 0.7 * phrase.size, phrase.x1, phrase.y), 0)
        left, top, right, bottom = _turned(box, (turn - own) % 4)
        crossing = rules.crossing((top + bottom) / 2)
        if len(crossing) > 2 and crossing[0] < left < crossing[-1]:
            upright.append(Word(left, right, bottom, phrase.size, phrase.text, phrase.is_bold, phrase.order))
        else:
            rest.append(phrase)
    blocks = Layout().blocks(rest, Rules(()))
    return Block(
        "\n".join(item.text for item in blocks),
        doubts=tuple(item for block in blocks for item in block.doubts),
    )
