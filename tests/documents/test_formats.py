"""Documents keep their numbers, each with its sign, row and column, and name what their text lacks."""

from __future__ import annotations

import io
import random
import re
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing
from decimal import Decimal
from email.message import EmailMessage

import pytest

from aip import File
from aip.documents import Document, Reader, Unreadable, mime_of
from aip.documents.formats.cell_values import cell_text
from aip.documents.formats.markup import SIDE_BY_SIDE
from tests import office_files as office
from tests.document_files import docx, pdf, xlsx
from tests.office_files import Cell, excel, word

Read = Callable[..., Document]
FORMATS = [
    *(
        "General",
        "0",
        "#,##0.00;[Red]#,##0.00",
        "#,##0;(#,##0)",
        '#,##0,"K"',
        '0.0,," m"',
        ";;;",
        "0%",
        "0.00%;[Red]0.00%",
    ),
    *(
        "0.00E+00",
        "# ?/?",
        "[$€-407] #,##0.00",
        '#,##0.00 "CHF"',
        '0.00" Dr";0.00" Cr"',
        "@",
        '[>1000]0,"k";0',
        "# ##0",
    ),
    '_("$"* #,##0_);_("$"* \\(#,##0\\);_("$"* "-"_);_(@_)',
]
SUPER, SUB = '<w:vertAlign w:val="superscript"/>', '<w:vertAlign w:val="subscript"/>'


@pytest.fixture(scope="module")
def read() -> Iterator[Read]:
    with closing(Reader()) as reader:
        yield lambda data, name="": reader.read(data, name)


def run(text: str, look: str = "") -> str:
    return f"<w:r><w:rPr>{look}</w:rPr><w:t>{text}</w:t></w:r>"


def para(*runs: str, look: str = "") -> str:
    return (
        f"<w:p><w:pPr>{look}</w:pPr>{''.join(one if one.startswith('<') else run(one) for one in runs)}</w:p>"
    )


def table(*rows: list[str]) -> str:
    cells = (
        "".join(f"<w:tc>{one if one.startswith('<') else para(one)}</w:tc>" for one in row) for row in rows
    )
    return f"<w:tbl>{''.join(f'<w:tr>{one}</w:tr>' for one in cells)}</w:tbl>"


def field(instruction: str, result: str = "", data: str = "") -> str:
    begin, separate, end = (f'<w:r><w:fldChar w:fldCharType="{one}">' for one in ("begin", "separate", "end"))
    close = "</w:fldChar></w:r>"
    shown = f"{separate}{close}{run(result)}" if result else ""
    return f"{begin}<w:ffData>{data}</w:ffData>{close}<w:r><w:instrText>{instruction}</w:instrText></w:r>{shown}{end}{close}"


def cells_of(text: str) -> dict[tuple[str, str], str]:
    """The cells of the only table, by the names of their row and column."""
    header, _, *rows = (
        [one.strip() for one in line.split("|")[1:-1]] for line in text.splitlines() if line[:1] == "|"
    )
    return {(row[0], name): one for row in rows for name, one in zip(header[1:], row[1:], strict=True)}


def lacks(document: Document) -> str:
    return "\n".join(one.what for one in document.left_out)


def cause_of(read: Read, data: bytes, name: str = "") -> str:
    with pytest.raises(Unreadable) as caught:
        read(data, name)
    return caught.value.details["cause"]


# Seeded ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("write", [office.xlsx, office.xls, office.xlsb, office.ods])
def test_a_workbook_gives_each_stored_value_at_its_place(
    write: Callable[[list[list[Cell]], set[int]], bytes], read: Read, thorough: bool
) -> None:
    for seed in range(200 if thorough else 10):
        rng, known = random.Random(seed), {}
        columns = ["Debit", "Credit", "Rate", "Rest"][: rng.randint(2, 4)]
        rows: list[list[Cell]] = [[(one, "General") for one in ("Item", *columns)]]
        for at in range(rng.randint(2, 12)):
            for column in columns:
                value = Decimal(rng.randint(-(10**14), 10**14) // 10 ** rng.randint(0, 14)).scaleb(
                    -rng.randint(0, 9)
                )
                known[f"item {at}", column] = value if rng.random() < 0.8 else None
            values = (known[f"item {at}", one] for one in columns)
            rows.append(
                [
                    (f"item {at}", "General"),
                    *((None if one is None else float(one), rng.choice(FORMATS)) for one in values),
                ]
            )
        hidden = {at for at in range(1, len(rows)) if rng.random() < 0.2}
        found = cells_of(read(write(rows, hidden)).text)
        for place, value in known.items():
            number = re.fullmatch(r"(-?[\d.]+)(%?)(?: \D+)?", found[place])
            assert (
                Decimal(number[1]) / (100 if number[2] else 1) if number else found[place] or None
            ) == value, (seed, place)
        assert {row for (row, _), text in found.items() if text == "[hidden row]"} == {
            f"item {at - 1}" for at in hidden
        }, seed


