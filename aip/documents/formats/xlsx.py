"""Parses Excel 2007 and later. Sheets are streamed row by row, so that a large sheet fits in the parser's memory."""

from __future__ import annotations

import re
from contextlib import suppress
from xml.etree.ElementTree import Element

from aip.documents.document import Document
from aip.documents.formats import xlsb
from aip.documents.formats.cell_values import BUILT_IN, cell_text, distortion, format_colour
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import PLAIN, Omissions, Style, is_red, is_symbolic, joined
from aip.documents.formats.package import Package, child, integer, is_on
from aip.documents.formats.red_cells import apply_rules, column_of
from aip.documents.formats.sheets import COLUMNS_MAX, REVISION_LOG, drawings, margin, workbook
from aip.documents.formats.xlsx_colours import Colours

_ESCAPE = re.compile(r"_x((?![dD][89a-fA-F])[0-9a-fA-F]{4})_")


def parse(data: bytes, mime: str) -> Document:
    package = Package(data)
    main = package.first("", "officeDocument", "xl/workbook.xml") or "xl/workbook.bin"
    if main.endswith(".bin"):
        return xlsb.parse(package, main, mime)
    return _Workbook(package, main).document(mime)


def _place(reference: str) -> tuple[int, int]:
    letters = (reference := reference.replace("$", "")).rstrip("0123456789")
    return integer(reference[len(letters) :]) - 1, column_of(letters)


def _style(font: Element) -> Style:
    name = child(font, "rFont").get("val", "") or child(font, "name").get("val", "")
    shift = {"superscript": 1, "subscript": -1}.get(child(font, "vertAlign").get("val", ""), 0)
    is_struck = any(is_on(node.get("val", "1")) for node in font.iterfind("strike"))
    return Style(name if is_symbolic(name) else "", shift, is_struck)


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), text) if "_x" in text else text


def _string(item: Element) -> str:
    runs = (
        (node.text or "", PLAIN) if node.tag == "t" else (node.findtext("t", ""), _style(child(node, "rPr")))
        for node in item
        if node.tag in ("t", "r")  # Skip Japanese phonetic guides.
    )
    if len(item) == 1 and item[0].tag == "t":
        return _unescaped(item[0].text or "")
    return joined((_unescaped(text), style) for text, style in runs)


