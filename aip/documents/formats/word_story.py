"""Builds Word XML from the character streams of `.doc` and RTF files, so that one parser handles all three formats."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping
from xml.etree.ElementTree import Element, SubElement

from aip.documents.document import Document
from aip.documents.formats import word
from aip.documents.formats.package import NOTHING, Package, Relation

DEPTH_MAX = 20  # The maximum nesting depth of tables.
_EDGE_TWIPS = 40  # Cell borders closer than this count as the same border.

Properties = Mapping[str, object]  # Property values keyed by XML path, such as `numPr/ilvl`.


def node(tag: str, properties: Properties | None = None, **attributes: object) -> Element:
    """Build an element with one descendant per property path, holding the property's value in its `val` attribute."""
    element = Element(tag, {name: str(value) for name, value in attributes.items()})
    for path, value in (properties or {}).items():
        parent = element
        for name in path.split("/"):
            existing = parent.find(name)
            parent = SubElement(parent, name) if existing is None else existing
        parent.set("ascii" if parent.tag == "rFonts" else "val", str(value))
    return element


class Story:
    """Builds one text flow: the body, a header, a note or a text box. A paragraph's depth is 0 outside tables."""

    def __init__(self) -> None:
        self._paragraph = Element("p")
        self._last: tuple[Properties, list[str]] | None = None
        # The paragraphs and tables of the cell being built, by table nesting depth (0 is outside tables).
        self._blocks: defaultdict[int, list[Element]] = defaultdict(list)
        self._cells: defaultdict[int, list[Element]] = defaultdict(list)
        self._edges: dict[Element, list[int]] = {}
        self._texts: list[tuple[Element, list[str]]] = []

    def add(self, content: Element, look: Properties) -> None:
        """Add a run to the open paragraph. `look` holds the run's properties, including `del` or `ins` for a tracked change."""
        parent = self._paragraph
        if change := next(filter(look.get, ("del", "ins")), None):
            parent = parent[-1] if len(parent) and parent[-1].tag == change else SubElement(parent, change)
        run = SubElement(parent, "r")
        run.extend([node("rPr", look), content])
        self._last = None

    def write(self, text: str, look: Properties) -> None:
        if not self._last or self._last[0] != look:
            self.add(element := Element("t"), look)
            self._last = dict(look), []
            self._texts.append((element, self._last[1]))
        self._last[1].append(text)

    def mark_field(self, kind: str) -> Element:
        self.add(element := node("fldChar", fldCharType=kind), {})
        return element

    def end_paragraph(self, properties: Properties, depth: int, is_deleted: bool = False) -> None:
        self._paragraph.insert(0, node("pPr", {**properties, "rPr/del": 1} if is_deleted else properties))
        self._blocks[min(depth, DEPTH_MAX)].append(self._paragraph)
        self._paragraph, self._last = Element("p"), None

    def end_cell(self, depth: int) -> None:
        self._cells[depth].append(cell := Element("tc"))
        cell.extend(self._blocks.pop(depth, ()))

    def end_row(self, depth: int, edges: list[int], merges: list[Properties]) -> None:
        """End a table row. `edges` holds the row's left border, followed by the right border of each cell."""
        blocks = self._blocks[depth - 1]
        if not blocks or blocks[-1].tag != "tbl":
            blocks.append(Element("tbl"))
        row = SubElement(blocks[-1], "tr")
        row.extend(self._cells.pop(depth, ()))
        for at, cell in enumerate(row):
            cell.insert(0, node("tcPr", merges[at] if at < len(merges) else {}))
        self._edges[row] = edges

    def element(self, tag: str, **attributes: object) -> Element:
        self.end_paragraph({}, 0)
        root = node(tag, None, **attributes)
        root.extend(self._blocks.pop(0))
        for depth in sorted({*self._blocks, *self._cells}):  # Keep the content of unterminated tables.
            root.extend([*self._cells[depth], *self._blocks[depth]])
        for element, parts in self._texts:
            element.text = "".join(parts).encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
        for table in root.iter("tbl"):
            if len({len(row) for row in table}) > 1 and all(
                len(self._edges.get(row, ())) > len(row) for row in table
            ):
                self._span(table)
        return root

    def _span(self, table: Element) -> None:
        """Derive each cell's column span from the positions of its borders, since `.doc` and RTF files store no column grid."""
        grid: list[int] = []
        for edge in sorted({edge for row in table for edge in self._edges[row][1:]}):
            if not grid or edge > grid[-1] + _EDGE_TWIPS:
                grid.append(edge)
        for row in table:
            left, *rights = (bisect_right(grid, edge) for edge in self._edges[row])
            for cell, start, end in zip(row, [left, *rights], rights, strict=False):
                cell[0].append(node("gridSpan", val=end - start))
            row.insert(0, node("trPr", {"gridBefore": left}))


def form_field(is_check_box: bool, result: int, entries: list[str]) -> Element:
    data = node("ffData", {"checkBox/checked" if is_check_box else "ddList/result": result})
    data[0].extend(node("listEntry", val=entry) for entry in entries)
    return data


class Parts(Package):
    """An in-memory substitute for a `.docx` archive. Its XML files have plain names such as `document` and `styles`."""

    def __init__(self) -> None:
        kinds = ("document", "styles", "numbering", "footnotes", "endnotes", "comments")
        self.parts = {kind: Element(kind) for kind in kinds}

    def __contains__(self, part: str) -> bool:
        return part in self.parts

    def xml(self, part: str) -> Element:
        return self.parts.get(part, NOTHING)

    def relations(self, part: str) -> dict[str, Relation]:
        return {name: Relation(name, name) for name in self.parts}

    def add_margin(self, kind: str, story: Story) -> None:
        """Add a header or a footer."""
        self.parts[name := f"{kind} {len(self.parts)}"] = story.element(kind)
        SubElement(self.parts["document"], f"{kind}Reference", {"r:id": name})

    def document(self, mime: str, *stories: Story) -> Document:
        self.parts["document"].extend(story.element("body") for story in stories)
        return word.document(self, "document", mime)