def test_a_word_table_gives_each_value_at_its_place(read: Read, thorough: bool) -> None:
    def sign(code: str) -> str:
        return f'<w:r><w:sym w:font="Symbol" w:char="{code}"/></w:r>'

    forms: list[Callable[[int, int], tuple[str, str]]] = [
        lambda a, b: ("", ""),
        lambda a, b: (run("-") + run(f"{a}") + run(f".{b}"), f"-{a}.{b}"),
        lambda a, b: (f"{run(f'{a}')}<w:r><w:noBreakHyphen/></w:r>{run(f'{b}')}", f"{a}-{b}"),
        lambda a, b: (f"<w:r><w:noBreakHyphen/></w:r>{run(f'{a}')}", f"-{a}"),
        lambda a, b: (sign("F02D") + run(f"{a} ") + sign("F06D") + run("g"), f"-{a} µg"),
        lambda a, b: (run("\uf0b3", '<w:rFonts w:ascii="Symbol"/>') + run(f"{a}"), f"≥{a}"),
        lambda a, b: (run(f"{a}") + run("-", SUPER) + run("3", SUPER), f"{a}⁻³"),
        lambda a, b: (run(f"{a}") + run("x", SUB), f"{a}_(x)"),
        lambda a, b: (
            f"<w:del><w:r><w:delText>{a}</w:delText></w:r></w:del><w:ins>{run(f'{b}')}</w:ins>",
            f"{b}",
        ),
        lambda a, b: (f"<w:moveFrom>{run(f'{a}')}</w:moveFrom><w:moveTo>{run(f'{b}')}</w:moveTo>", f"{b}"),
        lambda a, b: (run(f"{a}", "<w:strike/>") + run(f"{b}"), f"~~{a}~~{b}"),
        lambda a, b: (run(f"{a}") + run(f"{b}", "<w:vanish/>"), f"{a}"),
        lambda a, b: (field(f"= {a} * 2", f"-{b}"), f"-{b}"),
        lambda a, b: (f"<w:sdt><w:sdtPr/><w:sdtContent>{run(f'-{a}')}</w:sdtContent></w:sdt>", f"-{a}"),
    ]
    for seed in range(200 if thorough else 10):
        rng, columns = random.Random(seed), ("Debit", "Credit", "Dose")
        names = [f"item {at}" for at in range(rng.randint(1, 12))]
        known = {
            (row, one): rng.choice(forms)(rng.randint(1, 9999), rng.randint(1, 99))
            for row in names
            for one in columns
        }
        rows = ([row, *(para(known[row, one][0]) for one in columns)] for row in names)
        found = cells_of(read(word(table(["Item", *columns], *rows))).text)
        assert found == {place: text for place, (_, text) in known.items()}, seed


# Excel -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "code", "text"),
    [
        (0.1 + 0.2, "General", "0.3"),
        (1 / 3, "0.00", "0.3333333333333333"),
        (-0.07, "0%", "-7%"),
        (-5, "[$€-407] #,##0.00", "-5.00 €"),
        (1234567, '"$"#,##0,"K"', "1234567 $"),
        (1e-9, "0.00E+00", "0.000000001"),
        (42, "00000", "00042"),
        (42, '"INV-"0000', "INV-0042"),
        (1, '"Yes";;"No"', "1 (Yes)"),
        (3, '0 "days"', "3 days"),
        (45352, "d/m/yy", "2024-03-01"),
        (45352, "DD.MM.YYYY", "2024-03-01"),
        (45352.5, "[$-409]mmm\\-yy;@", "2024-03-01 12:00:00"),
        (0.75, "h:mm AM/PM", "18:00:00"),
        (-1.5, "[h]:mm", "-36:00:00"),
        (-1, "yyyy", "-1"),
    ],
)
def test_number_format_never_changes_a_cells_value(value: float, code: str, text: str) -> None:
    assert cell_text(value, code) == text


def row(number: int, *values: str | float | None) -> str:
    cells = (
        "<c/>"
        if one is None
        else f'<c t="str"><v>{one}</v></c>'
        if isinstance(one, str)
        else f"<c><v>{one}</v></c>"
        for one in values
    )
    return f'<row r="{number}">{"".join(cells)}</row>'


def test_a_sheet_has_its_titles_tables_and_merges(read: Read) -> None:
    rows = [
        row(1, "Report"),
        row(3, "Branch", 2024, None),
        row(4, None, "Q1", "Q2"),
        row(5, "North", 1, 2),
        row(6, None, None, 4),
    ]
    rows += [row(8, "South", 5, 6), row(10, "Rates"), row(11, "Code", "Rate"), row(12, "A|B", 7)]
    merges = "".join(f'<mergeCell ref="{one}"/>' for one in ("A1:C1", "A3:A4", "B3:C3", "A5:A6", "B5:B6"))
    assert read(excel(f"<sheetData>{''.join(rows)}</sheetData><mergeCells>{merges}</mergeCells>")).text == (
        "## Sums\n\nReport\n\n| Branch | 2024 / Q1 | 2024 / Q2 |\n| --- | --- | --- |\n| North | 1 | 2 |\n"
        "| North | [merged with above] | 4 |\n| South | 5 | 6 |\n\nRates\n\n| Code | Rate |\n| --- | --- |\n| A\\|B | 7 |"
    )


