"""Word's styles and numbered lists. A file stores neither the look of a run nor the number of a clause: both are derived."""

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
_RAISED_HALF_POINTS_MIN = 5  # Smaller shifts only adjust a line.


def value(element: Element, path: str) -> str:
    return child(element, path).get("val", "")


def _first(looks: list[Element], path: str) -> str:
    return next((one.get("val", "") for look in looks for one in look.iterfind(path)), "")


class Styles:
    def __init__(self, root: Element) -> None:
        self._styles = {one.get("styleId", ""): one for one in root.iterfind("style")}
        self._chains: dict[str, list[Element]] = {}

    def chain(self, id: str) -> list[Element]:
        """A style, and those on which it is based."""
        if id not in self._chains:
            chain = self._chains[id] = []
            base = id
            while (style := self._styles.get(base)) is not None and style not in chain:
                chain.append(style)
                base = value(style, "basedOn")
        return self._chains[id]

    def of_paragraph(self, paragraph: Element) -> list[Element]:
        """What may have its properties, the nearest first."""
        return [paragraph, *self.chain(value(paragraph, "pPr/pStyle"))]

    def heading_level(self, paragraph: Element) -> int:
        for look in self.of_paragraph(paragraph):
            name = value(look, "name") or ("" if look is not paragraph else value(look, "pPr/pStyle"))
            if level := value(look, "pPr/outlineLvl"):
                return (integer(level, 9) + 1) % 10
            if found := re.fullmatch(r"(?i)heading ?([1-9])|title", name):
                return int(found[1] or 1)
        return 0

    def colours(self, cell: Element) -> Iterator[str]:
        """The colour of each run that has text and is not deleted."""
        deleted = {run for one in cell.iter("del") for run in one}
        for paragraph in cell.iter("p"):
            for run in paragraph.iter("r"):
                if run.findtext("t", "").strip() and run not in deleted:
                    styles = [
                        *self.chain(value(run, "rPr/rStyle")),
                        *self.chain(value(paragraph, "pPr/pStyle")),
                    ]
                    yield _first([run, *styles], "rPr/color")

    def of_run(self, run: Element, paragraph_style: str) -> Style:
        own = child(run, "rPr")
        looks = [*self.chain(value(own, "rStyle")), *self.chain(paragraph_style)]
        found = {
            one.tag: one for look in [*(child(one, "rPr") for one in reversed(looks)), own] for one in look
        }

        def has(name: str) -> bool:
            return name in found and is_on(found[name].get("val", "1"))

        shift = {"superscript": 1, "subscript": -1}.get(found.get("vertAlign", NOTHING).get("val", ""), 0)
        raised = integer(value(own, "position"))
        if not shift and abs(raised) >= _RAISED_HALF_POINTS_MIN and len(run.findtext("t", "")) <= 3:
            shift = 1 if raised > 0 else -1
        fonts = found.get("rFonts", NOTHING)
        return Style(
            fonts.get("ascii", fonts.get("hAnsi", "")),
            shift,
            has("strike") or has("dstrike"),
            has("vanish"),
        )


class Numbering:
    """Counts the paragraphs of lists. Lists with one abstract definition count on together (ECMA-376, 17.9)."""

    def __init__(self, root: Element, styles: Styles) -> None:
        self._styles = styles
        self._abstracts = {one.get("abstractNumId", ""): one for one in root.iterfind("abstractNum")}
        self._lists = {one.get("numId", ""): one for one in root.iterfind("num")}
        self._counts: dict[Element, dict[int, int]] = {}
        self._restarted: set[tuple[str, int]] = set()

    def _abstract(self, id: str) -> Element:
        return self._abstracts.get(value(self._lists.get(id, NOTHING), "abstractNumId"), NOTHING)

    def next(self, looks: list[Element]) -> tuple[str, int]:
        """The label and depth of the next paragraph, which has these properties."""
        id = _first(looks, "pPr/numPr/numId")
        if id == "0" or id not in self._lists:
            return "", 0
        abstract = self._abstract(id)
        if link := value(abstract, "numStyleLink"):
            abstract = self._abstract(_first(self._styles.chain(link), "pPr/numPr/numId"))
        overrides = {integer(one.get("ilvl")): one for one in self._lists[id].iterfind("lvlOverride")}
        levels = {integer(one.get("ilvl")): one for one in abstract.iterfind("lvl")}
        by_style = {value(one, "pStyle"): at for at, one in levels.items()}
        levels |= {at: level for at, one in overrides.items() for level in one.iterfind("lvl")}
        styled = next((by_style[name] for one in looks if (name := one.get("styleId")) in by_style), 0)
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
