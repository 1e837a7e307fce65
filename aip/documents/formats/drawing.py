"""Extracts text from Word, Excel and PowerPoint drawings: shapes, tables, charts, diagrams and formulas."""

from __future__ import annotations

import re
from collections.abc import Iterator
from xml.etree.ElementTree import Element

from aip.documents.formats.cell_values import cell_text
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import PLAIN, Omissions, Run, Style, joined, linked, numeral, paragraph
from aip.documents.formats.package import Package, child, integer, is_on

_NUMERALS = {"alphaLc": "a", "alphaUc": "A", "romanLc": "i", "romanUc": "I"}


class Drawing:
    """Reads the shapes in one part of an Office package."""

    def __init__(self, package: Package, part: str, omissions: Omissions) -> None:
        self._package, self._part, self._omissions = package, part, omissions

    def blocks(self, element: Element) -> Iterator[str]:
        match element.tag:
            case "txBody" | "rich":
                yield from self.paragraphs(element)
            case "tbl":
                yield from self._table(element)
            case "pic":
                yield self.picture(child(element, ".//cNvPr").get("descr", ""))
            case "oleObj" | "control":
                self._omissions.count("embedded object")
            case "contentPart":
                self._omissions.count("ink drawing")
            case "videoFile" | "audioFile":
                self._omissions.count("recording")
            case "blipFill":
                self._omissions.count("picture")
            case "chart" | "relIds":
                part = self._package.target(self._part, element.get("r:id") or element.get("r:dm"))
                root = self._package.xml(part if part in self._package else "")
                if element.tag == "chart":
                    yield from self._chart(root)
                else:
                    self._omissions.count("diagram", "read as words alone, without the links between them")
                    yield from (text for body in root.iterfind(".//pt/t") for text in self.paragraphs(body))
            case _:
                if element.tag == "sp" and is_on(child(element, "*/cNvPr").get("hidden")):
                    yield "[hidden shape]"
                for node in element:
                    yield from self.blocks(node)

    def picture(self, description: str) -> str:
        self._omissions.count("picture")
        return f"[picture: {' '.join(description.split())}]" if description.strip() else ""

    def paragraphs(self, body: Element) -> Iterator[str]:
        counts: dict[int, int] = {}
        for node in body.iterfind("p"):
            if not (text := joined(self._runs(node)).strip()):
                continue
            level, numbered = min(integer(child(node, "pPr").get("lvl")), 8), node.find("pPr/buAutoNum")
            counts = {at: count for at, count in counts.items() if at < level + (numbered is not None)}
            if numbered is not None:
                counts[level], kind = counts.get(level, 0) + 1, numbered.get("type", "")
                number = numeral(
                    counts[level] + integer(numbered.get("startAt"), 1) - 1, _NUMERALS.get(kind[:7], "")
                )
                label = f"({number})" if "Both" in kind else f"{number})" if "Paren" in kind else f"{number}."
                text = f"{label} {text}"
            elif level or node.find("pPr/buChar") is not None:
                text = f"• {text}"
            yield "  " * level + paragraph(text)

    def _runs(self, element: Element) -> Iterator[Run]:
        for node in element:
            if node.tag in ("r", "fld"):
                props, text = child(node, "rPr"), node.findtext("t", "")
                raised = float(props.get("baseline", "0").rstrip("%") or 0)
                font = child(props, "latin").get("typeface", "")
                # Only the characters from U+F020 on use a run's symbol font.
                if symbols := child(props, "sym").get("typeface"):
                    signs = ((sign, Style(symbols if sign >= "\uf020" else font)) for sign in text)
                    text, font = joined(signs), ""
                style = Style(
                    font, (raised > 0) - (raised < 0), props.get("strike", "noStrike") != "noStrike"
                )
                yield (
                    linked(text, self._package.target(self._part, child(props, "hlinkClick").get("r:id"))),
                    style,
                )
            elif node.tag == "br":
                yield "\n", PLAIN
            elif node.tag == "oMath":
                yield formula(node), PLAIN
            else:
                yield from self._runs(node)

    def _table(self, table: Element) -> list[str]:
        grid = Grid()
        for row, cells in enumerate(table.iterfind("tr")):
            for column, cell in enumerate(cells.iterfind("tc")):
                if not is_on(cell.get("hMerge")) and not is_on(cell.get("vMerge")):
                    size = integer(cell.get("rowSpan"), 1), integer(cell.get("gridSpan"), 1)
                    grid.put(row, column, texts := list(self.paragraphs(child(cell, "txBody"))), *size)
                    fills = cell.iterfind(".//r/rPr/solidFill/srgbClr")
                    self._omissions.colours(texts, (fill.get("val", "") for fill in fills))
        return grid.table()

    def _chart(self, root: Element) -> Iterator[str]:
        """Yield a chart's titles and a table of its stored values, with one row per data point."""
        titles = [
            " ".join([*self.blocks(title), *_points(child(title, "tx"), root).values()])
            for title in root.iter("title")
        ]
        grid, column = Grid(), 0
        last: dict[int, str] | None = None
        for series in root.iter("ser"):
            labels = _points(child(series, "cat"), root) or _points(child(series, "xVal"), root)
            if values := _points(child(series, "val"), root) or _points(child(series, "yVal"), root):
                name = " ".join(_points(child(series, "tx"), root).values()) or series.findtext("tx/v", "")
                columns = [("", labels)] * (labels != last) + [(name, values)]
                for name, points in [*columns, ("size", _points(child(series, "bubbleSize"), root))]:
                    for row, text in {-1: name, **points}.items() if points else ():
                        grid.put(row + 1, column, [text])
                    column, last = column + 1, labels
        self._omissions.count(
            "chart", "read as numbers alone, without the drawing" if grid.rows else "not read"
        )
        if any(titles) or grid.rows:
            yield f"[chart: {'; '.join(filter(None, titles))}]" if any(titles) else "[chart]"
            yield from grid.table()