def sheet(read: Read, *rows: tuple[str | float | None, ...], merges: str = "") -> Document:
    cells = "".join(row(number, *values) for number, values in enumerate(rows, 1) if values)
    merged = "".join(f'<mergeCell ref="{one}"/>' for one in merges.split())
    return read(excel(f"<sheetData>{cells}</sheetData><mergeCells>{merged}</mergeCells>"))


def headers_of(document: Document) -> list[str]:
    return re.findall(r"(?m)^\| (.*) \|\n\| ---", document.text)


@pytest.mark.parametrize(
    ("rows", "headers"),
    [
        ([("Rent", 800), ("Fee", 5)], [" | "]),
        ([("Rent", 2000), ("Fee", 5)], [" | "]),
        ([("2024-03-01", "Rent"), ("2024-03-02", "Fee")], [" | "]),
        ([("Name:", "Ann"), ("Sum:", 5)], [" | "]),
        ([("Item", 2024), ("Fee", 5)], ["Item | 2024"]),
        ([("Item", 1, 2, 3), ("Fee", 5, 6, 7)], ["Item | 1 | 2 | 3"]),
        ([("Item", "Net", "19%"), ("Fee", 5, 1)], ["Item | Net | 19%"]),
        (
            [("Buyer", "Alder"), ("Item", "Qty", "Price"), ("Lamp", 2, 40)],
            ["Buyer | Alder", "Item | Qty | Price"],
        ),
        ([("Item", "A", "B"), ("x", 1, 2), (), ("y", "n/a", "-"), ("z", 3, 4)], ["Item | A | B"]),
        (
            [("Item", "A", "B"), ("x", 1, 2), (), ("Who", "Role", "Town"), ("Ann", "a", "b")],
            ["Item | A | B", "Who | Role | Town"],
        ),
    ],
)
def test_only_names_head_the_columns_of_a_sheet(
    rows: list[tuple[str | float, ...]], headers: list[str], read: Read
) -> None:
    document = sheet(read, *rows)
    assert (headers_of(document), document.left_out) == (headers, ())
    assert all(f"| {' | '.join(map(str, one))} |" in document.text for one in rows if one)


def test_a_second_table_has_its_own_header_of_two_rows(read: Read) -> None:
    rows = [("Item", "A", "B"), ("x", 1, 2), (), ("Town", "Sales"), (None, "Q1", "Q2"), ("Ulm", 3, 4)]
    assert headers_of(sheet(read, *rows, merges="A4:A5 B4:C4"))[1] == "Town | Sales / Q1 | Sales / Q2"


def test_possible_header_row_gets_a_warning(read: Read) -> None:
    close = sheet(read, ("Item", "Debit", "Credit"), ("x", 1, 2), ("Town", "Rate", "Days"), ("Ulm", 3, 4))
    assert lacks(close).startswith("Sheet Sums: Row 3 may be the header of another table.")
    apart = sheet(read, ("Town", "Sales"), ("Ulm", 1), (), ("Bonn", "Closed"), ("Kiel", 3))
    assert lacks(apart).startswith("Sheet Sums: Row 4 is taken for the header of another table.")


def test_a_row_of_text_after_a_gap_may_be_a_header(read: Read) -> None:
    document = sheet(read, ("Who", "Role"), ("Ann", "a"), (), ("Room", "Deputy"), ("North", "Eva"))
    assert headers_of(document) == ["Who | Role"]
    assert lacks(document).startswith("Sheet Sums: Row 4 may be the header of another table.")


@pytest.mark.parametrize(
    ("rows", "second"),
    [
        ([("Source", "In", None, "Purpose", "Out"), ("Sales", 9, None, "Rent", 8)], "Purpose"),
        ([("Source", "In", "Purpose", "Out"), ("Sales", 9, "Rent", 8), ("Grants", 5, "Post", 6)], "Purpose"),
        ([("Who", "Role", "Who", "Town"), ("Ann", "a", "Bob", "Ulm")], "Who"),
        ([("Guests", None, "Rooms"), ("Ann", None, "North")], "Rooms"),
        ([("Kg", "Fee", None, "Km", "Toll"), (1, 5, None, 10, 7)], "Km"),
        ([("Item", "Sum"), ("a", 1, None, "Code", "Rate"), ("b", 2, None, "A", 7), ("c", 3)], "Code"),
        ([("Item", "Qty", "Unit", "Price"), ("Pens", 2, "box", 4), ("Ink", 1, "box", 6)], ""),
        ([("Item", None, "Plan", None, "Actual"), ("Rent", None, 8, None, 9), (None, None, 8, None, 9)], ""),
        ([("Name:", None, "Ann"), ("Town:", None, "Ulm")], ""),
        ([("Item", "Sum", None, "in EUR"), ("Rent", 8)], ""),
    ],
)
def test_tables_that_may_stand_side_by_side_in_a_sheet_get_a_warning(
    rows: list[tuple[str | float | None, ...]], second: str, read: Read
) -> None:
    assert lacks(sheet(read, *rows)) == (second and f"Sheet Sums: {SIDE_BY_SIDE.format(second)}")


