"""Word since 2007, as it prints with all tracked changes accepted. Headers come first; notes, comments and footers last."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from xml.etree.ElementTree import Element

from aip.documents.document import Document
from aip.documents.formats.drawing import Drawing, formula
from aip.documents.formats.embedded import embedded
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import (
    CHECKED,
    DELETED,
    INSERTED,
    PLAIN,
    UNCHECKED,
    UNKNOWN,
    Omissions,
    Run,
    Style,
    joined,
    linked,
    paragraph,
)
from aip.documents.formats.package import Package, child, integer, is_on
from aip.documents.formats.word_styles import Numbering, Styles, value

_SIGNS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_NOTES = {"footnote": "", "endnote": "e", "comment": "c"}


def parse(data: bytes, mime: str) -> Document:
    package = Package(data)
    return document(package, package.first("", "officeDocument") or "word/document.xml", mime)


def document(package: Package, main: str, mime: str) -> Document:
    return _Word(package, main).document(mime)


@dataclass(slots=True)
class _Field:
    """A field has an instruction, and then the result that is shown. Both may have fields, and span paragraphs."""

    instruction: str = ""
    is_result: bool = False
    has_result: bool = False


class _Word:
    def __init__(self, package: Package, main: str) -> None:
        self._package, self._main, self._part, self._omissions = package, main, main, Omissions()
        self._styles = Styles(package.xml(package.first(main, "styles", "word/styles.xml")))
        self._numbering = Numbering(
            package.xml(package.first(main, "numbering", "word/numbering.xml")), self._styles
        )
        self._fields: list[_Field] = []
        self._notes: dict[str, dict[str, str]] = {kind: {} for kind in _NOTES}
        self._floating: list[str] = []  # The blocks of text boxes and charts, which follow their paragraph.

    def document(self, mime: str) -> Document:
        root = self._package.xml(self._main)
        body = self._story(self._main, root)
        headers, footers = self._margins(root, "header"), self._margins(root, "footer")
        notes = [note for kind in _NOTES for note in self._notes_of(kind)]
        return self._omissions.document(mime, [*headers, *body, *notes, *footers])

    def _story(self, part: str, root: Element) -> list[str]:
        self._part, self._fields = part, []
        blocks = [one for one in self._blocks(root) if one]
        if not all(one.is_result for one in self._fields):
            raise ValueError("a field without an end has taken the rest of the text")
        return blocks

    def _margins(self, root: Element, kind: str) -> list[str]:
        """Each header or footer once. Word keeps those for first and even pages also while it does not show them."""
        settings = self._package.xml(self._package.first(self._main, "settings"))
        sections = list(root.iter("sectPr"))
        switches = {"first": [one for section in sections for one in section.iterfind("titlePg")]}
        switches["even"] = settings.findall("evenAndOddHeaders")
        found: dict[tuple[str, ...], str] = {}
        for reference in root.iter(f"{kind}Reference"):
            pages, part = reference.get("type", ""), self._package.target(self._main, reference.get("r:id"))
            is_shown = pages not in switches or any(is_on(one.get("val", "1")) for one in switches[pages])
            if part not in self._package:
                self._omissions.count(f"page {kind}", "missing from the file")
            elif blocks := tuple(self._story(part, self._package.xml(part))):
                found[blocks] = f"page {kind}" if is_shown else found.get(blocks, f"hidden page {kind}")
        result = []
        for blocks, label in found.items():
            is_line = len(blocks) == 1 and not blocks[0].startswith("|")
            result += [f"[{label}: {blocks[0]}]"] if is_line else [f"[{label}]", *blocks, f"[end of {label}]"]
        return result

    def _notes_of(self, kind: str) -> Iterator[str]:
        part = self._package.first(self._main, f"{kind}s")
        notes = {one.get("id", ""): one for one in self._package.xml(part)}
        for id in notes if kind == "comment" else ():  # A reply has no mark in the text.
            self._mark(kind, id)
        for id, mark in list(self._notes[kind].items()):
            if id not in notes:
                self._omissions.count(kind, "missing from the file")
            elif blocks := self._story(part, notes[id]):
                author = notes[id].get("author") if kind == "comment" else ""
                by = f"Comment by {author}: " if author else ""
                yield from (
                    [f"{mark}: {by}", *blocks]
                    if blocks[0].startswith("|")
                    else [f"{mark}: {by}{blocks[0]}", *blocks[1:]]
                )

    def _mark(self, kind: str, id: str) -> str:
        return self._notes[kind].setdefault(id, f"[^{_NOTES[kind]}{len(self._notes[kind]) + 1}]")

    def _children(self, element: Element, *tags: str) -> Iterator[Element]:
        """The elements of these kinds, also within content controls and insertions."""
        for one in element:
            if one.tag in tags:
                yield one
            elif one.tag in ("del", "moveFrom"):
                self._omissions.count(*DELETED)
            elif not one.tag.endswith("Pr"):
                if one.tag == "ins":
                    self._omissions.count(*INSERTED)
                yield from self._children(one, *tags)

    def _blocks(self, element: Element) -> Iterator[str]:
        kept: list[Run] = []  # Of paragraphs whose end is deleted.
        for one in self._children(element, "p", "tbl", "altChunk", "sdt"):
            if one.tag == "p":
                kept += self._runs(one, value(one, "pPr/pStyle"))
                if one.find("pPr/rPr/del") is None and one.find("pPr/rPr/moveFrom") is None:
                    yield self._paragraph(one, joined(kept))
                    kept = []
                floating, self._floating = self._floating, []
                yield from floating
                continue
            yield paragraph(joined(kept))
            kept = []
            if one.tag == "tbl":
                yield from self._table(one)
            elif one.tag == "sdt":
                blocks = list(self._blocks(child(one, "sdtContent")))
                yield from [_unfilled(" ".join(blocks))] if _is_unfilled(one) else blocks
            elif (part := self._package.target(self._part, one.get("r:id"))) in self._package:
                yield embedded(self._package.open(part).read(), part.rpartition("/")[2], self._omissions)
            else:
                self._omissions.count("embedded document", "missing from the file")
        yield paragraph(joined(kept))

    def _paragraph(self, element: Element, text: str) -> str:
        looks = self._styles.of_paragraph(element)
        label, depth = self._numbering.next(looks)
        if not text.strip():
            return label if label != "•" else ""
        level = self._styles.heading_level(element) if self._part == self._main else 0
        return "  " * (0 if level else depth) + paragraph(f"{label} {text.strip()}", level)

    def _table(self, table: Element) -> list[str]:
        grid, row = Grid(), 0
        cells: list[
            tuple[int, int, list[str], list[int]]
        ] = []  # With the height and width, which merges raise.
        above: dict[int, tuple[list[str], list[int]]] = {}
        for line in self._children(table, "tr"):
            if line.find("trPr/del") is not None:
                self._omissions.count(*DELETED)
                continue
            column, current = integer(value(line, "trPr/gridBefore")), {}
            for cell in self._children(line, "tc"):
                width, blocks = (
                    max(integer(value(cell, "tcPr/gridSpan")), 1),
                    list(filter(None, self._blocks(cell))),
                )
                self._omissions.colours(blocks, self._styles.colours(cell))
                if _continues(cell, "vMerge") and column in above and not blocks:
                    current[column] = above[column]
                    above[column][1][0] += 1
                elif _continues(cell, "hMerge") and cells and cells[-1][0] == row and not blocks:
                    cells[-1][3][1] += width
                else:
                    current[column] = blocks, [1, width]
                    cells.append((row, column, *current[column]))
                column += width
            row, above = row + 1, current
        for row, column, blocks, size in cells:
            grid.put(row, column, blocks, *size)
        return grid.table()

    def _runs(self, element: Element, style: str) -> Iterator[Run]:
        for one in self._children(element, "r", "oMath", "hyperlink", "sdt", "subDoc"):
            if one.tag == "r":
                yield from self._run(one, style)
            elif one.tag == "oMath":
                yield formula(one), PLAIN
            elif one.tag == "subDoc":
                self._omissions.count("linked document")
            elif one.tag == "hyperlink":
                yield (
                    linked(joined(self._runs(one, style)), self._package.target(self._part, one.get("r:id"))),
                    PLAIN,
                )
            elif (box := one.find("sdtPr/checkbox")) is not None:
                yield CHECKED if is_on(value(box, "checked")) else UNCHECKED, PLAIN
            elif _is_unfilled(one):
                yield _unfilled(joined(self._runs(one, style))), PLAIN
            else:
                yield from self._runs(one, style)

    def _run(self, run: Element, paragraph_style: str) -> Iterator[Run]:
        style = self._styles.of_run(run, paragraph_style)
        found = list(self._contents(run, style))
        if not style.is_hidden:
            yield from found
        elif any(text.strip() for text, _ in found):
            self._omissions.say("Text that is formatted as hidden is not read.")

    def _contents(self, run: Element, style: Style) -> Iterator[Run]:
        for one in run:
            if one.tag == "fldChar":
                yield from self._field(one, style)
            elif self._fields and not all(field.is_result for field in self._fields):
                self._fields[-1].instruction += one.text or ""
            elif one.tag == "t":
                if self._fields and one.text:
                    self._fields[-1].has_result = True
                yield one.text or "", style
            elif one.tag in _SIGNS:
                yield _SIGNS[one.tag], style._replace(font="")
            elif one.tag in ("sym", "symEx"):
                yield _symbol(int(one.get("char") or "FFFD", 16), one.get("font", ""), style)
            elif (kind := one.tag.removesuffix("Reference")) in _NOTES:
                yield self._mark(kind, one.get("id", "")), PLAIN
            elif one.tag == "ruby":
                yield from self._runs(child(one, "rubyBase"), "")
            elif one.tag == "AlternateContent":
                yield from self._contents(one, style)
            elif one.tag in ("drawing", "pict", "object", "contentPart"):
                self._floating += list(self._shapes(one))

    def _field(self, mark: Element, style: Style) -> Iterator[Run]:
        kind = mark.get("fldCharType")
        if kind == "begin":
            self._fields.append(_Field())
            if (box := mark.find("ffData/checkBox")) is not None:
                states = [*box.iterfind("checked"), *box.iterfind("default")]
                yield CHECKED if states and is_on(states[0].get("val", "1")) else UNCHECKED, PLAIN
            elif entries := mark.findall("ffData/ddList/listEntry"):
                chosen = integer(value(mark, "ffData/ddList/result") or value(mark, "ffData/ddList/default"))
                yield entries[chosen].get("val", "") if chosen < len(entries) else "", PLAIN
        elif kind == "separate" and self._fields:
            self._fields[-1].is_result = True
        elif kind == "end" and self._fields:
            field = self._fields.pop()
            name, _, rest = field.instruction.strip().partition(" ")
            if not all(one.is_result for one in self._fields):
                return
            if name == "HYPERLINK" and (found := re.match(r'\s*"(https?:[^"]+)"', rest)):
                yield f" <{found[1]}>", PLAIN
            elif field.has_result or (field.is_result and name != "SYMBOL"):
                return
            elif name == "SYMBOL" and (
                found := re.match(r'\s*(0x[0-9a-fA-F]{1,4}|\d{1,5})(?:.*\\f\s*"([^"]*)")?', rest)
            ):
                yield _symbol(int(found[1], 16 if "x" in found[1] else 10), found[2] or style.font, style)
            elif name == "MACROBUTTON":
                yield rest.strip().partition(" ")[2], style
            elif (
                name
                in (
                    "EQ",
                    "MERGEFIELD",
                    "REF",
                    "DOCPROPERTY",
                    "DOCVARIABLE",
                    "AUTONUM",
                    "AUTONUMLGL",
                    "LISTNUM",
                )
                or name[:1] == "="
            ):
                self._omissions.count("field", "without a stored result")
                yield f"[field: {field.instruction.strip()}]", PLAIN

    def _shapes(self, element: Element) -> Iterator[str]:
        drawing = Drawing(self._package, self._part, self._omissions)
        match element.tag:
            case "txbxContent":
                outer, self._fields, self._floating = (self._fields, self._floating), [], []
                blocks = list(self._blocks(element))
                self._fields, self._floating = outer
                yield from blocks
            case "inline" | "anchor" if element.find("graphic/graphicData/pic") is not None:
                yield drawing.picture(child(element, "docPr").get("descr", ""))
            case "object":
                self._omissions.count("embedded object")
            case "floating":  # Of a `.doc`, which keeps the text of its boxes apart.
                self._omissions.count("floating object", "not read, apart from the text in boxes")
            case "imagedata":
                self._omissions.count("picture")
            case "textpath" if element.get("string"):  # Such as a watermark.
                yield paragraph(element.get("string", ""))
            case "pic" | "chart" | "relIds" | "txBody" | "contentPart" | "blipFill" | "control":
                yield from drawing.blocks(element)
            case _:
                for one in element:
                    yield from self._shapes(one)


def _continues(cell: Element, merge: str) -> bool:
    return any(one.get("val") != "restart" for one in cell.iterfind(f"tcPr/{merge}"))


def _is_unfilled(control: Element) -> bool:
    return any(is_on(one.get("val", "1")) for one in control.iterfind("sdtPr/showingPlcHdr"))


def _unfilled(prompt: str) -> str:
    return f"[not filled in: {prompt.strip()}]"


def _symbol(code: int, font: str, style: Style) -> Run:
    return UNKNOWN if 0xD800 <= code < 0xE000 else chr(code), style._replace(font=font)
