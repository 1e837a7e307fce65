"""Parses Word 97 to 2003 files. Structure names and numbers follow the [MS-DOC] specification.

The text is a list of pieces of the `WordDocument` stream. Properties are lists of modifiers (sprms), indexed by stream offset.

anydoc 0.2.5 shows deleted and hidden text as valid, and reads cm⁻¹ as cm-1.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, pairwise
from struct import unpack_from
from typing import Any
from xml.etree.ElementTree import Element

from aip.documents.document import Document, Refusal
from aip.documents.formats.word_story import DEPTH_MAX, Parts, Properties, Story, form_field, node

Modifiers = dict[int, bytes]

# The positions of these data structures in the file's table of offsets (FibRgFcLcb97 in [MS-DOC]).
_STYLES, _MARGINS, _RUNS, _PARAGRAPHS, _FONTS, _PIECES, _LISTS, _LIST_USES = 1, 11, 12, 13, 15, 33, 73, 74
# For each kind of note: its reference table, its text table, the size of a reference, and its story (Word's term for a text
# flow).
_NOTES = {
    "footnote": (2, 3, 2, 1),
    "comment": (4, 5, 30, 4),
    "endnote": (46, 47, 2, 5),
}
# The codes of property modifiers (sprms).
_DELETED, _SHIFT, _FONT, _SYMBOL, _STYLE, _IS_FORM, _DATA_AT = (
    0x0800,
    0x2A48,
    0x4A4F,
    0x6A09,
    0x4A30,
    0x0806,
    0x6A03,
)
_INSERTED, _COLOUR, _PALETTE_COLOUR = 0x0801, 0x6870, 0x2A42
_PALETTE_RED = 6
_SWITCHES = {_DELETED: "del", _INSERTED: "ins", 0x0837: "strike", 0x2A53: "dstrike", 0x083C: "vanish"}
_IN_TABLE, _ROW_END, _DEPTH, _INNER_CELL, _INNER_ROW, _TABLE, _HUGE = (
    0x2416,
    0x2417,
    0x6649,
    0x244B,
    0x244C,
    0xD608,
    0x6646,
)
_INHERITED = b"\x80"
_OWN_STYLE = 0  # A pseudo-modifier for the paragraph's style. No real modifier has this code.
_PARAGRAPH = {_OWN_STYLE: "pStyle", 0x460B: "numPr/numId", 0x260A: "numPr/ilvl", 0x2640: "outlineLvl"}
# Maps the short codes of formatting properties (Prm0 in [MS-DOC]) to their full codes.
_SHORT = {
    0x0C: 0x260A,
    0x18: _IN_TABLE,
    0x19: _ROW_END,
    0x41: _DELETED,
    0x42: _INSERTED,
    0x62: _PALETTE_COLOUR,
    0x57: 0x0837,
    0x5C: 0x083C,
    0x68: _SHIFT,
}
_NUMERALS = {
    1: "upperRoman",
    2: "lowerRoman",
    3: "upperLetter",
    4: "lowerLetter",
    22: "decimalZero",
    23: "bullet",
    255: "none",
}
_FIELD_MARKS = {"\x13": "begin", "\x14": "separate", "\x15": "end"}
_SIGNS = {"\t": "tab", "\x0b": "br", "\x0c": "br", "\x0e": "br", "\x1e": "noBreakHyphen"}


def parse(file: Any, mime: str) -> Document:
    """Read an open compound file."""
    main = file.openstream("WordDocument").read()
    if main[11] & 1:
        raise Refusal("encrypted")
    if _number(main, 2) < 0xC0:
        raise Refusal("old")
    table = file.openstream(f"{main[11] >> 1 & 1}Table").read()
    return _Doc(main, table, file.openstream("Data").read() if file.exists("Data") else b"").document(mime)


def _number(data: bytes, at: int = 0, size: int = 2) -> int:
    return int.from_bytes(data[at : at + size], "little")


def _string(data: bytes, at: int) -> tuple[str, int]:
    """Read a length-prefixed UTF-16 string. Returns the string and its end offset."""
    end = at + 2 + 2 * _number(data, at)
    return data[at + 2 : end].decode("utf-16-le", "replace"), end


def _places(data: bytes, item_bytes: int) -> tuple[int, ...]:
    """Return the positions at the start of a PLC, the [MS-DOC] array of positions followed by items."""
    return unpack_from(f"<{(len(data) - 4) // (4 + item_bytes) + 1}I", data) if data else ()


def _modifiers(data: bytes) -> Modifiers:
    modifiers, at = {}, 0
    while at + 2 < len(data):
        code, at = _number(data, at), at + 2
        size = (1, 1, 2, 4, 2, 2, 0, 3)[code >> 13]
        if not size:
            size, at = (_number(data, at) - 1, at + 2) if code == _TABLE else (data[at], at + 1)
        modifiers[code], at = data[at : at + size], at + max(size, 0)
    return modifiers


class _Doc:
    def __init__(self, main: bytes, table: bytes, data: bytes) -> None:
        self._main, self._table, self._data, self._parts = main, table, data, Parts()
        self._fonts, names, at = list[str](), self._structure(_FONTS), 4
        while at < len(names):
            self._fonts.append(
                names[at + 40 : at + 1 + names[at]].decode("utf-16-le", "replace").partition("\0")[0]
            )
            at += 1 + names[at]
        self._runs, self._paragraphs = self._pages(_RUNS), self._pages(_PARAGRAPHS)
        self._pieces = list(self._read_pieces())
        self._marks: dict[int, Element] = {}

    def _structure(self, number: int) -> bytes:
        at, size = unpack_from("<II", self._main, 0x9A + 8 * number)
        return self._table[at : at + size]

    def document(self, mime: str) -> Document:
        parts = self._parts.parts
        starts = [0, *accumulate(unpack_from("<8I", self._main, 0x4C))]
        parts["styles"].extend(self._styles())
        parts["numbering"].extend(self._lists())
        for kind, (marks, texts, item_bytes, story) in _NOTES.items():
            places = _places(self._structure(marks), item_bytes)[:-1]
            for place, (start, end) in zip(
                places, pairwise(_places(self._structure(texts), 0)), strict=False
            ):
                self._marks[place] = node(f"{kind}Reference", id=place)
                parts[f"{kind}s"].append(
                    self._story(starts[story] + start, starts[story] + end).element(kind, id=place)
                )
        # Skip the first six text ranges, which hold the separators of footnotes and endnotes.
        margins = pairwise(_places(self._structure(_MARGINS), 0)[6:-1])
        for at, (start, end) in enumerate(margins):
            kind = "footer" if at % 6 in (2, 3, 5) else "header"
            self._parts.add_margin(kind, self._story(starts[2] + start, min(starts[2] + end, starts[3])))
        self._parts.add_margin("header", self._story(starts[7], starts[8]))  # Add the headers' text boxes.
        return self._parts.document(mime, self._story(0, starts[1]), self._story(starts[6], starts[7]))

    def _pages(self, number: int) -> tuple[list[int], list[Modifiers]]:
        """Read the formatting of text runs or of paragraphs, depending on whether `number` is `_RUNS` or `_PARAGRAPHS`.

        Returns two parallel lists, with one item per run or paragraph: its end offset in the stream, and its formatting
        properties.
        """
        index, by_end = self._structure(number), dict[int, Modifiers]()
        count = (len(index) - 4) // 8
        for at in unpack_from(f"<{count}I", index, 4 * count + 4):
            page = self._main[(at := (at & 0x3FFFFF) * 512) : at + 512]
            for item, end in enumerate(unpack_from(f"<{page[511]}I", page, 4)):
                if not (at := 2 * page[4 * page[511] + 4 + item * (1 if number == _RUNS else 13)]):
                    by_end[end] = {}
                elif number == _RUNS:
                    by_end[end] = _modifiers(page[at + 1 : at + 1 + page[at]])
                else:
                    body = (
                        page[at + 1 : at + 2 * page[at]]
                        if page[at]
                        else page[at + 2 : at + 2 + 2 * page[at + 1]]
                    )
                    by_end[end] = {_OWN_STYLE: body[:2], **_modifiers(body[2:])}
                    if huge := by_end[end].get(_HUGE):
                        at = _number(huge, 0, 4)
                        by_end[end] |= _modifiers(self._data[at + 2 : at + 2 + _number(self._data, at)])
        ends = sorted(by_end)
        return [*ends, 1 << 32], [*map(by_end.__getitem__, ends), {}]

    def _read_pieces(self) -> Iterator[tuple[int, int, int, int, Modifiers]]:
        """Yield each text piece as (start, end, stream offset, bytes per character, modifiers)."""
        data, shared = self._structure(_PIECES), []
        while data[0] == 1:
            shared.append(_modifiers(data[3 : 3 + _number(data, 1)]))
            data = data[3 + _number(data, 1) :]
        places = _places(data := data[5:], 8)
        for at, (start, end) in enumerate(pairwise(places)):
            place, change = unpack_from("<IH", data, 4 * len(places) + 8 * at + 2)
            modifiers = (
                shared[change >> 1]
                if change & 1
                else {_SHORT.get(change >> 1 & 0x7F, -1): bytes([change >> 8])}
            )
            yield (
                (start, end, (place & 0x3FFFFFFF) // 2, 1, modifiers)
                if place >> 30 & 1
                else (start, end, place, 2, modifiers)
            )

    def _story(self, first: int, last: int) -> Story:
        story, field = Story(), Element("")
        for start, end, place, size, overrides in self._pieces:
            at = max(start, first)
            while at < min(end, last):
                offset = place + (at - start) * size
                run = bisect_right(self._runs[0], offset)
                count = max(min(min(end, last) - at, (self._runs[0][run] - offset) // size), 1)
                raw, modifiers = self._main[offset : offset + count * size], self._runs[1][run] | overrides
                text = (
                    raw.decode("cp1252", "replace")
                    if size == 1
                    else "".join(map(chr, unpack_from(f"<{count}H", raw)))
                )
                style = self._look(modifiers)
                for match in re.finditer(r"[^\0-\x1f]+|.", text, re.DOTALL):
                    sign, sign_end = match[0], offset + match.end() * size
                    if (mark := self._marks.get(at + match.start())) is not None:
                        story.add(mark, style)
                    paragraph = bisect_right(self._paragraphs[0], sign_end - 1)
                    if sign in ("\r", "\x07") or (
                        sign == "\x0c" and self._paragraphs[0][paragraph] == sign_end
                    ):
                        _end(story, sign, self._paragraphs[1][paragraph] | overrides, bool(style.get("del")))
                    elif sign in _FIELD_MARKS:
                        field = story.mark_field(_FIELD_MARKS[sign])
                    elif sign == "\x01" and _IS_FORM in modifiers:
                        field.extend(self._form(_number(modifiers.get(_DATA_AT, b""), 0, 4)))
                    else:
                        self._write(story, sign, modifiers, style)
                at += count
        return story

    def _write(self, story: Story, text: str, modifiers: Modifiers, look: Properties) -> None:
        if text in _SIGNS:
            story.add(Element(_SIGNS[text]), look)
        elif text in ("\x01", "\x08"):
            story.add(node("pict", {"imagedata" if text == "\x01" else "floating": ""}), look)
        elif text >= " " and (symbol := modifiers.get(_SYMBOL)):
            for _ in text:
                story.add(node("sym", font=self._font(symbol), char=f"{_number(symbol, 2):X}"), look)
        elif text >= " ":
            story.write(text, look)

    def _font(self, operand: bytes) -> str:
        return "".join(self._fonts[_number(operand) : _number(operand) + 1])

    def _look(self, modifiers: Modifiers) -> Properties:
        look: dict[str, object] = {
            name: _number(modifiers[code]) & 1
            for code, name in _SWITCHES.items()
            if modifiers.get(code, _INHERITED) != _INHERITED
        }
        if _SHIFT in modifiers:
            look["vertAlign"] = {1: "superscript", 2: "subscript"}.get(_number(modifiers[_SHIFT]), "baseline")
        if _COLOUR in modifiers:
            look["color"] = modifiers[_COLOUR][:3].hex()
        elif _PALETTE_COLOUR in modifiers:
            look["color"] = "red" if _number(modifiers[_PALETTE_COLOUR]) == _PALETTE_RED else "auto"
        if _FONT in modifiers:
            look["rFonts"] = self._font(modifiers[_FONT])
        if _STYLE in modifiers:
            look["rStyle"] = _number(modifiers[_STYLE])
        return look

    def _form(self, at: int) -> Iterator[Element]:
        """Yield the state of a check box or drop-down form field, read from its FFData structure."""
        data = self._data[at + 0x44 : at + _number(self._data, at, 4)]
        if data.startswith(b"\xff" * 4) and (kind := data[4] & 3):
            at = _string(data, 10)[1] + 2
            result, entries = _number(data, at) if (chosen := data[4] >> 2 & 0x1F) == 25 else chosen, []
            at += 2
            for _ in range(5):
                at = _string(data, at)[1] + 2
            count, at = _number(data, at + 2) if kind == 2 else 0, at + 6
            for _ in range(count):
                entry, at = _string(data, at)
                entries.append(entry)
            yield form_field(kind == 1, result, entries)

    def _styles(self) -> Iterator[Element]:
        data = self._structure(_STYLES)
        at = 2 + _number(data)
        for id in range(_number(data, 2)):
            style, at = data[at + 2 : at + 2 + _number(data, at)], at + 2 + _number(data, at)
            if not style or (kind := style[2] & 0xF) not in (1, 2):
                continue
            built_in, start = _number(style) & 0xFFF, _string(style, _number(data, 4))[1] + 2
            name = f"heading {built_in}" if 1 <= built_in <= 9 else "title" if built_in == 62 else ""
            element = node("style", {"name": name, "basedOn": _number(style, 2) >> 4}, styleId=id)
            if kind == 1:
                size = _number(style, start)
                element.append(node("pPr", _properties(_modifiers(style[start + 4 : start + 2 + size]))))
                start += 2 + size + size % 2
            element.append(
                node("rPr", self._look(_modifiers(style[start + 2 : start + 2 + _number(style, start)])))
            )
            yield element

    def _lists(self) -> Iterator[Element]:
        table, at = self._table, 0

        def level(depth: int) -> Element:
            nonlocal at
            start, kind, flags = unpack_from("<iBB", table, at)
            text, at = _string(table, at + 28 + table[at + 24] + table[at + 25])
            text = re.sub("[\0-\x08]", lambda match: f"%{ord(match[0]) + 1}", text)
            properties = {"start": start, "numFmt": _NUMERALS.get(kind, "decimal"), "lvlText": text}
            return node("lvl", properties | ({"isLgl": 1} if flags & 4 else {}), ilvl=depth)

        if not (lists := self._structure(_LISTS)) or not (uses := self._structure(_LIST_USES)):
            return
        at = _number(self._main, 0x9A + 8 * _LISTS, 4) + 2 + 28 * _number(lists)
        for start in range(2, 2 + 28 * _number(lists), 28):
            element = node("abstractNum", abstractNumId=_number(lists, start, 4))
            element.extend([level(depth) for depth in range(1 if lists[start + 26] & 1 else 9)])
            yield element
        count = _number(uses, 0, 4)
        at = _number(self._main, 0x9A + 8 * _LIST_USES, 4) + 4 + 16 * count
        for id, start in enumerate(range(4, 4 + 16 * count, 16), 1):
            element, at = node("num", {"abstractNumId": _number(uses, start, 4)}, numId=id), at + 4
            for _ in range(uses[start + 12]):
                (first, flags), at = unpack_from("<iB", table, at), at + 8
                levels = [level(flags & 0xF)] if flags & 0x20 else []
                restart = (
                    {"startOverride": levels[0][0].get("val") if levels else first} if flags & 0x10 else {}
                )
                element.append(override := node("lvlOverride", restart, ilvl=flags & 0xF))
                override.extend(levels)
            yield element


def _properties(modifiers: Modifiers) -> Properties:
    return {path: _number(modifiers[code]) for code, path in _PARAGRAPH.items() if code in modifiers}


def _end(story: Story, sign: str, modifiers: Modifiers, is_deleted: bool) -> None:
    """End a paragraph, and its table cell if the paragraph is the cell's last. A row's end is a separate paragraph."""

    def has(code: int) -> bool:
        return any(modifiers.get(code, b""))

    depth = min(max(_number(modifiers.get(_DEPTH, b"")), has(_IN_TABLE), sign == "\x07"), DEPTH_MAX)
    if depth and (has(_ROW_END) or has(_INNER_ROW)):
        row = modifiers.get(_TABLE) or bytes(3)
        merges = []
        for at in range(3 + 2 * row[0], len(row), 20):
            down = {1: {"vMerge": "continue"}, 3: {"vMerge": "restart"}}.get(row[at] >> 5 & 3, {})
            merges.append(down | ({"hMerge": "continue"} if row[at] & 3 == 2 else {}))
        story.end_row(depth, list(unpack_from(f"<{row[0] + 1}h", row, 1)), [*merges])
        return
    story.end_paragraph(_properties(modifiers), depth, is_deleted)
    if depth and (sign == "\x07" or has(_INNER_CELL)):
        story.end_cell(depth)
