"""Extracts the text of an HTML page as a browser would show it without running scripts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from xml.etree.ElementTree import Element, SubElement

from aip.documents.document import Document
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import (
    CHECKED,
    PLAIN,
    UNCHECKED,
    Omissions,
    Run,
    Style,
    is_symbolic,
    joined,
    linked,
    numeral,
    paragraph,
)
from aip.documents.formats.package import integer
from aip.documents.reader import declared_in

DEPTH_MAX = 150  # The maximum nesting depth. Deeper elements, mostly from unclosed tags, become siblings.
SPAN_MAX = 1000  # The largest `colspan`, as in browsers.
COLUMNS_MAX = 1 << 32  # The column index for hidden cells, beyond all visible columns.


def _tags(names: str) -> frozenset[str]:
    return frozenset(names.split())


_VOID = _tags("area base br col embed frame hr img input link meta param source track wbr")
_HEADINGS = _tags("h1 h2 h3 h4 h5 h6")
_BLOCKS = _HEADINGS | _tags(
    "address article aside blockquote caption center dd details div dl dt fieldset figcaption figure footer form header hr "
    "legend li main nav ol p pre section summary table title ul"
)
_CELLS, _GROUPS = _tags("td th"), _tags("thead tbody tfoot")
_TABLE = _CELLS | _GROUPS | _tags("tr table caption")
# A start tag implicitly closes an open tag from the first set, unless a tag from the second set lies between them.
_IMPLIED_ENDS = {
    **dict.fromkeys(_BLOCKS, (_tags("p"), _TABLE)),
    **dict.fromkeys(_CELLS, (_CELLS | {"caption"}, _tags("table"))),
    **dict.fromkeys(_GROUPS, (_TABLE - {"table"}, _tags("table"))),
    **dict.fromkeys(("dd", "dt"), (_tags("dd dt"), _TABLE | {"dl"})),
    "tr": (_CELLS | {"tr", "caption"}, _tags("table")),
    "li": (_tags("li"), _TABLE | {"ul", "ol"}),
    "option": (_tags("option"), _tags("select")),
    "a": (_tags("a"), _TABLE),
}
_UNREAD = dict.fromkeys(("iframe", "frame", "object", "embed"), "embedded object") | dict.fromkeys(
    ("svg", "canvas"), "drawing"
)
_UNREAD |= dict.fromkeys(("audio", "video"), "recording")
_ROW = re.compile(r"display:(?:inline-)?(?:flex|grid)| (?:d-|inline-)?(?:flex|grid) ")
_COLOUR = re.compile(r"(?:^|;)color:(rgb\([\d,]+\)|[#\w]+)")
_MATH = {
    "msup": ("", ")^("),
    "msub": ("", ")_("),
    "mfrac": ("", ")/("),
    "msqrt": ("√", ""),
    "msubsup": ("", ")_^("),
}


def parse(data: bytes, mime: str) -> Document:
    omissions = Omissions()
    text = omissions.text(data, declared_in(data, is_html=True))
    if parts := blocks(text, omissions):
        return omissions.document(mime, parts)
    return Omissions().document(mime, [text])  # With no visible text, return the HTML source.


def blocks(text: str, omissions: Omissions) -> list[str]:
    tree = _Tree()
    tree.feed(re.sub(r"<!\[(?!CDATA)[^<>]*>|&#\d{9,}", "", text))  # `HTMLParser` raises on these constructs.
    tree.close()
    sheets = " ".join(sheet.text or "" for sheet in tree.root.iter("style"))
    sheets = re.sub(r"@media[^{}]*\{(?:[^{}]*\{[^{}]*\})*", "}", sheets)
    classes = dict(re.findall(r"(?:^|[}/>-])\s*(?:span)?\.([\w-]+)\s*\{([^{}]*)(?=\})", sheets))
    return _Flow(classes, omissions).of(tree.root, PLAIN)


class _Tree(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.root = Element("")
        self._open = [self.root]

    def _end(self, tags: frozenset[str], bounds: frozenset[str], is_outermost: bool) -> None:
        for at in range(len(self._open) - 1, 0, -1):
            if (tag := self._open[at].tag) in tags:
                del self._open[at:]
                if not is_outermost:
                    return
            elif tag in bounds:
                return

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in _IMPLIED_ENDS:
            self._end(*_IMPLIED_ENDS[tag], is_outermost=True)
        if tag in _CELLS and self._open[-1].tag in _GROUPS | {"table"}:
            self.handle_starttag("tr", [])
        if len(self._open) > DEPTH_MAX:
            self._open.pop()
        element = SubElement(self._open[-1], tag, {name: value or "" for name, value in reversed(attrs)})
        if tag not in _VOID:
            self._open.append(element)

    def handle_endtag(self, tag: str) -> None:
        bounds = _tags("table") if tag in _TABLE else _TABLE
        self._end(_HEADINGS if tag in _HEADINGS else frozenset([tag]), bounds, is_outermost=False)

    def handle_data(self, data: str) -> None:
        if len(parent := self._open[-1]):
            parent[-1].tail = (parent[-1].tail or "") + data
        else:
            parent.text = (parent.text or "") + data


class _Flow:
    """Collects the Markdown blocks of a page or table cell."""

    def __init__(self, classes: dict[str, str], omissions: Omissions) -> None:
        self._classes, self._omissions = classes, omissions
        self._blocks: list[str] = []
        self._runs: list[Run] = []
        self._label = ""
        # For each open list: its next number, its step and its kind.
        self._lists: list[tuple[int, int, str]] = []

    def of(self, element: Element, style: Style) -> list[str]:
        """Return the Markdown blocks for the content of `element`, without adding them to this object's output."""
        flow = _Flow(self._classes, self._omissions)
        flow._content(element, style)
        flow._flush()
        return flow._blocks

    def _flush(self, level: int = 0) -> None:
        text = re.sub(r" *\n *", "\n", re.sub(r"[ \xa0]{2,}", " ", joined(self._runs))).strip()
        self._runs = []
        if text:
            self._blocks.append(self._label + paragraph(text, 0 if self._label else level))
            self._label = ""

    def _css(self, element: Element) -> str:
        rules = [
            *(self._classes.get(name, "") for name in element.get("class", "").split()),
            element.get("style", ""),
        ]
        return ";".join(rules).lower().replace(" ", "")

    def _style(self, element: Element, outer: Style) -> Style:
        tag, css = element.tag, self._css(element)
        is_raised = tag == "sup" or "vertical-align:super" in css
        is_raised |= (
            tag in ("span", "font") and "position:relative" in css and bool(re.search(r"(?:^|;)top:-", css))
        )
        font = (
            match[1]
            if (match := re.search(r"""font-family:["']?(\w+)""", css))
            else element.get("face", outer.font)
        )
        return Style(
            font if is_symbolic(font) else "",
            1 if is_raised else -1 if tag == "sub" or "vertical-align:sub" in css else outer.shift,
            outer.is_struck or tag in ("s", "del", "strike") or "line-through" in css,
            outer.is_hidden
            or "hidden" in element.attrib
            or "display:none" in css
            or "visibility:hidden" in css,
        )

    def _text(self, text: str | None, style: Style) -> None:
        if text:
            text = re.sub(r"[ \t\n\f]+", " ", text)
            self._runs.append((text.replace("\xa0", " ") if style.font else text, style))

    def _content(self, element: Element, style: Style) -> None:
        self._text(element.text, style)
        # Side-by-side boxes have no space between them in the source. Linked style sheets are not loaded, so class names serve
        # as a hint.
        is_row = len(element) > 1 and _ROW.search(f"{self._css(element)} {element.get('class', '')} ")
        for node in element:
            self._text(gap := " " if is_row and node.tag not in ("sup", "sub") else "", style)
            self._element(node, self._style(node, style))
            self._text(gap + (node.tail or ""), style)

    def _element(self, element: Element, style: Style) -> None:
        tag = element.tag
        if tag in _BLOCKS or tag in _TABLE:
            self._flush()
            self._block(element, style)
        elif tag == "script":
            if "ld+json" not in element.get("type", ""):
                self._omissions.count("script", "neither run nor shown")
        elif tag in _UNREAD:
            self._omissions.count(_UNREAD[tag])
            if tag == "object":
                self._content(element, style)
        elif tag == "img":
            self._omissions.count("picture")
            self._text(f" [picture: {alt}] " if (alt := element.get("alt", "").strip()) else " ", style)
        elif tag == "br":
            self._runs.append(("\n", style))
        elif tag in ("input", "select"):
            self._text(f" {_field(element)} ", style)
        elif tag in _MATH:
            parts = (" ".join(self.of(node, style)) for node in element)
            self._text(f"{_MATH[tag][0]}({_MATH[tag][1].join(parts)})", style)
        elif tag == "a" and not any(node.tag in _BLOCKS for node in element.iter()):
            start = len(self._runs)
            self._content(element, style)
            text = joined(self._runs[start:])
            if text.strip() != (link := linked(text.strip(), element.get("href", ""))):
                self._runs[start:] = [(text.replace(text.strip(), link, 1), PLAIN)]
        elif tag not in ("style", "template", "xml", "annotation", "rp", "rt", "datalist"):
            gap = (
                " "
                if tag in ("button", "label", "textarea")
                or re.search(r"display:(?:inline-|block|table|flex|grid)|float:[lr]", self._css(element))
                else ""
            )
            self._text(gap, style)
            self._content(element, style)
            self._text(gap, style)

    def _block(self, element: Element, style: Style) -> None:
        tag = element.tag
        if tag == "table":
            self._blocks += self._table(element, style)
        elif tag == "pre":
            for br in element.iter("br"):
                br.text = "\n"
            text = "".join(element.itertext()).strip("\n")
            self._blocks += [f"```\n{text}\n```"] if text.strip() else []
        elif tag in ("ol", "ul"):
            step = -1 if "reversed" in element.attrib else 1
            start = integer(element.get("start"), 1 if step > 0 else len(element.findall("li")))
            named = re.search(r"list-style(?:-type)?:(lower|upper)-(\w)", self._css(element))
            kind = ("i" if named[2] == "r" else "a") if named else element.get("type", "1")
            self._lists.append(
                (start, step, "" if tag == "ul" else kind.upper() if named and named[1] == "upper" else kind)
            )
            self._content(element, style)
            self._lists.pop()
        else:
            if tag == "li" and self._lists:
                number, step, kind = self._lists.pop()
                number = integer(element.get("value"), number)
                self._label = "  " * len(self._lists) + (f"{numeral(number, kind)}. " if kind else "• ")
                self._lists.append((number + step, step, kind))
            if tag in _HEADINGS:
                self._runs = [(" ".join(self.of(element, style)), PLAIN)]
            else:
                self._content(element, style)
        self._flush(int(tag[1]) if tag in _HEADINGS else 0)
        self._label = "" if tag == "li" else self._label

    def _colours(self, row: Element, cell: Element) -> Iterator[str]:
        for node in (row, *cell.iter()):
            yield from (node.get("color", ""), *_COLOUR.findall(self._css(node)))

    def _table(self, table: Element, style: Style) -> list[str]:
        grid, before = Grid(), list[str]()
        rows: list[tuple[Element, Style]] = []

        def collect(parent: Element, outer: Style, tag: str, found: list[tuple[Element, Style]]) -> None:
            """Collect the rows or cells of `parent`. Content outside the cells goes before the table, as in browsers."""
            loose = Element("")
            loose.text = parent.text
            for node in sorted(parent, key=lambda node: node.tag == "tfoot"):
                if node.tag == tag or (tag == "td" and node.tag == "th"):
                    found.append((node, self._style(node, outer)))
                elif (
                    node.tag != "table"
                    and any(inner.tag in _CELLS for inner in node.iter())
                    and node.tag not in _CELLS
                ):
                    collect(node, self._style(node, outer), tag, found)
                else:
                    loose.append(node)
                    continue
                SubElement(loose, "br").tail = node.tail
            before.extend(self.of(loose, outer))

        collect(table, style, "tr", rows)
        taken: dict[int, int] = {}  # For each column, the first row that no `rowspan` covers.
        width = 0
        for row, (line, look) in enumerate(rows):
            cells: list[tuple[Element, Style]] = []
            if look.is_hidden and not style.is_hidden:
                grid.hidden_rows.add(row)
            collect(line, look._replace(is_hidden=style.is_hidden), "td", cells)
            column, width = 0, max(width, len(cells))
            for at, (cell, look) in enumerate(cells):
                content = self.of(cell, look)
                if "hidden" in cell.attrib or "display:none" in self._css(cell):
                    if content:  # A hidden cell takes no column in a browser, so put it after the others.
                        grid.put(row, COLUMNS_MAX + at, content)
                    continue
                self._omissions.colours(content, self._colours(line, cell))
                while taken.get(column, 0) > row:
                    column += 1
                across = min(max(integer(cell.get("colspan")), 1), SPAN_MAX)
                down = max(integer(cell.get("rowspan"), 1), 0) or len(rows)
                grid.put(row, column, content, down, across)
                taken |= dict.fromkeys(range(column, column + across), row + down) if down > 1 else {}
                column += across
        is_frame = len(rows) == 1 and table.find(".//table") is not None
        return [*before, *grid.table(is_layout=width < 2 or is_frame)]


def _field(element: Element) -> str:
    """Return the value of a form field."""
    if element.tag == "select":
        options = list(element.iter("option"))
        chosen = [option for option in options if "selected" in option.attrib] or options[
            : "multiple" not in element.attrib
        ]
        return ", ".join("".join(option.itertext()).strip() for option in chosen)
    if (kind := element.get("type", "").lower()) in ("checkbox", "radio"):
        return CHECKED if "checked" in element.attrib else UNCHECKED
    return "" if kind in ("hidden", "password") else element.get("value", "")