def test_a_merged_amount_that_looks_like_a_year_is_given_once(read: Read) -> None:
    rows = [("Year", "Flat", "Rent"), (2024, "a", 2000), (None, "b"), (2025, "c", 900)]
    assert "| 2024 | b | [merged with above] |" in sheet(read, *rows, merges="A2:A3 C2:C3").text


@pytest.mark.parametrize("write", [office.xlsx, office.xls, office.xlsb])
def test_format_that_scales_or_negates_a_number_gets_a_warning(
    write: Callable[[list[list[Cell]], set[int]], bytes], read: Read
) -> None:
    def said(code: str) -> str:
        return lacks(read(write([[("USD thousands", "General")], [(1234567, code)]], set())))

    assert "shows some numbers in thousands or millions" in said("#,##0,")
    assert "shows some numbers with the opposite sign" in said("(#,##0);#,##0")
    for code in ("#,##0.00", "#,##0;(#,##0)", "(000) 000-0000", "d.m.yyyy", FORMATS[-1]):
        assert "shows" not in said(code), code


def test_a_sheet_marks_what_is_hidden_failed_or_not_calculated(read: Read) -> None:
    cells = '<c><f>SUM(B1:B2)</f><v/></c><c t="e"><v>#DIV/0!</v></c><c s="1"><v>0</v></c><c><f>1+1</f><v>0</v></c>'
    document = read(
        excel(
            f'<cols><col min="2" max="2" hidden="1"/></cols><sheetData>{row(1, *"abcd")}<row>{cells}</row></sheetData>',
            '<workbookPr date1904="1"/><calcPr fullCalcOnLoad="1"/>',
            "veryHidden",
            styles='<cellXfs><xf/><xf numFmtId="14"/></cellXfs>',
            comments='<comment ref="B2"><text><t>Ask Ann</t></text></comment>',
            drawing="<pic/>",
        )
    )
    assert document.pages[0].startswith("## Sums [hidden sheet]\n\n| a | b [hidden column] | c | d |")
    assert (
        "| [not calculated: =SUM(B1:B2)] | #DIV/0! [comment: Ask Ann] | 1904-01-01 | [not calculated: =1+1] |"
        in document.text
    )
    assert lacks(document).startswith("2 formulas are without a value")
    assert document.text.endswith("\n- 1 picture is not read (sheet Sums).")


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("first_has_a_font", [False, True])
@pytest.mark.parametrize(
    ("font", "first", "second", "text"),
    [("<strike/>", "30", " 60", "~~30~~ 60"), ('<name val="Symbol"/>', "50 m", "g", "50 µg")],
)
def test_a_cells_font_does_not_reach_a_run_that_has_its_own(
    font: str, first: str, second: str, text: str, first_has_a_font: bool, is_shared: bool, read: Read
) -> None:
    runs = f"<r>{f'<rPr>{font}</rPr>' * first_has_a_font}<t>{first}</t></r><r><rPr/><t>{second}</t></r>"
    cell = '<c s="1" t="s"><v>0</v></c>' if is_shared else f'<c s="1" t="inlineStr"><is>{runs}</is></c>'
    styles = f'<fonts><font/><font>{font}</font></fonts><cellXfs><xf/><xf fontId="1"/></cellXfs>'
    data = excel(f"<sheetData><row>{cell}</row></sheetData>", styles=styles, sharedStrings=f"<si>{runs}</si>")
    assert headers_of(read(data)) == [text]


def test_a_short_file_cannot_repeat_a_cell_without_end(read: Read) -> None:
    cell = '<table:table-cell table:number-columns-repeated="9999"><text:p>a</text:p></table:table-cell>'
    sheet = f'<table:table><table:table-row table:number-rows-repeated="999999">{cell}</table:table-row></table:table>'
    assert cause_of(read, office.open_document("spreadsheet", sheet)) == "bomb"


# Word and PowerPoint ---------------------------------------------------------------------------------------------------------


def test_clauses_have_their_numbers(read: Read) -> None:
    levels = "".join(
        f'<w:lvl w:ilvl="{at}"><w:start w:val="{start}"/><w:numFmt w:val="{kind}"/><w:lvlText w:val="{text}"/></w:lvl>'
        for at, (start, kind, text) in enumerate(
            [(4, "decimal", "§ %1"), (1, "decimal", "%1.%2"), (1, "lowerRoman", "(%3)")]
        )
    )
    numbering = f'<w:abstractNum w:abstractNumId="0">{levels}</w:abstractNum>'
    numbering += '<w:num w:numId="1"><w:abstractNumId w:val="0"/></w:num>'
    styles = '<w:style w:styleId="H"><w:name w:val="heading 1"/><w:pPr><w:numPr><w:numId w:val="1"/></w:numPr></w:pPr></w:style>'
    heading, (second, third) = (
        '<w:pStyle w:val="H"/>',
        (f'<w:numPr><w:ilvl w:val="{at}"/><w:numId w:val="1"/></w:numPr>' for at in (1, 2)),
    )
    deleted = para(f"<w:del>{run('x')}</w:del>", look=f"{second}<w:rPr><w:del/></w:rPr>")
    body = [
        para("Price", look=heading),
        deleted,
        *(para("a", look=one) for one in (second, third, third, second, heading, second)),
    ]
    document = read(word("".join(body), numbering=numbering, styles=styles))
    lines = [one.strip() for one in document.pages[0].split("\n\n")]
    assert lines == ["# § 4 Price", "4.1 a", "(i) a", "(ii) a", "4.2 a", "# § 5 a", "5.1 a"]
    assert "tracked deletion" in lacks(document)


