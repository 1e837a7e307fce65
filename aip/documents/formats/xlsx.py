"""Parses Excel 2007 and later. Sheets are streamed row by row, so that a large sheet fits in the parser's memory."""

from __future__ import annotations

import re
from collections.abc import Iterator
from colorsys import hls_to_rgb, rgb_to_hls
from contextlib import suppress
from xml.etree.ElementTree import Element

from aip.documents.document import AS_STORED, Document
from aip.documents.formats import xlsb
from aip.documents.formats.cell_values import (
    BUILT_IN,
    adds_up,
    cell_text,
    display_of,
    distortion,
    format_colour,
)
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import PLAIN, Omissions, Style, is_red, is_symbolic, joined
from aip.documents.formats.package import NOTHING, Package, child, integer, is_on
from aip.documents.formats.red_cells import (
    OPERATORS,
    TABLE_STYLE,
    Area,
    Rule,
    Test,
    apply_rules,
    areas_of,
    cell_name,
    column_of,
    comparison,
    condition,
)
from aip.documents.formats.sheets import COLUMNS_MAX, REVISION_LOG, drawings, margin, workbook

# A plain text, or its runs. A run's own font replaces that of its cell, and None stands for the cell's font.
Text = str | list[tuple[str, Style | None]]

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


def _string(item: Element) -> Text:
    if len(item) == 1 and item[0].tag == "t":
        return _unescaped(item[0].text or "")
    return [
        (
            _unescaped((node.text or "") if node.tag == "t" else node.findtext("t", "")),
            None if (font := node.find("rPr")) is None else _style(font),
        )
        for node in item
        if node.tag in ("t", "r")  # Skip Japanese phonetic guides.
    ]


def _styled(text: Text, font: Style = PLAIN) -> str:
    """Render the text of a cell that has this font."""
    if isinstance(text, str):
        return text if font == PLAIN else joined([(text, font)])
    return joined((part, style or font) for part, style in text)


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
        self._strings: list[Text] = []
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
        if is_on(element.get("hidden")) or re.fullmatch(r"0(?:\.\d*)?", element.get("ht", "")):
            grid.hidden_rows.add(row)
        column = -1
        for cell in element:
            column = (
                column_of(at.rstrip("0123456789").replace("$", "")) if (at := cell.get("r")) else column + 1
            )
            if len(cell) and cell.tag == "c":
                code, style = self._looks.get(cell.get("s", "0"), ("", PLAIN))
                if text := _styled(self._value(cell, code), style).strip():
                    grid.rows[row][column] = text
                    if self._is_red(cell, code):
                        grid.reds.add((row, column))
                    if cell.get("t", "n") == "n" and grid.gives_cells:
                        formula, grid.numbers[row, column] = cell.findtext("f"), AS_STORED
                        is_sum = bool(formula and adds_up(formula, cell_name(0, column)[:-1]))
                        with suppress(ValueError):
                            grid.numbers[row, column] = display_of(
                                float(cell.findtext("v", "")), code, is_sum
                            )
                    if code and cell.get("t", "n") == "n":
                        grid.distortions.add(distortion(code))

    def _is_red(self, cell: Element, code: str) -> bool:
        if "[" in code and cell.get("t", "n") == "n":
            with suppress(ValueError):
                if colour := format_colour(float(cell.findtext("v", "")), code):
                    return is_red(colour)
        return cell.get("s", "0") in self._red_looks

    def _value(self, cell: Element, code: str) -> Text:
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
                by_cell.setdefault(comment.get("ref", ""), [_styled(_string(child(comment, "text")))])
        for reference, texts in by_cell.items():
            grid.comment(*_place(reference.partition(":")[0]), " / ".join(texts))


# Resolves font colours in workbooks of Excel 2007 and later, including the rules that set them.


_PALETTE_REDS = (2, 10)  # The default palette's indexes for red (ECMA-376, 18.8.27).
_THEME = ("lt1", "dk1", "lt2", "dk2", *(f"accent{number}" for number in range(1, 7)), "hlink", "folHlink")
_NOT_OF_NUMBERS = ("containsBlanks", "containsErrors", "timePeriod")
_OF_TEXT = ("containsText", "beginsWith", "endsWith")


