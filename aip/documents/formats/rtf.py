"""Parses Rich Text Format 1.9.

RTF nests groups in braces, and each group inherits its parent's state. A group's first control word can send the group's text
somewhere other than the body, such as to a footnote.

anydoc 0.2.5 reads 50 µg as 50 mg and 10³ as 103, and shows deleted and hidden text: 30 corrected to 60 becomes 3060.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from xml.etree.ElementTree import Element

from aip.documents.document import Document, LeftOut, Refusal
from aip.documents.formats.markup import is_symbolic
from aip.documents.formats.word_story import DEPTH_MAX, Parts, Properties, Story, form_field, node

GROUP_DEPTH_MAX = 1000

_PIECE = re.compile(
    rb"\\([a-zA-Z]{1,32})(-?\d{1,10})? ?|\\'([0-9a-fA-F]{2})|\\(.)|([{}])|([^\\{}\r\n]+)|[\r\n]+|\\",
    re.DOTALL,
)
_CODE_PAGES = {
    128: 932,
    129: 949,
    134: 936,
    136: 950,
    161: 1253,
    162: 1254,
    163: 1258,
    177: 1255,
    178: 1256,
    186: 1257,
}
_CODE_PAGES |= {0: 1252, 77: 10000, 204: 1251, 222: 874, 238: 1250}
_SIGNS = {"tab": "tab", "line": "br", "page": "br", "column": "br", "_": "noBreakHyphen"}
_CHARACTERS = {
    "emdash": "—",
    "endash": "–",
    "bullet": "•",
    "lquote": "‘",
    "rquote": "’",
    "ldblquote": "“",
    "rdblquote": "”",
}
_CHARACTERS |= {"~": "\xa0", "emspace": " ", "enspace": " ", "qmspace": " "}
_SWITCHES = {"strike": "strike", "striked": "dstrike", "v": "vanish", "deleted": "del", "revised": "ins"}
_SWITCHES |= {"mvf": "del", "mvt": "ins"}  # Treat moved text as a deletion and an insertion.
_PRIMARIES = ("red", "green", "blue")
_SHIFTS = {"super": "superscript", "sub": "subscript", "nosupersub": "baseline"}
_MERGES = {"clvmgf": ("vMerge", "restart"), "clvmrg": ("vMerge", "continue"), "clmrg": ("hMerge", "continue")}
_THINGS = {"pict": "imagedata", "object": "object", "mmath": "object"}
_SKIPPED = (
    "info",
    "nonshppict",
    "nonesttables",
    "shprslt",
    "sp",
    "xe",
    "tc",
    "pn",
    "listtable",
    "listoverridetable",
)
# RTF marks optional `{…}` groups with `\*`. This parser reads the ones named here, and skips the others.
_READ = (
    "fldinst",
    "formfield",
    "ffl",
    "footnote",
    "annotation",
    "atnauthor",
    "shpinst",
    "shppict",
    "nesttableprops",
    "do",
)


def parse(data: bytes, mime: str) -> Document:
    return _Rtf().document(data, mime)


@dataclass(slots=True)
class _Group:
    story: Story
    look: Properties = field(default_factory=dict)
    paragraph: Properties = field(default_factory=dict)
    depth: int = 0
    font: int = 0
    fallback_chars: int = 1  # The number of fallback characters after each Unicode character.
    # Collects text that is not part of the body, a header, a note or a text box.
    collected: list[str] | None = None
    table: str = ""  # "fonttbl", "stylesheet" or "colortbl" inside those RTF tables, and otherwise empty.
    is_skipped: bool = False
    on_end: Callable[[], object] | None = None


class _Rtf:
    def __init__(self) -> None:
        self._parts, self._body = Parts(), Story()
        self._groups = [_Group(self._body)]
        self._code_page, self._default_font, self._author = 1252, 0, list[str]()
        self._names: dict[tuple[str, int], list[str]] = {}
        self._font_pages: dict[int, int] = {}
        self._colours: defaultdict[int, bytearray] = defaultdict(lambda: bytearray(3))
        self._colour_count = 0
        self._bytes, self._to_skip = bytearray(), 0
        self._edges, self._merges, self._merge = [0], list[Properties](), dict[str, object]()
        self._field, self._form, self._entries = Element(""), dict[str, int](), list[list[str]]()

    def document(self, data: bytes, mime: str) -> Document:
        at, is_optional = 0, False
        while match := _PIECE.match(data, at):
            at, group = match.end(), self._groups[-1]
            word, number, escaped, symbol, brace, text = match.groups()
            if word == b"bin":
                at += max(int(number or 0), 0)
            elif brace:
                self._brace(brace)
                if len(self._groups) == 1:
                    break
            elif group.is_skipped:
                pass
            elif (
                raw := text
                or (escaped and bytes([int(escaped, 16)]))
                or (symbol in (b"\\", b"{", b"}") and symbol)
            ):
                self._bytes += raw[self._to_skip :]
                self._to_skip = max(self._to_skip - len(raw), 0)
            elif name := (word or symbol or b"").decode("latin-1"):
                self._flush()
                if is_optional and name not in _READ:
                    group.is_skipped = True
                else:
                    self._word(name, int(number) if number else None, group)
                is_optional = name == "*"
        is_cut = len(self._groups) > 1
        while len(self._groups) > 1:
            self._brace(b"}")
        for (table, id), parts in self._names.items():
            if table == "stylesheet":
                self._parts.parts["styles"].append(
                    node("style", {"name": "".join(parts).partition(";")[0]}, styleId=id)
                )
        document = self._parts.document(mime, self._body)
        return replace(document, left_out=document.left_out + (LeftOut("The file is cut short."),) * is_cut)

    def _brace(self, brace: bytes) -> None:
        self._flush()
        self._to_skip = 0
        if brace == b"{":
            self._groups.append(replace(self._groups[-1], on_end=None))
            if len(self._groups) > GROUP_DEPTH_MAX:
                raise Refusal("bomb")
        elif on_end := self._groups.pop().on_end:
            on_end()

    def _font(self, group: _Group) -> str:
        return "".join(self._names.get(("fonttbl", group.font), ())).partition(";")[0].strip()

    def _flush(self) -> None:
        if self._bytes:
            group = self._groups[-1]
            page = self._font_pages.get(group.font, self._code_page)
            name = (
                "latin-1" if is_symbolic(self._font(group)) else "mac-roman" if page == 10000 else f"cp{page}"
            )
            self._write(self._bytes.decode(name, "replace"), group)
            self._bytes.clear()

    def _write(self, text: str, group: _Group) -> None:
        if group.table == "colortbl":
            self._colour_count += text.count(";")
        elif group.collected is not None:
            group.collected.append(text)
        else:
            group.story.write(text.replace("\0", ""), {**group.look, "rFonts": self._font(group)})

    def _word(self, name: str, number: int | None, group: _Group) -> None:
        value = 1 if number is None else number
        if name == "u":
            self._write(chr(value & 0xFFFF), group)
            self._to_skip = group.fallback_chars
        elif name == "uc":
            group.fallback_chars = max(value, 0)
        elif name in _SKIPPED:
            group.is_skipped = True
        elif group.table == "colortbl":
            if name in _PRIMARIES:
                self._colours[self._colour_count][_PRIMARIES.index(name)] = value & 0xFF
        elif group.table:
            if name == ("f" if group.table == "fonttbl" else "s"):
                group.font, group.collected = value, self._names.setdefault((group.table, value), [])
            elif name == "fcharset" and value in _CODE_PAGES:
                self._font_pages[group.font] = _CODE_PAGES[value]
        elif name in _CHARACTERS:
            self._write(_CHARACTERS[name], group)
        elif name in _SIGNS:
            group.story.add(Element(_SIGNS[name]), group.look)
        elif name in _SWITCHES:
            group.look = {**group.look, _SWITCHES[name]: int(value != 0)}
        elif name in _SHIFTS:
            group.look = {**group.look, "vertAlign": _SHIFTS[name]}
        elif name in ("up", "dn"):
            group.look = {
                **group.look,
                "position": (6 if number is None else number) * (1 if name == "up" else -1),
            }
        elif name == "cf":
            group.look = {**group.look, "color": self._colours[value].hex()}
        elif name == "plain":
            group.look, group.font = {}, self._default_font
        elif name == "f":
            group.font = value
        elif name == "deff":
            self._default_font = group.font = value
        elif name in ("ansicpg", "mac", "pc", "pca"):
            self._code_page = {"mac": 10000, "pc": 437, "pca": 850}.get(name, value or 1252)
        else:
            self._layout(name, value, group)

    def _layout(self, name: str, value: int, group: _Group) -> None:
        story = group.story
        match name:
            case "pard":
                group.paragraph, group.depth = {}, 0
            case "s" | "outlinelevel":
                group.paragraph = {**group.paragraph, "pStyle" if name == "s" else "outlineLvl": value}
            case "intbl":
                group.depth = group.depth or 1
            case "itap":
                group.depth = min(max(value, 0), DEPTH_MAX)
            case "par" | "sect" | "\n" | "\r":
                story.end_paragraph(group.paragraph, group.depth, bool(group.look.get("del")))
            case "cell" | "nestcell":
                depth = 1 if name == "cell" else max(group.depth, 2)
                story.end_paragraph(group.paragraph, depth)
                story.end_cell(depth)
            case "row" | "nestrow":
                story.end_row(1 if name == "row" else max(group.depth, 2), self._edges, self._merges)
            case "trowd":
                self._edges, self._merges = [0], []
            case "trleft":
                self._edges[0] = value
            case "cellx":
                self._edges.append(value)
                self._merges.append(self._merge)
                self._merge = {}
            case _ if name in _MERGES:
                self._merge.update([_MERGES[name]])
            case "fftype" | "ffres" | "ffdefres":
                self._form[name] = value
            case _:
                self._destination(name, group)

    def _destination(self, name: str, group: _Group) -> None:
        outer, look, inner = group.story, group.look, Story()
        match name:
            case "fonttbl" | "stylesheet" | "colortbl":
                group.table, group.collected = name, []
            case "pict" | "object" | "mmath":
                outer.add(node("pict", {_THINGS[name]: ""}), look)
                group.is_skipped = True
            case "field":
                self._field, group.on_end = outer.mark_field("begin"), lambda: outer.mark_field("end")
            case "fldinst":
                group.look = {}
            case "fldrslt":
                outer.mark_field("separate")
            case "formfield":
                self._form, self._entries, group.collected, group.on_end = {}, [], [], self._end_form
            case "ffl":
                self._entries.append(collected := list[str]())
                group.collected = collected
            case "atnauthor":
                self._author = group.collected = []
            case "footnote" | "annotation":
                kind = "comment" if name == "annotation" else name
                notes, by = self._parts.parts[f"{kind}s"], "".join(self._author)
                outer.add(node(f"{kind}Reference", id=(id := len(notes))), {"del": look.get("del")})
                self._enter(group, inner, lambda: notes.append(inner.element(kind, id=id, author=by)))
            case "shptxt" | "dptxbxtext":
                outer.add(shape := Element("pict"), look)
                self._enter(group, inner, lambda: shape.append(inner.element("txbxContent")))
            case _ if re.fullmatch("(?:header|footer)[lrf]?", name):
                self._enter(group, inner, lambda: self._parts.add_margin(name[:6], inner))

    def _enter(self, group: _Group, story: Story, on_end: Callable[[], object]) -> None:
        group.story, group.on_end, group.look, group.paragraph, group.depth = story, on_end, {}, {}, 0

    def _end_form(self) -> None:
        if kind := self._form.get("fftype"):
            result = self._form.get("ffres", 25)
            result = self._form.get("ffdefres", 0) if result == 25 else result
            self._field.append(form_field(kind == 1, result, ["".join(entry) for entry in self._entries]))