def test_word_text_boxes_and_other_side_content_are_read(read: Read) -> None:
    box = f"<w:txbxContent>{para('Due 1 May')}</w:txbxContent>"
    forms = f"<Choice><w:drawing>{box}</w:drawing></Choice><Fallback><w:pict>{box}</w:pict></Fallback>"
    shape = f"<w:r><AlternateContent>{forms}</AlternateContent></w:r>"
    notes = '<w:r><w:footnoteReference w:id="7"/><w:commentReference w:id="0"/></w:r>'
    document = read(
        word(
            para("Total 900", notes, shape, "<w:r><w:object/><w:drawing><pic/></w:drawing></w:r>"),
            header=para("Invoice 4711"),
            footer=para("Account 555"),
            footnotes=f'<w:footnote w:id="7">{para("Net")}</w:footnote>',
            comments=f'<w:comment w:id="0" w:author="Ann">{para("Too much")}</w:comment>',
        )
    )
    assert document.pages[0].split("\n\n") == [
        *("[page header: Invoice 4711]", "Total 900[^1][^c1]", "Due 1 May", "[^1]: Net"),
        *("[^c1]: Comment by Ann: Too much", "[page footer: Account 555]"),
    ]
    assert lacks(document) == "1 embedded object is not read.\n1 picture is not read."
    assert cause_of(read, word(para("<w:r><w:drawing><pic/></w:drawing></w:r>"))) == "scan"


def test_red_numbers_and_tracked_insertions_are_named(read: Read) -> None:
    red = '<w:color w:val="FF0000"/>'
    rows = (["Item", "Net"], ["a", para(run("1,200.00", red))], ["b", para(run("-5", red))], ["c", "7"])
    assert lacks(read(word(table(*rows) + para(f"<w:ins>{run('not')}</w:ins>")))).splitlines() == [
        "1 tracked insertion is read as if accepted.",
        "These numbers are red, which may mean a loss: 1,200.00. The text does not show that.",
    ]
    page = b'<table><tr><th>a<th>b<tr><td style="background-color:red">7<td><font color="#C00000">800</font></table>'
    assert "a loss: 800." in lacks(read(page, "a.html"))
    page = b'<table><tr><th>a<th>b<tr><td>7<td style="color: rgb(255, 0, 0)">800 EUR</table>'
    assert "a loss: 800 EUR." in lacks(read(page, "a.html"))


RED = "These numbers are red, which may mean a loss: 800. The text does not show that."
INSERTION = "1 tracked insertion is read as if accepted."


def test_rtf_and_word_97_name_red_numbers_and_insertions(read: Read) -> None:
    start = rb"{\rtf1{\colortbl;\red0\green0\blue255;\red255\green0\blue0;}\trowd\cellx9\cellx99\intbl "
    rows = rb"{\cf2 Net}\cell{\cf1 7}\cell\row{\cf2 800}\cell{\cf2 -5}\cell\row\pard "
    document = read(start + rows + rb"Do {\revised n{\cf1 ot} }pay\par}")
    assert (document.pages[0][-10:], lacks(document).splitlines()) == ("Do not pay", [INSERTION, RED])
    assert not read(start + rows.replace(b"cf2", b"cf0") + b"}").left_out
    cell, row_end = ("\x07", "162401"), ("\x07", "162401 172401")
    for red in ("422a06", "7068 c0000000"):
        data = office.doc(("7", "422a02"), cell, ("800", red), cell, row_end, ("not", "010801"), ("\r", ""))
        assert lacks(read(data)).splitlines() == [INSERTION, RED]


@pytest.mark.parametrize("kind", ["text", "spreadsheet", "presentation"])
@pytest.mark.parametrize("family", ["table-cell", "paragraph", "text"])
def test_open_documents_name_red_numbers(kind: str, family: str, read: Read) -> None:
    style = f'<style:style style:name="R" style:family="{family}"><style:text-properties color="#ff0000"/></style:style>'
    cell = (
        '<table:table-cell table:style-name="{0}"><text:p text:style-name="{0}">'
        '<text:span text:style-name="{0}">{1}</text:span></text:p></table:table-cell>'
    )
    cells = cell.format("", "7") + cell.format("R", "800") + cell.format("R", "-5")
    body = f"<table:table><table:table-row>{cells}</table:table-row></table:table>"
    assert lacks(read(office.open_document(kind, body, style))) == RED
    changes = "<table:tracked-changes><table:insertion/><table:cell-content-change/></table:tracked-changes>"
    assert lacks(read(office.open_document(kind, changes + body))).splitlines() == [
        INSERTION,
        "1 tracked change is read as if accepted.",
    ]