class _Workbook:
    def __init__(self, package: Package, main: str) -> None:
        self._package, self._main, self._omissions = package, main, Omissions()
        self._root = package.xml(main)
        self._is_1904 = is_on(child(self._root, "workbookPr").get("date1904"))
        # Programs that cannot calculate store 0 for each formula, and ask Excel to calculate on opening.
        self._is_uncalculated = is_on(child(self._root, "calcPr").get("fullCalcOnLoad"))
        styles = package.xml(package.first(main, "styles", "xl/styles.xml"))
        codes = BUILT_IN | {
            integer(node.get("numFmtId")): node.get("formatCode", "") for node in styles.iterfind("numFmts/*")
        }
        fonts = dict(enumerate(_style(font)._replace(shift=0) for font in child(styles, "fonts")))
        self._looks = {
            str(at): (
                codes.get(integer(xf.get("numFmtId")), ""),
                fonts.get(integer(xf.get("fontId")), PLAIN),
            )
            for at, xf in enumerate(child(styles, "cellXfs").iter("xf"))
        }
        self._colours = Colours(package, main, styles)
        reds = {at for at, font in enumerate(child(styles, "fonts")) if is_red(self._colours.of_font(font))}
        self._red_looks = {
            str(at)
            for at, xf in enumerate(child(styles, "cellXfs").iter("xf"))
            if integer(xf.get("fontId")) in reds
        }
        self._strings = []
        part = package.first(main, "sharedStrings", "xl/sharedStrings.xml")
        for node in package.elements(part) if part else ():
            if node.tag == "si":
                self._strings.append(_string(node))
                node.clear()

    def document(self, mime: str) -> Document:
        sheets = []
        for sheet in self._root.iterfind("sheets/sheet"):
            name = _unescaped(sheet.get("name", ""))
            self._omissions.place = f"sheet {name}"
            if (part := self._package.target(self._main, sheet.get("r:id"))) in self._package:
                sheets.append(self._sheet(part, name, sheet.get("state", "visible") != "visible"))
            else:
                self._omissions.count("sheet", "missing from the file")
        if self._package.related(self._main, "revisionHeaders"):
            self._omissions.say(REVISION_LOG)
        return workbook(mime, sheets, self._omissions)

    def _sheet(self, part: str, name: str, is_hidden: bool) -> list[str]:
        grid, margins, formattings, row = Grid(), [], [], -1
        for element in self._package.elements(part):
            match element.tag:
                case "c" | "v":
                    pass
                case "row":
                    row = integer(element.get("r"), row + 2) - 1
                    self._row(element, row, grid)
                    element.clear()
                case "col" if is_on(element.get("hidden")):
                    last = min(integer(element.get("max")), COLUMNS_MAX)
                    grid.hidden_columns.update(range(max(integer(element.get("min")) - 1, 0), last))
                case "mergeCell" if ":" in element.get("ref", ""):
                    start, _, end = element.get("ref", "").partition(":")
                    grid.merges.append((*_place(start), *_place(end)))
                case "headerFooter":
                    margins = [margin(node.tag[-6:].lower(), node.text or "") for node in element]
                case "conditionalFormatting":
                    formattings.append(element)
        apply_rules(list(self._colours.rules(part, formattings)), grid, name, self._omissions)
        self._comments(part, grid)
        return [
            *grid.sheet(name, is_hidden, self._omissions),
            *drawings(self._package, part, self._omissions),
            *dict.fromkeys(margins),
        ]

    def _row(self, element: Element, row: int, grid: Grid) -> None:
        if is_on(element.get("hidden")):
            grid.hidden_rows.add(row)
        column = -1
        for cell in element:
            column = (
                column_of(at.rstrip("0123456789").replace("$", "")) if (at := cell.get("r")) else column + 1
            )
            if len(cell) and cell.tag == "c":
                code, style = self._looks.get(cell.get("s", "0"), ("", PLAIN))
                if text := self._value(cell, code).strip():
                    grid.rows[row][column] = text if style == PLAIN else joined([(text, style)])
                    if self._is_red(cell, code):
                        grid.reds.add((row, column))
                    if code and cell.get("t", "n") == "n":
                        grid.distortions.add(distortion(code))

    def _is_red(self, cell: Element, code: str) -> bool:
        if "[" in code and cell.get("t", "n") == "n":
            with suppress(ValueError):
                if colour := format_colour(float(cell.findtext("v", "")), code):
                    return is_red(colour)
        return cell.get("s", "0") in self._red_looks

    def _value(self, cell: Element, code: str) -> str:
        kind, stored, formula = cell.get("t", "n"), cell.findtext("v"), cell.find("f")
        if (inline := cell.find("is")) is not None:
            return _string(inline)
        is_missing = (
            stored is None or (not stored and kind != "str") or (stored == "0" and self._is_uncalculated)
        )
        if formula is not None and is_missing:
            self._omissions.count("formula", "without a value until Excel opens and saves the file")
            return f"[not calculated: ={formula.text}]" if formula.text else "[not calculated]"
        if not stored or not stored.strip():
            return ""
        if kind == "s":
            return self._strings[int(stored)]
        if kind == "b":
            return "TRUE" if is_on(stored) else "FALSE"
        if kind == "e" and cell.get("vm"):
            self._omissions.count("cell", "a picture or linked data, and not read")
            return "[not read]"
        # Keep a long integer as text, since it would lose digits as a float.
        if kind == "n" and not (len(stored) > 15 and stored.lstrip("-").isdigit()):
            try:
                return cell_text(float(stored), code, self._is_1904)
            except ValueError:
                return stored
        return _unescaped(stored)

    def _comments(self, sheet: str, grid: Grid) -> None:
        package, by_cell = self._package, dict[str, list[str]]()
        for part in package.related(sheet, "threadedComment"):
            for comment in package.xml(part):
                by_cell.setdefault(comment.get("ref", ""), []).append(comment.findtext("text", ""))
        # Legacy comments repeat the threaded comments for older versions of Excel.
        for part in package.related(sheet, "comments"):
            for comment in package.xml(part).iter("comment"):
                by_cell.setdefault(comment.get("ref", ""), [_string(child(comment, "text"))])
        for reference, texts in by_cell.items():
            grid.comment(*_place(reference.partition(":")[0]), " / ".join(texts))
