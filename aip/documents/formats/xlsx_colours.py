"""Resolves font colours in workbooks of Excel 2007 and later, including the rules that set them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from colorsys import hls_to_rgb, rgb_to_hls
from xml.etree.ElementTree import Element

from aip.documents.formats.cell_values import format_colour
from aip.documents.formats.markup import is_red
from aip.documents.formats.package import NOTHING, Package, child, integer
from aip.documents.formats.red_cells import (
    OPERATORS,
    TABLE_STYLE,
    Area,
    Rule,
    Test,
    areas_of,
    cell_name,
    comparison,
    condition,
)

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