@pytest.mark.parametrize("colour", ['rgb="FFFF0000"', 'indexed="10"'])
def test_a_red_font_in_a_workbook_is_named(colour: str, read: Read) -> None:
    with zipfile.ZipFile(io.BytesIO(xlsx([7, 800, -5]))) as source:
        parts = {name: source.read(name).decode() for name in source.namelist()}
    parts = {name: re.sub("<c>(?=<v>[8-])", '<c s="1">', text) for name, text in parts.items()}
    fonts = f"<fonts><font/><font><color {colour}/></font></fonts>"
    parts["xl/styles.xml"] = f'<styleSheet>{fonts}<cellXfs><xf/><xf fontId="1"/></cellXfs></styleSheet>'
    assert lacks(read(office.archive(parts))) == RED


def test_a_form_gives_its_answers(read: Read) -> None:
    def control(properties: str) -> str:
        return f"<w:sdt><w:sdtPr>{properties}</w:sdtPr><w:sdtContent>{run('0.00')}</w:sdtContent></w:sdt>"

    choices = '<w:ddList><w:result w:val="1"/><w:listEntry w:val="EUR"/><w:listEntry w:val="USD"/></w:ddList>'
    half = "<m:oMath><m:f><m:num><m:r><m:t>1</m:t></m:r></m:num><m:den><m:r><m:t>2</m:t></m:r></m:den></m:f></m:oMath>"
    fields = {
        field("FORMCHECKBOX", data='<w:checkBox><w:default w:val="0"/><w:checked/></w:checkBox>'): "☒",
        field("FORMDROPDOWN", data=choices): "USD",
        control('<w:checkbox><w:checked w:val="0"/></w:checkbox>'): "☐",
        control("<w:showingPlcHdr/>"): "[not filled in: 0.00]",
        '<w:r><w:sym w:font="Wingdings" w:char="F0FE"/></w:r>': "☑",
        '<w:r><w:sym w:font="Other" w:char="F041"/></w:r>': "\ufffd",
        half: "(1/2)",
    }
    document = read(word("".join(map(para, fields))))
    assert document.pages[0].split("\n\n") == list(fields.values())
    assert "1 sign is unknown" in lacks(document)


def test_merged_and_inner_tables_keep_their_columns(read: Read) -> None:
    def merged(look: str, text: str = "") -> str:
        return f"<w:tcPr>{look}</w:tcPr>{para(text)}"

    rows = [
        ["Item", "Debit", "Credit"],
        [merged('<w:vMerge w:val="restart"/>', "Rent"), merged('<w:gridSpan w:val="2"/>', "5")],
    ]
    rows.append([merged("<w:vMerge/>"), "", table(["a", "b"], ["1", "2"])])
    assert read(word(table(*rows))).text.splitlines()[2:] == [
        *("| Rent | 5 | [merged with left] |", "| Rent |  | [see the inner table of row 3, column 3] |", ""),
        *("[inner table of row 3, column 3]", "", "| a | b |", "| --- | --- |", "| 1 | 2 |"),
    ]


OLD_WORD = (
    "[page header: No. 7]\n\n10-15 days, 50 µg, 10³, pay 60\n\n| Debit | Credit |\n| --- | --- |\n|  | 5 |"
)


def test_word_97_is_read_like_a_later_version(read: Read) -> None:
    cell, row_end = ("\x07", "162401"), ("\x07", "162401 172401")
    document = read(
        office.doc(
            *(
                ("10\x1e15 days, 50 ", ""),
                ("(", "096a 0000 6df0"),
                ("g, 10", ""),
                ("3", "482a01"),
                (", pay ", ""),
            ),
            *(("30", "000801"), ("\x13 = 2*30 \x1460\x15\x01\r", "")),
            *(("Debit", ""), cell, ("Credit", ""), cell, row_end, cell, ("5", ""), cell, row_end),
            header="No. 7",
        )
    )
    assert document.pages == (OLD_WORD,)
    assert [one.what[:9] for one in document.left_out] == ["1 tracked", "1 picture"]


def test_rtf_is_read_like_word(read: Read) -> None:
    start = rb"{\rtf1\ansi{\fonttbl{\f0 Arial;}{\f1\fcharset2 Symbol;}{\f2\fcharset238 Arial;}}"
    body = rb"""{\header No. 7\par}10\_15 days, 50 {\f1 m}g, 10{\super 3}, pay {\deleted 30}{\*\unknown 1}
{\field{\*\fldinst = 2*30}{\fldrslt 60}}{\pict 00ff}\par
\trowd\cellx9\cellx99\intbl Debit\cell Credit\cell\row\cell 5\cell\row}"""
    assert read(start + body).pages == (OLD_WORD,)
    box = rb"{\field{\*\fldinst FORMCHECKBOX{\*\formfield{\fftype1\ffres1}}}{\fldrslt}}"
    document = read(start + box + rb"{\f2 z\'b3} \'80\u8722?5{\footnote Net}")
    assert (document.pages[0], lacks(document)) == ("☒zł €−5[^1]\n\n[^1]: Net", "The file is cut short.")