def _points(source: Element, chart: Element) -> dict[int, str]:
    is_number = source.find(".//numCache") is not None or source.find("numLit") is not None
    code, is_1904 = source.findtext(".//formatCode", ""), is_on(child(chart, "date1904").get("val"))
    points: dict[int, str] = {}
    for point in source.iter("pt"):
        text, at = point.findtext("v", ""), integer(point.get("idx"))
        if is_number and re.fullmatch(r"-?\d+\.?\d*(?:[eE][-+]?\d+)?", text):
            text = cell_text(float(text), point.get("formatCode", code), is_1904)
        points[at] = f"{text} / {points[at]}" if at in points else text  # Labels may have several levels.
    return points


def formula(element: Element) -> str:
    """Render an Office formula as one line of text, such as `(a+b)/2`."""

    def part(name: str, before: str = "") -> str:
        text = formula(child(element, name))
        return before + (text if re.fullmatch(r"\d+|\w", text) else f"({text})") if text else ""

    def sign(name: str, default: str) -> str:
        return child(element, f"{element.tag}Pr/{name}").get("val", default)

    match element.tag:
        case "t":
            return element.text or ""
        case "del" | "moveFrom":
            return ""
        case "f":
            return f"({part('num')}{' over ' if sign('type', '') == 'noBar' else '/'}{part('den')})"
        case "sSup" | "sSub" | "sSubSup":
            return f"{part('e')}{part('sub', '_')}{part('sup', '^')} "
        case "sPre":
            return f"{part('sub', '_')}{part('sup', '^')} {part('e')}"
        case "limLow" | "limUpp":
            return f"{part('e')}{part('lim', '_' if element.tag == 'limLow' else '^')} "
        case "rad":
            return (
                f"root({part('deg')}, {part('e')})" if part("deg") else f"√({formula(child(element, 'e'))})"
            )
        case "nary":
            return f"{sign('chr', '∫')}{part('sub', '_')}{part('sup', '^')} {part('e')}"
        case "d":
            return (
                sign("begChr", "(")
                + sign("sepChr", "|").join(map(formula, element.findall("e")))
                + sign("endChr", ")")
            )
        case "func":
            return f"{formula(child(element, 'fName'))} {part('e')}"
        case "acc" | "bar":
            return part("e") + sign("chr", "\u0302" if element.tag == "acc" else "\u0305")
        case "m" | "mr" | "eqArr":
            return (", " if element.tag == "mr" else "; ").join(filter(None, map(formula, element)))
    return "".join(map(formula, element)).strip()
