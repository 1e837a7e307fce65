"""Parses Word 2007 and later, with all tracked changes accepted. Headers come first; notes, comments and footers come last.

anydoc 0.2.5 reads 10³ as 103, drops a minus sign that is a symbol or a non-breaking hyphen, and shows hidden text. It also
counts a deleted clause, so that clause 4.1 becomes 4.2.
"""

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
    """A Word field: an instruction followed by its displayed result. Both may contain fields and span paragraphs."""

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
        self._floating: list[str] = []  # Text boxes and charts, emitted after their paragraph.

    def document(self, mime: str) -> Document:
        root = self._package.xml(self._main)
        body = self._story(self._main, root)
        headers, footers = self._margins(root, "header"), self._margins(root, "footer")
        notes = [note for kind in _NOTES for note in self._notes_of(kind)]
        return self._omissions.document(mime, [*headers, *body, *notes, *footers])

    def _story(self, part: str, root: Element) -> list[str]:
        self._part, self._fields = part, []
        blocks = [block for block in self._blocks(root) if block]
        if not all(field.is_result for field in self._fields):
            raise ValueError("the text cannot be read completely: a Word field is never closed")
        return blocks

    def _margins(self, root: Element, kind: str) -> list[str]:
        """Return each distinct page header or page footer, depending on `kind`.

        A document can have special ones for the first page and for even pages. These are labelled "hidden" if they are switched
        off.
        """
        settings = self._package.xml(self._package.first(self._main, "settings"))
        sections = list(root.iter("sectPr"))
        switches = {"first": [node for section in sections for node in section.iterfind("titlePg")]}
        switches["even"] = settings.findall("evenAndOddHeaders")
        labels: dict[tuple[str, ...], str] = {}
        for reference in root.iter(f"{kind}Reference"):
            pages, part = reference.get("type", ""), self._package.target(self._main, reference.get("r:id"))
            is_shown = pages not in switches or any(is_on(node.get("val", "1")) for node in switches[pages])
            if part not in self._package:
                self._omissions.count(f"page {kind}", "missing from the file")
            elif blocks := tuple(self._story(part, self._package.xml(part))):
                labels[blocks] = f"page {kind}" if is_shown else labels.get(blocks, f"hidden page {kind}")
        result = []
        for blocks, label in labels.items():
            is_line = len(blocks) == 1 and not blocks[0].startswith("|")
            result += [f"[{label}: {blocks[0]}]"] if is_line else [f"[{label}]", *blocks, f"[end of {label}]"]
        return result

    def _notes_of(self, kind: str) -> Iterator[str]:
        part = self._package.first(self._main, f"{kind}s")
        notes = {note.get("id", ""): note for note in self._package.xml(part)}
        for id in notes if kind == "comment" else ():  # A reply to a comment has no marker in the text.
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
        """Yield the elements with these tags, including those inside content controls and tracked insertions."""
        for node in element:
            if node.tag in tags:
                yield node
            elif node.tag in ("del", "moveFrom"):
                self._omissions.count(*DELETED)
            elif not node.tag.endswith("Pr"):
                if node.tag == "ins":
                    self._omissions.count(*INSERTED)
                yield from self._children(node, *tags)

    def _blocks(self, element: Element) -> Iterator[str]:
        runs: list[Run] = []  # Text collects here across paragraphs if the break between them was deleted.
        for node in self._children(element, "p", "tbl", "altChunk", "sdt"):
            if node.tag == "p":
                runs += self._runs(node, value(node, "pPr/pStyle"))
                if node.find("pPr/rPr/del") is None and node.find("pPr/rPr/moveFrom") is None:
                    yield self._paragraph(node, joined(runs))
                    runs = []
                floating, self._floating = self._floating, []
                yield from floating
                continue
            yield paragraph(joined(runs))
            runs = []
            if node.tag == "tbl":
                yield from self._table(node)
            elif node.tag == "sdt":
                blocks = list(self._blocks(child(node, "sdtContent")))
                yield from [_unfilled(" ".join(blocks))] if _is_unfilled(node) else blocks
            elif (part := self._package.target(self._part, node.get("r:id"))) in self._package:
                yield embedded(self._package.open(part).read(), part.rpartition("/")[2], self._omissions)
            else:
                self._omissions.count("embedded document", "missing from the file")
        yield paragraph(joined(runs))

    def _paragraph(self, element: Element, text: str) -> str:
        looks = self._styles.of_paragraph(element)
        label, depth = self._numbering.next(looks)
        if not text.strip():
            return label if label != "•" else ""
        level = self._styles.heading_level(element) if self._part == self._main else 0
        return "  " * (0 if level else depth) + paragraph(f"{label} {text.strip()}", level)

    def _table(self, table: Element) -> list[str]:
        grid, row = Grid(), 0
        # Each cell's row, column, blocks and [height, width]; merges increase the size.
        cells: list[tuple[int, int, list[str], list[int]]] = []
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
        for node in self._children(element, "r", "oMath", "hyperlink", "sdt", "subDoc"):
            if node.tag == "r":
                yield from self._run(node, style)
            elif node.tag == "oMath":
                yield formula(node), PLAIN
            elif node.tag == "subDoc":
                self._omissions.count("linked document")
            elif node.tag == "hyperlink":
                yield (
                    linked(
                        joined(self._runs(node, style)), self._package.target(self._part, node.get("r:id"))
                    ),
                    PLAIN,
                )
            elif (box := node.find("sdtPr/checkbox")) is not None:
                yield CHECKED if is_on(value(box, "checked")) else UNCHECKED, PLAIN
            elif _is_unfilled(node):
                yield _unfilled(joined(self._runs(node, style))), PLAIN
            else:
                yield from self._runs(node, style)

    def _run(self, run: Element, paragraph_style: str) -> Iterator[Run]:
        style = self._styles.of_run(run, paragraph_style)
        runs = list(self._contents(run, style))
        if not style.is_hidden:
            yield from runs
        elif any(text.strip() for text, _ in runs):
            self._omissions.say("Text that is formatted as hidden is not read.")

    def _contents(self, run: Element, style: Style) -> Iterator[Run]:
        for node in run:
            if node.tag == "fldChar":
                yield from self._field(node, style)
            elif self._fields and not all(field.is_result for field in self._fields):
                self._fields[-1].instruction += node.text or ""
            elif node.tag == "t":
                if self._fields and node.text:
                    self._fields[-1].has_result = True
                yield node.text or "", style
            elif node.tag in _SIGNS:
                yield _SIGNS[node.tag], style._replace(font="")
            elif node.tag in ("sym", "symEx"):
                yield _symbol(int(node.get("char") or "FFFD", 16), node.get("font", ""), style)
            elif (kind := node.tag.removesuffix("Reference")) in _NOTES:
                yield self._mark(kind, node.get("id", "")), PLAIN
            elif node.tag == "ruby":
                yield from self._runs(child(node, "rubyBase"), "")
            elif node.tag == "AlternateContent":
                yield from self._contents(node, style)
            elif node.tag in ("drawing", "pict", "object", "contentPart"):
                self._floating += list(self._shapes(node))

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
            if not all(outer.is_result for outer in self._fields):
                return
            if name == "HYPERLINK" and (match := re.match(r'\s*"(https?:[^"]+)"', rest)):
                yield f" <{match[1]}>", PLAIN
            elif field.has_result or (field.is_result and name != "SYMBOL"):
                return
            elif name == "SYMBOL" and (
                match := re.match(r'\s*(0x[0-9a-fA-F]{1,4}|\d{1,5})(?:.*\\f\s*"([^"]*)")?', rest)
            ):
                yield _symbol(int(match[1], 16 if "x" in match[1] else 10), match[2] or style.font, style)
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
            # The `.doc` parser emits this tag for a floating shape. That parser reads the shape's text separately.
            case "floating":
                self._omissions.count("floating object", "not read, apart from the text in boxes")
            case "imagedata":
                self._omissions.count("picture")
            case "textpath" if element.get("string"):  # For example, a watermark.
                yield paragraph(element.get("string", ""))
            case "pic" | "chart" | "relIds" | "txBody" | "contentPart" | "blipFill" | "control":
                yield from drawing.blocks(element)
            case _:
                for node in element:
                    yield from self._shapes(node)


def _continues(cell: Element, merge: str) -> bool:
    return any(node.get("val") != "restart" for node in cell.iterfind(f"tcPr/{merge}"))


def _is_unfilled(control: Element) -> bool:
    return any(is_on(node.get("val", "1")) for node in control.iterfind("sdtPr/showingPlcHdr"))


def _unfilled(prompt: str) -> str:
    return f"[not filled in: {prompt.strip()}]"


def _symbol(code: int, font: str, style: Style) -> Run:
    return UNKNOWN if 0xD800 <= code < 0xE000 else chr(code), style._replace(font=font)