def test_an_irregular_file_is_read_with_a_warning(read: Read) -> None:
    with zipfile.ZipFile(io.BytesIO(docx("Total 900"))) as file:
        parts = {name: file.read(name) for name in file.namelist()}
    document = read(office.archive({**parts, "word/numbering.xml": "<broken"}))
    assert document.pages == ("Total 900",)
    assert "read only roughly" in lacks(document)


def test_a_slide_has_its_title_chart_and_notes(read: Read) -> None:
    def shape(role: str, runs: str) -> str:
        return f'<p:sp><p:nvSpPr><p:nvPr><p:ph type="{role}"/></p:nvPr></p:nvSpPr><p:txBody><a:p>{runs}</a:p></p:txBody></p:sp>'

    ten, cubed = "<a:r><a:t>10</a:t></a:r>", '<a:r><a:rPr baseline="30000"/><a:t>3</a:t></a:r>'
    points = '<c:cat><c:pt idx="0"><c:v>May</c:v></c:pt></c:cat>'
    points += '<c:val><c:numCache><c:pt idx="0"><c:v>-2.5</c:v></c:pt></c:numCache></c:val>'
    shapes = (
        shape("body", ten + cubed)
        + shape("title", "<a:r><a:t>Plan</a:t></a:r>")
        + '<c:chart r:id="chart"/><p:pic/>'
    )
    document = read(
        office.powerpoint(
            shapes, chart=f"<c:ser><c:tx><c:v>Net</c:v></c:tx>{points}</c:ser>", notesSlide=shape("body", ten)
        )
    )
    assert document.pages[0].split("\n\n") == [
        *(
            "## Slide 1: Plan",
            "10³",
            "[chart]",
            "|  | Net |\n| --- | --- |\n| May | -2.5 |",
            "[speaker's notes]",
            "10",
        )
    ]
    assert "1 picture is not read (slide 1)." in lacks(document)


@pytest.mark.parametrize("font", ["sym", "latin"])
def test_a_slide_has_the_signs_of_a_symbol_font(font: str, read: Read) -> None:
    runs = (
        f'<a:r><a:rPr><a:{font} typeface="Symbol"/></a:rPr><a:t>50 \uf06d</a:t></a:r><a:r><a:t>g</a:t></a:r>'
    )
    shape = f"<p:sp><p:txBody><a:p>{runs}</a:p></p:txBody></p:sp>"
    assert read(office.powerpoint(shape)).text == "## Slide 1\n\n50 µg"


def test_an_open_document_text_has_its_superscripts_and_list_numbers(read: Read) -> None:
    styles = (
        '<style:style style:name="T" style:family="text"><style:text-properties style:text-position="super 58%"/></style:style>'
        '<text:list-style style:name="L"><text:list-level-style-number text:level="1" style:num-format="a" style:num-suffix=")"/>'
        "</text:list-style>"
    )
    item = '<text:list-item><text:p>10<text:span text:style-name="T">3</text:span></text:p></text:list-item>'
    body = (
        f'<text:h text:outline-level="2">Terms</text:h><text:list text:style-name="L">{item * 2}</text:list>'
    )
    assert read(office.open_document("text", body, styles)).text == "## Terms\n\na) 10³\n\nb) 10³"


# Text, HTML and mail ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "encoding"),
    [("Köln;£4", "cp1252"), ("Łódź", "cp1250"), ("Иван", "cp1251"), ("東京", "cp932"), ("Köln", "utf-16-le")],
)
def test_text_in_an_undeclared_encoding_is_refused(text: str, encoding: str, read: Read) -> None:
    assert cause_of(read, f"name;sum\n{text};120".encode(encoding), "a.csv") == "encoding"
    assert cause_of(read, f"<html><p>{text}".encode(encoding), "a.html") == "encoding"


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.html", b"<meta charset=latin1><p>K\xf6ln \x80"),
        ("a.html", '<!-- <meta charset=latin1> --><meta name=a content="charset=koi8-r"><p>Köln €'.encode()),
        ("a.html", File("a.html", "<meta charset=latin1><p>Köln €").data),
        ("a.html", "<meta charset=utf-16><p>Köln €".encode()),
        ("a.html", "<meta charset=latin1><p>Köln €".encode("utf-8-sig")),
        ("a.xml", b'<?xml version="1.0" encoding="ISO-8859-15"?><a>K\xf6ln \xa4</a>'),
        ("a.eml", b"From: b\nContent-Type: text/plain; charset=iso-8859-1\n\nK\xf6ln \x80"),
        ("a.eml", "From: b\nContent-Type: text/plain; charset=us-ascii\n\nKöln €".encode()),
        ("a.eml", "From: b\nContent-Type: text/plain; charset=unknown-8bit\n\nKöln €".encode()),
        ("a.eml", "From: b\nContent-Type: text/plain; charset=unicode_escape\n\nKöln €".encode()),
        ("a.eml", "From: b\nSubject: Köln €\n\na".encode("utf-16")),
    ],
)
def test_a_file_is_read_as_it_declares(name: str, data: bytes, read: Read) -> None:
    document = read(data, name)
    assert ("Köln €" in document.text, document.left_out) == (True, ())


