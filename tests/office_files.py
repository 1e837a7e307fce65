"""Office files from their XML or their records, for tests that need one exact feature of a format."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Mapping, Sequence
from struct import pack
from xml.sax.saxutils import escape, quoteattr

from tests.document_files import RELATIONS, SCHEMAS

Cell = tuple[str | float | None, str]  # A value and its number format.
_SPACES = {"w": "wordprocessingml/2006/main", "a": "drawingml/2006/main", "p": "presentationml/2006/main"}
_SPACES |= {
    "r": "officeDocument/2006/relationships",
    "m": "officeDocument/2006/math",
    "c": "drawingml/2006/chart",
}
NAMES = " ".join(f'xmlns:{prefix}="{SCHEMAS}/{space}"' for prefix, space in _SPACES.items())
_END, _NONE = 0xFFFFFFFE, 0xFFFFFFFF


def archive(entries: Mapping[str, str | bytes]) -> bytes:
    with zipfile.ZipFile(data := io.BytesIO(), "w") as file:
        for name, content in entries.items():
            file.writestr(zipfile.ZipInfo(name), content)
    return data.getvalue()


def _package(main: str, parts: Mapping[str, str]) -> bytes:
    """Each part is named after its kind, and related to every other under that name. The first is the main one."""
    folder = main.partition("/")[0]

    def relations(targets: Mapping[str, str]) -> str:
        listed = (
            f'<Relationship Id="{id}" Type="{RELATIONS}/{id}" Target="/{to}"/>' for id, to in targets.items()
        )
        return (
            f'<Relationships xmlns="{SCHEMAS}/package/2006/relationships">{"".join(listed)}</Relationships>'
        )

    paths = {kind: f"{folder}/{kind}.xml" for kind in parts}
    entries = {paths[kind]: f"<{kind} {NAMES}>{xml}</{kind}>" for kind, xml in parts.items()}
    entries |= {f"{folder}/_rels/{kind}.xml.rels": relations(paths) for kind in parts}
    return archive({"_rels/.rels": relations({"officeDocument": main}), **entries})


def word(body: str, **parts: str) -> bytes:
    section = "".join(
        f'<w:{one}Reference w:type="default" r:id="{one}"/>' for one in ("header", "footer") if one in parts
    )
    return _package(
        "word/document.xml", {"document": f"<w:body>{body}<w:sectPr>{section}</w:sectPr></w:body>", **parts}
    )


def powerpoint(shapes: str, **parts: str) -> bytes:
    slides = '<p:sldIdLst><p:sldId id="256" r:id="slide"/></p:sldIdLst>'
    slide = f"<p:cSld><p:spTree>{shapes}</p:spTree></p:cSld>"
    return _package("ppt/presentation.xml", {"presentation": slides, "slide": slide, **parts})


def excel(worksheet: str, properties: str = "", state: str = "visible", **parts: str) -> bytes:
    book = f'{properties}<sheets><sheet name="Sums" state="{state}" r:id="worksheet"/></sheets>'
    return _package("xl/workbook.xml", {"workbook": book, "worksheet": worksheet, **parts})


def _codes(rows: Sequence[Sequence[Cell]]) -> list[str]:
    return sorted({code for row in rows for _, code in row})


def xlsx(rows: Sequence[Sequence[Cell]], hidden: set[int]) -> bytes:
    def cell(row: int, column: int, value: str | float | None, code: str) -> str:
        at = f'r="{chr(65 + column)}{row + 1}" s="{codes.index(code)}"'
        if isinstance(value, str):
            return f'<c {at} t="inlineStr"><is><t>{escape(value)}</t></is></c>'
        return "" if value is None else f"<c {at}><v>{value:.17g}</v></c>"

    codes = _codes(rows)
    lines = (
        f'<row r="{at + 1}" hidden="{int(at in hidden)}">{"".join(cell(at, n, *one) for n, one in enumerate(row))}</row>'
        for at, row in enumerate(rows)
    )
    formats = "".join(
        f'<numFmt numFmtId="{164 + at}" formatCode={quoteattr(code)}/>' for at, code in enumerate(codes)
    )
    looks = "".join(f'<xf numFmtId="{164 + at}"/>' for at in range(len(codes)))
    return excel(
        f"<sheetData>{''.join(lines)}</sheetData>",
        styles=f"<numFmts>{formats}</numFmts><cellXfs>{looks}</cellXfs>",
    )


def xlsb(rows: Sequence[Sequence[Cell]], hidden: set[int]) -> bytes:
    def record(kind: int, data: bytes = b"") -> bytes:
        return (
            b"".join(bytes([n & 0x7F | 0x80, n >> 7] if n > 0x7F else [n]) for n in (kind, len(data))) + data
        )

    def text(value: str) -> bytes:
        return pack("<I", len(value)) + value.encode("utf-16-le")

    codes, sheet = _codes(rows), b""
    for at, row in enumerate(rows):
        sheet += record(0, pack("<IIHBBB", at, 0, 300, 0, 0x10 * (at in hidden), 0))
        for column, (value, code) in enumerate(row):
            place = pack("<II", column, codes.index(code))
            if value is not None:
                sheet += (
                    record(6, place + text(value))
                    if isinstance(value, str)
                    else record(5, place + pack("<d", value))
                )
    styles = b"".join(
        record(44, pack("<H", 164 + at) + text(code)) for at, code in enumerate(codes)
    ) + record(617)
    styles += b"".join(record(47, pack("<HH12x", 0, 164 + at)) for at in range(len(codes)))
    listed = "".join(
        f'<Relationship Id="{id}" Type="{RELATIONS}/{id}" Target="{id}.bin"/>'
        for id in ("worksheet", "styles")
    )
    parts = {
        "workbook": record(156, bytes(8) + text("worksheet") + text("Sums")),
        "worksheet": sheet,
        "styles": styles,
    }
    relations = {"xl/_rels/workbook.bin.rels": f"<Relationships>{listed}</Relationships>".encode()}
    return archive({f"xl/{name}.bin": data for name, data in parts.items()} | relations)


def xls(rows: Sequence[Sequence[Cell]], hidden: set[int]) -> bytes:
    def record(kind: int, data: bytes = b"") -> bytes:
        return pack("<HH", kind, len(data)) + data

    def text(value: str) -> bytes:
        return pack("<HB", len(value), 1) + value.encode("utf-16-le")

    codes, sheet = _codes(rows), record(0x809, pack("<HH12x", 0x600, 0x10))
    for at, row in enumerate(rows):
        sheet += record(0x208, pack("<4H4xI", at, 0, len(row), 300, 0x20 * (at in hidden)))
        for column, (value, code) in enumerate(row):
            place = pack("<3H", at, column, codes.index(code))
            if value is not None:
                sheet += (
                    record(0x204, place + text(value))
                    if isinstance(value, str)
                    else record(0x203, place + pack("<d", value))
                )
    book = record(0x809, pack("<HH12x", 0x600, 5)) + record(0x31, bytes(14) + b"\1\0A")
    book += b"".join(record(0x41E, pack("<H", 164 + at) + text(code)) for at, code in enumerate(codes))
    book += b"".join(record(0xE0, pack("<HH16x", 0, 164 + at)) for at in range(len(codes)))
    book += record(0x85, pack("<I2xH", len(book) + 20, 4) + b"Sums") + record(0xA)
    return compound({"Workbook": book + sheet + record(0xA)})


def open_document(kind: str, body: str, styles: str = "") -> bytes:
    names = " ".join(
        f'xmlns:{one}="urn:oasis:names:tc:opendocument:xmlns:{one}:1.0"'
        for one in ("office", "table", "text", "style")
    )
    content = f"<office:automatic-styles>{styles}</office:automatic-styles>"
    content += f"<office:body><office:{kind}>{body}</office:{kind}></office:body>"
    parts = {"content.xml": f"<office:document-content {names}>{content}</office:document-content>"}
    return archive({"mimetype": f"application/vnd.oasis.opendocument.{kind}", **parts})


def ods(rows: Sequence[Sequence[Cell]], hidden: set[int]) -> bytes:
    """A number is shown as the format with red losses shows it: rounded, and without its sign."""

    def cell(value: str | float | None, code: str) -> str:
        if value is None or isinstance(value, str):
            return f"<table:table-cell><text:p>{escape(value or '')}</text:p></table:table-cell>"
        stored = f'office:value-type="{"percentage" if "%" in code else "float"}" office:value="{value!r}"'
        return f"<table:table-cell {stored}><text:p>{abs(value):,.0f}</text:p></table:table-cell>"

    rest = '<table:table-cell table:number-columns-repeated="16000"/></table:table-row>'
    lines = (
        f'<table:table-row table:visibility="{"filter" if at in hidden else "visible"}">'
        f"{''.join(cell(*one) for one in row)}{rest}"
        for at, row in enumerate(rows)
    )
    empty = f'<table:table-row table:number-rows-repeated="1000000">{rest}'
    return open_document(
        "spreadsheet", f'<table:table table:name="Sums">{"".join(lines)}{empty}</table:table>'
    )


def compound(streams: Mapping[str, bytes]) -> bytes:
    """A compound file ([MS-CFB]) of up to 60 KiB. A `/` in a name makes a folder."""
    sectors, table, small, small_table = bytearray(), [0xFFFFFFFD], bytearray(), list[int]()

    def put(data: bytes | bytearray, into: bytearray, chains: list[int], size: int) -> int:
        start, count = len(chains), max(-(-len(data) // size), 1)
        into += data.ljust(count * size, b"\0")
        chains += [*range(start + 1, start + count), _END]
        return start

    def entry(path: str, start: int, size: int) -> bytes:
        folder, _, name = path.rpartition("/")
        later = (
            at for at, one in enumerate(paths) if at > paths.index(path) and one.rpartition("/")[0] == folder
        )
        inner = (at for at, one in enumerate(paths) if one and one.rpartition("/")[0] == path)
        kind, label = (
            2 if path in streams else 1 if path else 5,
            f"{name or 'Root Entry'}\0".encode("utf-16-le"),
        )
        right = next(later, _NONE) if path else _NONE
        return pack(
            "<64sHBB3I36xIQ", label, len(label), kind, 1, _NONE, right, next(inner, _NONE), start, size
        )

    paths = list(dict.fromkeys(["", *(one.rpartition("/")[0] for one in streams), *streams]))
    starts = {
        path: put(data, small, small_table, 64) if len(data) < 4096 else put(data, sectors, table, 512)
        for path, data in streams.items()
    }
    entries = [entry("", put(small, sectors, table, 512), len(small))]
    entries += [entry(path, starts.get(path, 0), len(streams.get(path, b""))) for path in paths[1:]]
    directory = put(b"".join(entries), sectors, table, 512)
    listed = put(pack(f"<{len(small_table)}I", *small_table).ljust(512, b"\xff"), sectors, table, 512)
    fields = (0x3E, 3, 0xFFFE, 9, 6, 1, directory, 4096, listed, len(table) - listed, _END, 0, 0)
    header = pack("<8s16x5H10x2I4x6I", bytes.fromhex("d0cf11e0a1b11ae1"), *fields)
    return header.ljust(512, b"\xff") + pack(f"<{len(table)}I", *table).ljust(512, b"\xff") + sectors


def doc(*runs: tuple[str, str], header: str = "") -> bytes:
    """A file of Word 97. A run has its modifiers in hexadecimal form; one that ends a paragraph has that paragraph's."""

    def page(items: list[tuple[int, bytes]], entry_bytes: int) -> bytes:
        head, tail = pack(f"<{len(items) + 1}I", 2048, *(end for end, _ in items)), b""
        start = -(-(len(head) + len(items) * entry_bytes) // 2) * 2
        for _, properties in items:
            head += bytes([(start + len(tail)) // 2]).ljust(entry_bytes, b"\0")
            tail += properties + bytes(len(properties) % 2)
        return (head.ljust(start, b"\0") + tail).ljust(511, b"\0") + bytes([len(items)])

    text, characters, paragraphs = "", [], []
    for part, modifiers in [*runs, (f"{header}\r", "")]:
        text, data = text + part, bytes.fromhex(modifiers)
        if part.endswith(("\r", "\x07")):
            data = bytes(2) + data + bytes(len(data) % 2)
            paragraphs.append((2048 + 2 * len(text), bytes([0, len(data) // 2]) + data))
            data = b""
        characters.append((2048 + 2 * len(text), bytes([len(data)]) + data))
    size, font = len(header) + 1, bytes(39) + "Symbol\0".encode("utf-16-le")
    structures = {11: pack("<9I", *[0] * 7, size, size), 12: pack("<3I", 0, 0, 2), 13: pack("<3I", 0, 0, 3)}
    structures |= {15: pack("<HHB", 1, 0, len(font)) + font, 33: pack("<B3I2xI2x", 2, 16, 0, len(text), 2048)}
    main, table = bytearray(pack("<HH72x3I", 0xA5EC, 0xC1, len(text) - size, 0, size).ljust(1024, b"\0")), b""
    for number, data in structures.items():
        main[0x9A + 8 * number : 0xA2 + 8 * number] = pack("<II", len(table), len(data))
        table += data
    stream = bytes(main) + page(characters, 1) + page(paragraphs, 13) + text.encode("utf-16-le")
    return compound({"WordDocument": stream, "0Table": table})