def _tinted(colour: str, tint: float) -> str:
    """Lighten or darken a hexadecimal colour by `tint`, as in ECMA-376, 18.8.19."""
    if not tint or not re.fullmatch("[0-9a-fA-F]{6}", colour):
        return colour
    hue, light, saturation = rgb_to_hls(*(byte / 255 for byte in bytes.fromhex(colour)))
    light = light * (1 - min(abs(tint), 1)) + min(max(tint, 0), 1)
    return bytes(round(255 * channel) for channel in hls_to_rgb(hue, light, saturation)).hex()


def _test(rule: Element, areas: list[Area]) -> Test | None:
    kind, formulas = rule.get("type"), [node.text or "" for node in rule if node.tag in ("formula", "f")]
    if kind in _NOT_OF_NUMBERS or (kind in _OF_TEXT and re.search(r"[^\d.,]", rule.get("text", ""))):
        return lambda _: False
    if kind == "cellIs":
        return comparison(OPERATORS.get(rule.get("operator", ""), ""), formulas)
    # The formula refers to the range's first cell, as in `B2<0`.
    if kind == "expression" and formulas and areas:
        is_one_column = len({column for area in areas for column in area[1::2]}) == 1
        formula, cell = formulas[0].removeprefix("$" * is_one_column), cell_name(*areas[0][:2])
        return condition(formula.removeprefix(cell)) if formula.startswith(cell) else None
    return None


class Colours:
    def __init__(self, package: Package, main: str, styles: Element) -> None:
        self._package, self._styles = package, styles
        self._palette = [node.get("rgb", "") for node in styles.iterfind("colors/indexedColors/*")]
        scheme = child(package.xml(package.first(main, "theme")), ".//clrScheme")
        colours = (child(scheme, f"{name}/*") for name in _THEME)
        self._theme = dict(enumerate(node.get("lastClr", "") or node.get("val", "") for node in colours))
        self._formats = dict(enumerate(map(self._of_format, styles.iterfind("dxfs/*"))))

    def of_font(self, font: Element) -> str:
        """Return a font's colour, or "" if the font sets none."""
        if (colour := child(font, "color")) is NOTHING:
            return ""
        if (index := integer(colour.get("indexed"), -1)) >= 0:
            rgb = self._palette[index] if index < len(self._palette) else "FF0000" * (index in _PALETTE_REDS)
        else:
            rgb = self._theme.get(integer(colour.get("theme"), -1), "") or colour.get("rgb", "")
        return _tinted(rgb[-6:], float(colour.get("tint") or 0)) or "automatic"

    def _of_format(self, dxf: Element) -> str:
        return format_colour(1, child(dxf, "numFmt").get("formatCode", "")) or self.of_font(
            child(dxf, "font")
        )

    def rules(self, sheet: str, formattings: list[Element]) -> Iterator[Rule]:
        """Yield a sheet's rules that set a colour, in priority order."""
        listed = [(rule, node) for node in formattings for rule in node.iterfind("cfRule")]
        for rule, formatting in sorted(listed, key=lambda pair: integer(pair[0].get("priority"))):
            if colour := self._formats.get(integer(rule.get("dxfId"), -1)) or self._of_format(
                child(rule, "dxf")
            ):
                areas = areas_of(formatting.get("sqref", "") or formatting.findtext("sqref", ""))
                yield Rule(areas, colour, _test(rule, areas))
        for part in (*self._package.related(sheet, "table"), *self._package.related(sheet, "pivotTable")):
            table = self._package.xml(part)
            name = child(table, "tableStyleInfo").get("name", "") or child(table, "pivotTableStyleInfo").get(
                "name", ""
            )
            if any(map(is_red, self._of_table_style(name))):
                yield Rule(
                    areas_of(table.get("ref", "") or child(table, "location").get("ref", "")),
                    "red",
                    None,
                    TABLE_STYLE,
                )

    def _of_table_style(self, name: str) -> Iterator[str]:
        # These are the only built-in table styles that colour the rows' text with a theme accent.
        if match := re.fullmatch("TableStyleLight([2-7])", name):
            yield _tinted(self._theme[int(match[1]) + 2], -0.25)
        for style in self._styles.iterfind("tableStyles/*"):
            for node in style if style.get("name") == name else ():
                if "header" not in node.get("type", "").lower():
                    yield self._formats.get(integer(node.get("dxfId"), -1), "")