def test_a_mail_in_an_undeclared_encoding_is_refused_and_such_an_attachment_is_named(read: Read) -> None:
    for data in (b"Subject: a\nFrom: b\n\nK\xf6ln", b"Subject: K\xf6ln\nFrom: b\n\na"):
        assert cause_of(read, data, "a.eml") == "encoding"
    attached = b"Subject: a\nFrom: b\nContent-Type: text/csv; charset=us-ascii; name=a.csv\n\nK\xf6ln"
    assert lacks(read(attached, "a.eml")) == "Cannot read a.csv: line 1: this is not UTF-8 (byte 0xf6)."


def test_html_is_read_as_a_browser_shows_it(read: Read) -> None:
    page = """<meta charset="windows-1250"><style>.up{vertical-align:super}</style><script>let a = "<p>1"</script>
        <h1>Łódź</h1><p>10<sup>3</sup> m<span class=up>2</span> H<sub>2</sub>O &minus;5 <del>9</del><img src=a.png>
        <ol start=3><li>a &lt;b&gt;<li><input type=checkbox checked>c</ol>
        <table><tr><td><table><tr><th>Item<th>Debit<th>Credit
        <tr><td rowspan=2>Rent<td><td>5<tr hidden><td>7<td></table></table>"""
    for name in ("a.html", "export.xls"):
        document = read(page.encode("cp1250"), name)
        assert document.pages[0].split("\n\n")[:4] == ["# Łódź", "10³ m² H₂O −5 ~~9~~", "3. a <b>", "4. ☒ c"]
        assert document.pages[0].endswith("| Rent |  | 5 |  |\n| Rent | 7 |  | [hidden row] |")
        assert "1 picture is not read." in lacks(document)
    assert read(b"<font>a " * 5000, "a.html").text.split() == ["a"] * 5000
    assert mime_of(b"<html>", "a.txt") == "text/plain"


def test_html_keeps_neighbours_apart_and_hidden_cells_out_of_the_columns(read: Read) -> None:
    for box in ('style="display: flex"', 'class="flex gap-2"'):
        assert read(f"<div {box}><span>2</span><span>40.00</span></div>".encode(), "a.html").text == "2 40.00"
    page = b'<table><tr><th style="display:none"><th>Debit<th>Credit<tr><td style="display:none">17<td>5<td></table>'
    assert read(page, "a.html").text == "| Debit | Credit |  |\n| --- | --- | --- |\n| 5 |  | [hidden: 17] |"


@pytest.mark.parametrize("transfer", ["8bit", "base64", "quoted-printable"])
def test_a_mail_is_decoded_with_its_attachments(transfer: str, read: Read) -> None:
    inner, mail = EmailMessage(), EmailMessage()
    inner["Subject"] = "Earlier"
    inner.set_content("see the other form")
    inner.add_alternative("<p>10<sup>3</sup> £", subtype="html", cte=transfer)
    mail["From"], mail["Subject"] = "Zoë <z@example.org>", "Счёт 7"
    mail.set_content("Łódź: 450 zł", charset="iso-8859-2", cte=transfer)
    mail.add_attachment("Иван;5", subtype="csv", charset="cp1251", filename="März.csv", cte=transfer)
    for name, data in {
        "a.pdf": pdf("Total 900"),
        "b.docx": word(para("a", "<w:r><w:object/></w:r>")),
        "c.pdf": pdf("a", encrypted=True),
    }.items():
        mail.add_attachment(data, "application", "octet-stream", filename=name)
    mail.add_attachment(inner)
    document = read(bytes(mail))
    assert document.text.startswith(
        "From: Zoë <z@example.org>\nSubject: Счёт 7\n\nŁódź: 450 zł\n\n## Attachment: März.csv\n\nИван;5"
    )
    assert "## Attachment: a.pdf\n\nTotal 900" in document.text
    assert document.pages[0].endswith("Subject: Earlier\n\n10³ £")
    assert lacks(document) == "b.docx: 1 embedded object is not read.\nCannot read c.pdf: it is encrypted."
    assert "cut short" in lacks(read(bytes(mail)[:-200]))


def test_a_mail_of_outlook_is_read_with_its_attachments(read: Read) -> None:
    texts = {"001A": "IPM.Note", "0037": "Счёт", "1000": "Pay £450"}
    streams = {f"__substg1.0_{id}001F": text.encode("utf-16-le") for id, text in texts.items()}
    attached = "__attach_version1.0_#00000000/__substg1.0_"
    streams |= {f"{attached}3707001E": b"a.xls", f"{attached}37010102": office.xls([[(-5, "0;0")]], set())}
    document = read(office.compound({"__properties_version1.0": bytes(32), **streams}))
    assert (
        document.text == "Subject: Счёт\n\nPay £450\n\n## Attachment: a.xls\n\n#### Sums\n\n| -5 |\n| --- |"
    )
    assert cause_of(read, office.compound({"EncryptedPackage": b"a"})) == "encrypted"
