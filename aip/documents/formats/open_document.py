"""Parses OpenDocument texts, spreadsheets and presentations, by the same rules as Word, Excel and PowerPoint.

anydoc 0.2.5 reads 10³ as 103, shows hidden text, and gives a cell as it is displayed, so that -3.4 can become 3.
python-calamine 0.12 reads 10³ as 103 too, and the code 00042 as 42.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from decimal import Decimal
from xml.etree.ElementTree import Element

from aip.documents.document import Display, Document, Refusal
from aip.documents.formats.cell_values import SCALED, adds_up, digits, duration
from aip.documents.formats.grid import CELLS_MAX, Grid
from aip.documents.formats.markup import (
    CHECKED,
    DELETED,
    INSERTED,
    PLAIN,
    UNCHECKED,
    Omissions,
    Run,
    Style,
    is_red,
    joined,
    linked,
    numeral,
    paragraph,
)
from aip.documents.formats.package import NOTHING, Package, child, integer
from aip.documents.formats.red_cells import Area, Rule, apply_rules, areas_of, cell_name, condition
from aip.documents.formats.sheets import COLUMNS_MAX, workbook

_THINGS = {
    "object": "chart, formula or embedded object",
    "object-ole": "embedded object",
    "plugin": "recording",
}
_UNSHOWN = ("forms", "title", "desc", "number", "sequence-decls", "named-expressions", "binary-data")
_DURATION = re.compile(r"(-?)P(?:(\d+)D)?T(?:(\d+)H)?(?:(\d+)M)?(?:([\d.]+)S)?")


def parse(data: bytes, mime: str) -> Document:
    package = Package(data)
    if (
        "META-INF/manifest.xml" in package
        and b"encryption-data" in package.open("META-INF/manifest.xml").read()
    ):
        raise Refusal("encrypted")
    return _OpenDocument(package).document(mime)


class _OpenDocument:
    def __init__(self, package: Package) -> None:
        self._package, self._omissions = package, Omissions()
        self._styles: dict[tuple[str, str], Element] = {}
        self._controls: dict[str, Element] = {}
        self._floating: list[str] = []
        self._notes: list[str] = []
        self._cells = 0
        self._names: dict[str, str] = {}  # Maps a style's display name to its internal name.
        # For each conditional style, the cells of the current sheet that use it.
        self._mapped: dict[str, list[Area]] = {}
        self._counts: dict[str, list[int]] = {}  # For each list, the current item number at each depth.
        self._last_lists: dict[str, str] = {}  # The id of the latest list with each style.

    def _learn(self, root: Element) -> None:
        for node in root.iter():
            if node.tag.endswith("style") or node.tag == "font-face":
                self._styles[
                    node.get("family") or node.tag.replace("outline-", "outline "), node.get("name", "")
                ] = node
                self._styles["data", node.get("name", "")] = node
                self._names[node.get("display-name", "")] = node.get("name", "")

    def document(self, mime: str) -> Document:
        shared = self._package.xml("styles.xml" if "styles.xml" in self._package else "")
        self._learn(shared)
        self._outline = child(shared, ".//outline-style")
        headers, footers = self._margins(shared, "header", mime), self._margins(shared, "footer", mime)
        if mime.endswith("spreadsheet"):
            return workbook(mime, [*self._sheets(), ["", *headers, *footers]], self._omissions)
        root = self._package.xml("content.xml")
        self._learn(root)
        self._controls = {control.get("id", ""): control for control in root.iterfind(".//form/*")}
        body = list(self._blocks(child(root, "body")))
        return self._omissions.document(mime, [*headers, *body, *self._notes, *footers])

    def _margins(self, shared: Element, kind: str, mime: str) -> list[str]:
        margins = (
            margin
            for margin in shared.iterfind(".//master-page/*")
            if margin.tag.startswith(kind) and margin.get("display") != "false"
        )
        texts = ["\n\n".join(filter(None, self._blocks(margin))) for margin in margins]
        if mime.endswith("spreadsheet"):
            # Skip a spreadsheet's default header and footer. They show only the sheet's name, the date and the page number.
            defaults = "|".join(
                ["Page", *(re.escape(name.text or "?") for name in shared.iter("sheet-name"))]
            )
            texts = [
                " ".join(text.split()) for text in texts if re.search(r"[^\W\d]", re.sub(defaults, "", text))
            ]
        lines = (
            f"[page {kind}]\n\n{text}\n\n[end of page {kind}]" if "\n" in text else f"[page {kind}: {text}]"
            for text in texts
            if text
        )
        return list(dict.fromkeys(lines))

    def _property(self, family: str, name: str | None, path: str, attribute: str) -> str | None:
        seen = set()
        while name not in seen and (style := self._styles.get((family, name or ""))) is not None:
            if (value := child(style, path).get(attribute)) is not None:
                return value
            seen.add(name)
            name = style.get("parent-style-name")
        return None

    def _style(self, family: str, name: str | None, outer: Style) -> Style:
        if not name:
            return outer
        font, position, line, display = (
            self._property(family, name, "text-properties", attribute)
            for attribute in ("font-name", "text-position", "text-line-through-style", "display")
        )
        raised = (position or "0").split()[0].rstrip("%")
        return Style(
            self._styles.get(("font-face", font), NOTHING).get("font-family", font).strip("'")
            if font
            else outer.font,
            outer.shift
            if not position
            else -1
            if raised == "sub" or raised[0] == "-"
            else int(raised != "0"),
            outer.is_struck if line is None else line != "none",
            outer.is_hidden if display is None else display == "none",
        )

    # Text ------------------------------------------------------------------------------------------------------------------

    def _blocks(self, element: Element, style: Style = PLAIN) -> Iterator[str]:
        slides = 0
        for node in element:
            if node.tag == "page":
                slides += 1
                self._omissions.place = f"slide {slides}"
                titles = [frame for frame in node if frame.get("class") == "title"]
                node[:] = [
                    frame for frame in node if frame not in titles and frame.get("class") != "page-number"
                ]
                title = " ".join(text for frame in titles for text in self._blocks(frame))
                is_hidden = (
                    self._property(
                        "drawing-page", node.get("style-name"), "drawing-page-properties", "visibility"
                    )
                    == "hidden"
                )
                yield paragraph(
                    f"Slide {slides}{f': {title}' if title else ''}{' [hidden slide]' * is_hidden}", 2
                )
            yield from self._block(node, style)

    def _block(self, element: Element, style: Style = PLAIN, label: str = "") -> Iterator[str]:
        match element.tag:
            case "p" | "h":
                outer, self._floating = self._floating, []
                own_style = self._style("paragraph", element.get("style-name"), style)
                text = joined(self._runs(element, own_style)).strip()
                level = integer(element.get("outline-level"), 1) if element.tag == "h" else 0
                if level and not label and text and element.get("is-list-header") != "true":
                    listed = self._property("paragraph", element.get("style-name"), ".", "list-style-name")
                    label = (
                        self._label(self._outline, "outline", level - 1, element)
                        if listed in (None, "Outline")
                        else ""
                    )
                floating, self._floating = self._floating, outer
                yield from (paragraph(f"{label} {text}", level) if text else "", *floating)
            case "list":
                yield from self._list(element, style, NOTHING, "", 0)
            case "table":
                grid, row = Grid(), 0
                for line in _rows(element):
                    row = self._row(line, row, grid, None)
                yield from grid.table()
            case "frame" if len(element):  # Read only the first child; the others are fallbacks for it.
                if element[0].tag == "image" and (
                    description := element.findtext("desc") or element.findtext("title")
                ):
                    yield f"[picture: {' '.join(description.split())}]"
                yield from self._block(element[0])
            case "image":
                self._omissions.count("picture")
            case "annotation":
                yield f"[comment: {' '.join(self._blocks(element)).strip()}]"
            case "notes":
                texts = list(filter(None, self._blocks(element)))
                yield from ["[speaker's notes]", *texts] if texts else ()
            case "tracked-changes":
                for _ in element.iter("deletion"):
                    self._omissions.count(*DELETED)
                for _ in element.iter("insertion"):
                    self._omissions.count(*INSERTED)
                for _ in (*element.iter("cell-content-change"), *element.iter("movement")):
                    self._omissions.count("tracked change", INSERTED[1])
            case "control":
                yield self._control(element)
            case tag if tag in _THINGS:
                self._omissions.count(_THINGS[tag])
            case tag if tag not in _UNSHOWN and not tag.endswith("-source"):
                if tag == "section" and element.get("display") == "none":
                    style = style._replace(is_hidden=True)
                yield from self._blocks(element, style)

    def _control(self, element: Element) -> str:
        if (control := self._controls.get(element.get("control", ""))) is None:
            self._omissions.count("form control")
            return ""
        if control.tag in ("checkbox", "radio"):
            is_checked = (
                control.get("current-state") == "checked" or control.get("current-selected") == "true"
            )
            return f"{CHECKED if is_checked else UNCHECKED} {control.get('label', '')}".strip()
        chosen = [option.get("label", "") for option in control if option.get("current-selected") == "true"]
        return ", ".join(chosen) or control.get("current-value", "") or control.get("label", "")

    def _runs(self, element: Element, style: Style) -> Iterator[Run]:
        def text(raw: str | None) -> Iterator[Run]:
            if raw and style.is_hidden:
                self._omissions.say("Text that is formatted as hidden is not read.")
            elif raw:
                yield re.sub(r"[ \t\r\n]+", " ", raw), style

        yield from text(element.text)
        for node in element:
            match node.tag:
                case "s" | "tab" | "line-break":
                    yield {"s": " ", "tab": "\t"}.get(node.tag, "\n"), style
                case "a" if node.find("frame") is None:
                    yield linked(joined(self._runs(node, style)), node.get("href", "")), PLAIN
                case "note":
                    mark = f"[^{len(self._notes) + 1}]"
                    self._notes.append(f"{mark}: " + "\n\n".join(self._blocks(child(node, "note-body"))))
                    yield mark, PLAIN
                case "annotation" | "control":
                    yield f" {' '.join(self._block(node))} ", PLAIN
                case "fieldmark" if node.get("type", "").endswith("FORMCHECKBOX"):
                    yield CHECKED if any(param.get("value") == "true" for param in node) else UNCHECKED, PLAIN
                case "fieldmark" if node.get("type", "").endswith("FORMDROPDOWN"):
                    entries = [
                        param.get("value", "") for param in node if param.get("name") == "Dropdown_ListEntry"
                    ]
                    chosen = integer(child(node, "*[@name='Dropdown_Selected']").get("value"))
                    yield "".join(entries[chosen : chosen + 1]), PLAIN
                case tag if node.get("anchor-type") or tag in ("frame", "g", "custom-shape"):
                    self._floating += list(self._block(node))
                case tag if tag not in ("number", "ruby-text", "script") and (node.text or "") != "<number>":
                    yield from self._runs(
                        node, self._style("text", node.get("style-name") if tag == "span" else None, style)
                    )
            yield from text(node.tail)

    def _list(
        self, element: Element, style: Style, definition: Element, id: str, depth: int
    ) -> Iterator[str]:
        name = element.get("style-name", "")
        definition = self._styles.get(("list-style", name), definition)
        if not depth:
            earlier = self._last_lists.get(name) if element.get("continue-numbering") == "true" else None
            id = element.get("id") or f"list {len(self._counts)}"
            self._counts[id] = self._counts.get(element.get("continue-list") or earlier or "", [])
            self._last_lists[name] = id
        for item in element:
            for at, node in enumerate(item):
                if node.tag == "list":
                    yield from self._list(node, style, definition, id, depth + 1)
                else:
                    has_label = not at and item.tag == "list-item"
                    yield from self._block(
                        node, style, self._label(definition, id, depth, item) if has_label else ""
                    )

    def _label(self, definition: Element, id: str, depth: int, item: Element) -> str:
        levels = {integer(node.get("level")) - 1: node for node in definition}
        level, counts = levels.get(depth, NOTHING), self._counts.setdefault(id, [])
        is_next = len(counts) > depth
        counts[:] = [
            *counts,
            *(integer(levels.get(at, NOTHING).get("start-value"), 1) for at in range(len(counts), depth + 1)),
        ][: depth + 1]
        counts[depth] = integer(item.get("start-value"), counts[depth] + is_next)
        if not level.get("num-format"):
            return "" if "num-format" in level.attrib or id == "outline" else "•"
        numbers = [
            numeral(count, levels.get(at, NOTHING).get("num-format", "")) for at, count in enumerate(counts)
        ]
        number = ".".join(numbers[-integer(level.get("display-levels"), 1) :])
        return f"{level.get('num-prefix', '')}{number}{level.get('num-suffix', '')}".strip()

    # Tables and sheets -----------------------------------------------------------------------------------------------------

    def _sheets(self) -> Iterator[list[str]]:
        grid, row, columns, shapes = Grid(), 0, list[str](), list[str]()
        rules: list[Rule] = []
        for node in self._package.elements("content.xml"):
            match node.tag:
                case "font-face-decls" | "automatic-styles":
                    self._learn(node)
                case "table-column":
                    count = min(integer(node.get("number-columns-repeated"), 1), COLUMNS_MAX - len(columns))
                    if node.get("visibility", "visible") != "visible":
                        grid.hidden_columns.update(range(len(columns), len(columns) + count))
                    columns += [node.get("default-cell-style-name", "")] * count
                case "table-row":
                    row = self._row(node, row, grid, columns)
                    node.clear()
                case "shapes" | "tracked-changes":
                    shapes += self._block(node)
                case "conditional-format":
                    addresses = re.sub(r"(?:'[^']*'|[^\s:.']*)\.", "", node.get("target-range-address", ""))
                    rules += self._rules(node.iterfind("condition"), areas_of(addresses))
                case "table":
                    # LibreOffice stores each conditional formatting rule twice, in the sheet and in a cell style. Read the
                    # styles' copies only if the sheet has no rules.
                    for name, areas in () if rules else self._mapped.items():
                        rules += self._rules(self._styles["table-cell", name].iterfind("map"), areas)
                    apply_rules(rules, grid, node.get("name", ""), self._omissions)
                    rules, self._mapped = [], {}
                    is_hidden = (
                        self._property("table", node.get("style-name"), "table-properties", "display")
                        == "false"
                    )
                    yield [
                        *grid.sheet(node.get("name", ""), is_hidden, self._omissions),
                        *shapes,
                        *self._floating,
                    ]
                    grid, row, columns, shapes, self._floating = Grid(), 0, [], [], []

    def _row(self, line: Element, row: int, grid: Grid, column_styles: list[str] | None) -> int:
        """Add a row and its repetitions, and return the next row's number. `column_styles` is None except in a sheet."""
        column, repeats = 0, integer(line.get("number-rows-repeated"), 1)
        for cell in line:
            count = integer(cell.get("number-columns-repeated"), 1)
            if column_styles is None:
                name = cell.get("style-name", "") or line.get("default-cell-style-name", "")
                blocks = list(self._blocks(cell))
            else:
                name = cell.get("style-name", "") or "".join(column_styles[column : column + 1])
                blocks = (
                    [self._cell(cell, name, grid)]
                    if len(cell) or cell.get("value-type") or cell.get("formula")
                    else []
                )
            colours = list(self._colours(cell, self._colour("table-cell", name))) if any(blocks) else []
            if column_styles is None:
                self._omissions.colours(list(filter(None, blocks)), colours)
            elif any(blocks):
                override = self._format_colour(cell, name)
                if any(map(is_red, [override] if override else colours)):
                    grid.reds.add((row, column))
                if self._styles.get(("table-cell", name), NOTHING).find("map") is not None:
                    self._mapped.setdefault(name, []).append(
                        (row, column, row + repeats - 1, column + count - 1)
                    )
            if any(blocks) or (column_styles is None and cell.tag == "table-cell"):
                self._cells += count * repeats
                if self._cells > CELLS_MAX:
                    raise Refusal("bomb")
                size = (
                    integer(cell.get("number-rows-spanned"), 1),
                    integer(cell.get("number-columns-spanned"), 1),
                )
                for down in range(row, row + repeats):
                    for across in range(column, column + count):
                        grid.put(down, across, blocks, *size)
                        if grid.gives_cells and cell.get("value"):
                            grid.numbers[down, across] = self._display(
                                cell, name, (row, column) in grid.reds, across
                            )
                    if line.get("visibility", "visible") != "visible":
                        grid.hidden_rows.add(down)
            column += count
        return row + repeats

    def _rules(self, conditions: Iterable[Element], areas: list[Area]) -> Iterator[Rule]:
        for node in conditions:
            name = node.get("apply-style-name", "")
            if colour := self._colour("table-cell", name) or self._colour(
                "table-cell", self._names.get(name)
            ):
                text = node.get("value") or re.sub(
                    r"^(?:of:)?cell-content(?:\(\)|-is-)", "", node.get("condition", "")
                )
                yield Rule(areas, colour, condition(text))

    def _format_colour(self, cell: Element, name: str) -> str:
        """Return the colour that a cell's number format applies instead of the font's colour, or ""."""
        if not (raw := cell.get("value")):
            return ""
        code = self._styles.get(
            ("data", self._property("table-cell", name, ".", "data-style-name") or ""), NOTHING
        )
        for mapping in code.iterfind("map"):
            if (test := condition(mapping.get("condition", "").removeprefix("value()"))) and test(float(raw)):
                code = self._styles.get(("data", mapping.get("apply-style-name", "")), NOTHING)
                break
        return child(code, "text-properties").get("color", "")

    def _colour(self, family: str, name: str | None) -> str:
        return self._property(family, name, "text-properties", "color") or ""

    def _colours(self, element: Element, outer: str) -> Iterator[str]:
        """Yield the colour of each piece of text within an element."""
        family = {"p": "paragraph", "h": "paragraph", "span": "text"}.get(element.tag)
        colour = (family and self._colour(family, element.get("style-name"))) or outer
        if any(text and text.strip() for text in (element.text, *(node.tail for node in element))):
            yield colour
        for node in element:
            yield from self._colours(node, colour)

    def _cell(self, cell: Element, name: str, grid: Grid) -> str:
        style = self._style("table-cell", name, PLAIN)._replace(shift=0)
        shown = "\n".join(joined(self._runs(node, style)) for node in cell.iterfind("p")).strip()
        stored = self._stored(cell, shown, name, grid)
        text = joined([(stored, style._replace(font=""))]) if stored else shown
        if not text and cell.get("formula") and cell.find("p") is None and not cell.get("value-type"):
            self._omissions.count("formula", "without a value until the file is opened and saved")
            text = f"[not calculated: ={cell.get('formula', '').partition('=')[2]}]"
        for node in () if grid.gives_cells else cell:
            if node.tag == "annotation":
                text = f"{text} {' '.join(self._block(node))}".strip()
            elif node.tag != "p":
                self._floating += list(self._block(node))
        return paragraph(text)

    def _display(self, cell: Element, name: str, is_shown_red: bool, column: int) -> Display:
        """Return how a cell shows its number. Unlike Excel's formats, this one stores the text that is shown."""
        value, shown = float(cell.get("value", "")), "".join(child(cell, "p").itertext())
        code = self._styles.get(
            ("data", self._property("table-cell", name, ".", "data-style-name") or ""), NOTHING
        )
        number = child(code, "number")
        places = integer(number.get("decimal-places"), 20) + 2 * (cell.get("value-type") == "percentage")
        is_scaled = number.get("display-factor", "1") != "1" or number.findtext("embedded-text") in (".", ",")
        lacks_sign = value < 0 and shown and not (is_shown_red or re.search("[-−(]", shown))
        return Display(
            None if round(value, places) == value else places,
            "scale" if is_scaled else "sign" if lacks_sign else "",
            adds_up(cell.get("formula", ""), cell_name(0, column)[:-1]),
        )

    def _stored(self, cell: Element, shown: str, name: str, grid: Grid) -> str:
        kind = cell.get("value-type")
        if (
            kind in ("float", "percentage", "currency")
            and not re.match(r"#[A-Z]|Err:", shown)
            and (raw := cell.get("value"))
        ):
            if kind == "percentage":
                return f"{digits(float(raw), scale=2)}%"
            code = self._styles.get(
                ("data", self._property("table-cell", name, ".", "data-style-name") or ""), NOTHING
            )
            if code.find("number") is None:
                # A format with several sections lists the section for positive values first.
                code = self._styles.get(("data", child(code, "map").get("apply-style-name", "")), code)
            number = child(code, "number")
            if number.get("display-factor", "1") != "1":
                grid.distortions.add(SCALED)
            if shown.isdigit() and Decimal(shown) == Decimal(raw):  # Keep the leading zeros.
                return shown
            words = (
                ""
                if number.get("display-factor")
                else " ".join(node.text or "" for node in code.iterfind("text"))
            )
            unit = (
                cell.get("currency")
                or code.findtext("currency-symbol")
                or (words.strip(" -−+()") if not re.search(r"\d", words) else "")
            )
            decimals = min(integer(number.get("min-decimal-places") or number.get("decimal-places")), 20)
            return f"{digits(float(raw), decimals)} {unit}".rstrip()
        if kind == "date":
            return cell.get("date-value", "").replace("T", " ").removesuffix(" 00:00:00")
        if kind == "time" and (match := _DURATION.fullmatch(cell.get("time-value", ""))):
            days = sum(
                float(part or 0) / per_day
                for part, per_day in zip(match.groups()[1:], (1, 24, 1440, 86_400), strict=True)
            )
            return duration(-days if match[1] else days)
        if kind == "boolean":
            return cell.get("boolean-value", "").upper()
        return cell.get("string-value", "") if not shown else ""


def _rows(table: Element) -> Iterator[Element]:
    for node in table:
        yield from [node] if node.tag == "table-row" else _rows(node)
