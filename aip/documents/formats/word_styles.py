"""Resolves Word's styles and numbered lists. A file stores neither a run's final formatting nor a clause's number."""

from __future__ import annotations

import re
from collections.abc import Iterator
from xml.etree.ElementTree import Element

from aip.documents.formats.markup import CHECKED, UNCHECKED, Style, joined, numeral
from aip.documents.formats.package import NOTHING, child, integer, is_on

_NUMERALS = {
    "lowerLetter": "a",
    "upperLetter": "A",
    "lowerRoman": "i",
    "upperRoman": "I",
    "decimalZero": "01",
}
_RAISED_HALF_POINTS_MIN = 5  # Smaller shifts are layout adjustments, not superscripts.


def value(element: Element, path: str) -> str:
    return child(element, path).get("val", "")


def _first(looks: list[Element], path: str) -> str:
    return next((node.get("val", "") for look in looks for node in look.iterfind(path)), "")


class Styles:
    def __init__(self, root: Element) -> None:
        self._styles = {style.get("styleId", ""): style for style in root.iterfind("style")}
        self._chains: dict[str, list[Element]] = {}

    def chain(self, id: str) -> list[Element]:
        """Return a style followed by the styles that it is based on."""
        if id not in self._chains:
            chain = self._chains[id] = []
            base = id
            while (style := self._styles.get(base)) is not None and style not in chain:
                chain.append(style)
                base = value(style, "basedOn")
        return self._chains[id]

    def of_paragraph(self, paragraph: Element) -> list[Element]:
        """Return the elements that can supply a paragraph's properties: the paragraph itself, then its style chain."""
        return [paragraph, *self.chain(value(paragraph, "pPr/pStyle"))]

    def heading_level(self, paragraph: Element) -> int:
        for look in self.of_paragraph(paragraph):
            name = value(look, "name") or ("" if look is not paragraph else value(look, "pPr/pStyle"))
            if level := value(look, "pPr/outlineLvl"):
                return (integer(level, 9) + 1) % 10
            if match := re.fullmatch(r"(?i)heading ?([1-9])|title", name):
                return int(match[1] or 1)
        return 0

    def colours(self, cell: Element) -> Iterator[str]:
        """Yield the colour of each run that has text and is not deleted."""
        deleted = {run for node in cell.iter("del") for run in node}
        for paragraph in cell.iter("p"):
            for run in paragraph.iter("r"):
                if run.findtext("t", "").strip() and run not in deleted:
                    styles = [
                        *self.chain(value(run, "rPr/rStyle")),
                        *self.chain(value(paragraph, "pPr/pStyle")),
                    ]
                    yield _first([run, *styles], "rPr/color")

    def of_run(self, run: Element, paragraph_style: str) -> Style:
        direct = child(run, "rPr")
        looks = [*self.chain(value(direct, "rStyle")), *self.chain(paragraph_style)]
        props = {
            node.tag: node
            for look in [*(child(node, "rPr") for node in reversed(looks)), direct]
            for node in look
        }

        def has(name: str) -> bool:
            return name in props and is_on(props[name].get("val", "1"))

        shift = {"superscript": 1, "subscript": -1}.get(props.get("vertAlign", NOTHING).get("val", ""), 0)
        raised = integer(value(direct, "position"))
        if not shift and abs(raised) >= _RAISED_HALF_POINTS_MIN and len(run.findtext("t", "")) <= 3:
            shift = 1 if raised > 0 else -1
        fonts = props.get("rFonts", NOTHING)
        return Style(
            fonts.get("ascii", fonts.get("hAnsi", "")),
            shift,
            has("strike") or has("dstrike"),
            has("vanish"),
        )


class Numbering:
    """Numbers the paragraphs of lists. Lists that share an abstract definition share their counters (ECMA-376, 17.9)."""

    def __init__(self, root: Element, styles: Styles) -> None:
        self._styles = styles
        self._abstracts = {node.get("abstractNumId", ""): node for node in root.iterfind("abstractNum")}
        self._lists = {node.get("numId", ""): node for node in root.iterfind("num")}
        self._counts: dict[Element, dict[int, int]] = {}
        self._restarted: set[tuple[str, int]] = set()

    def _abstract(self, id: str) -> Element:
        return self._abstracts.get(value(self._lists.get(id, NOTHING), "abstractNumId"), NOTHING)

    def next(self, looks: list[Element]) -> tuple[str, int]:
        """Advance the list counter for a paragraph, and return its label (such as "2.1") and its nesting depth.

        `looks` holds the paragraph's XML element, followed by the elements of its styles.
        """
        id = _first(looks, "pPr/numPr/numId")
        if id == "0" or id not in self._lists:
            return "", 0
        abstract = self._abstract(id)
        if link := value(abstract, "numStyleLink"):
            abstract = self._abstract(_first(self._styles.chain(link), "pPr/numPr/numId"))
        overrides = {integer(node.get("ilvl")): node for node in self._lists[id].iterfind("lvlOverride")}
        levels = {integer(node.get("ilvl")): node for node in abstract.iterfind("lvl")}
        by_style = {value(node, "pStyle"): at for at, node in levels.items()}
        levels |= {at: level for at, node in overrides.items() for level in node.iterfind("lvl")}
        styled = next((by_style[name] for look in looks if (name := look.get("styleId")) in by_style), 0)
        depth = integer(_first(looks, "pPr/numPr/ilvl"), styled)
        if (level := levels.get(depth)) is None or not 0 <= depth < 9:
            return "", 0

        def start(at: int) -> int:
            return integer(
                value(overrides.get(at, NOTHING), "startOverride") or value(levels.get(at, NOTHING), "start")
            )

        counts = self._counts.setdefault(abstract, {})
        if value(overrides.get(depth, NOTHING), "startOverride") and (id, depth) not in self._restarted:
            self._restarted.add((id, depth))
            counts.pop(depth, None)
        counts[depth] = counts[depth] + 1 if depth in counts else start(depth)
        for at in range(9):
            if at < depth:
                counts.setdefault(at, start(at))
            elif at > depth and depth < integer(value(levels.get(at, NOTHING), "lvlRestart"), at):
                counts.pop(at, None)

        def number(found: re.Match[str]) -> str:
            at = int(found[1]) - 1
            kind = value(levels.get(at, NOTHING), ".//numFmt")
            if level.find("isLgl") is not None and kind != "decimalZero":
                kind = "decimal"
            return (
                ""
                if kind in ("none", "bullet")
                else numeral(counts.get(at, start(at)), _NUMERALS.get(kind, ""))
            )

        if value(level, "numFmt") == "bullet":
            sign = joined([(value(level, "lvlText"), Style(child(level, "rPr/rFonts").get("ascii", "")))])
            return sign if sign in (CHECKED, UNCHECKED, "☑", "✓", "✗") else "•", depth
        return re.sub(r"%([1-9])", number, value(level, "lvlText")).strip(), depth
