"""A red number of a workbook is named, whatever makes it red, and an ordinary workbook gets no note."""

import io
import random
from struct import pack

import olefile
import pytest

from aip.documents import mime_of
from aip.documents.formats import parse, red_cells
from aip.documents.formats.sheets import REVISION_LOG
from tests import office_files as office

VALUES = (7, 800, -5)
ACCENTS = '<a:accent1><a:srgbClr val="4F81BD"/></a:accent1><a:accent2><a:srgbClr val="C0504D"/></a:accent2>'
THEME = f"<a:themeElements><a:clrScheme>{ACCENTS}</a:clrScheme></a:themeElements>"
RED_FONT = '<font><color rgb="FF9C0006"/></font>'
FORMATS = f'<dxfs><dxf>{RED_FONT}</dxf><dxf><font><color rgb="FF006100"/></font></dxf></dxfs>'


def notes(data):
    return [one.what for one in parse(data, mime_of(data)).left_out]


def red(*numbers):
    sentence = f"These numbers are red, which may mean a loss: {'; '.join(map(str, numbers))}. The text does not show that."
    return [sentence] if numbers else []


def may_be_red(area, source=red_cells.CONDITIONAL):
    return [red_cells.MAY_BE_RED.format("Sums", source, area)]


def book(after="", colour="", styles="", **parts):
    rows = "".join(f"<row><c><v>{one}</v></c></row>" for one in VALUES)
    styles += f"<fonts><font><color {colour}/></font></fonts><cellXfs><xf/></cellXfs>{FORMATS}"
    return office.excel(f"<sheetData>{rows}</sheetData>{after}", styles=styles, theme=THEME, **parts)


def rule(kind, *formulas, area="A1:A3", look=0, priority=2):
    kind, _, operator = kind.partition(" ")
    inner = "".join(f"<formula>{one}</formula>" for one in formulas)
    element = (
        f'<cfRule type="{kind}" operator="{operator}" dxfId="{look}" priority="{priority}">{inner}</cfRule>'
    )
    return f'<conditionalFormatting sqref="{area}">{element}</conditionalFormatting>'


@pytest.mark.parametrize(
    ("colour", "is_red"),
    [
        ('theme="5"', True),
        ('theme="5" tint="-0.25"', True),
        ('theme="5" tint="0.8"', False),
        ('theme="4"', False),
    ],
)
def test_a_colour_of_the_theme_is_resolved(colour, is_red):
    assert notes(book(colour=colour)) == (red(7, 800) if is_red else [])


@pytest.mark.parametrize("write", [office.xlsx, office.xls, office.xlsb])
def test_a_number_that_its_format_makes_red_is_named(write):
    is_red_by_code = {
        "General": lambda _: False,
        "[Blue]0": lambda _: False,
        "0;[Red]0": lambda _: False,
        "[Red]0": lambda value: value > 0,
        "[Color3]0;0": lambda value: value > 0,
        "[Red][>100]0;0": lambda value: value > 100,
    }
    for seed in range(20):
        rng = random.Random(seed)
        cells = [(float(rng.randint(-200, 400) or 1), rng.choice(list(is_red_by_code))) for _ in range(6)]
        found = [one for one in notes(write([[cell] for cell in cells], set())) if "are red" in one]
        assert found == red(*(int(value) for value, code in cells if is_red_by_code[code](value))), (
            f"seed {seed}"
        )


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (rule("cellIs greaterThan", "100"), red(800)),
        (rule("cellIs between", "1", "9", area="A:A"), red(7)),
        (rule("cellIs notBetween", "1", "9"), red(800)),
        (rule("cellIs greaterThan", "1") + rule("cellIs greaterThan", "100", look=1, priority=1), red(7)),
        (rule("expression", "$A1>100"), red(800)),
        (rule("cellIs lessThan", "0"), []),
        (rule("expression", "A1&lt;0"), []),
        (rule("cellIs equal", '"late"'), []),
        (rule("containsErrors"), []),
        (rule("top10", look=1), []),
        (rule("top10", area="A3 C1:C9"), []),
        (rule("top10"), may_be_red("A1:A3")),
        (rule("cellIs lessThan", "$C$1"), may_be_red("A1:A3")),
        (rule("expression", "A10>1"), may_be_red("A1:A3")),
        (rule("expression", "$A$1>1"), may_be_red("A1:A3")),
        (
            f'<extLst><conditionalFormatting><cfRule type="expression"><f>Plan!A1</f><dxf>{RED_FONT}</dxf></cfRule>'
            "<sqref>A2</sqref></conditionalFormatting></extLst>",
            may_be_red("A2"),
        ),
    ],
)
def test_conditional_formatting_is_evaluated_or_named(rules, expected):
    assert notes(book(rules)) == expected


def test_rules_beyond_the_limit_are_named(monkeypatch):
    monkeypatch.setattr(red_cells, "CHECKS_MAX", 1)
    assert notes(book(rule("cellIs greaterThan", "100"))) == may_be_red("A1:A3")


@pytest.mark.parametrize(
    ("name", "is_red"),
    [("Own", True), ("TableStyleLight3", True), ("TableStyleLight2", False), ("TableStyleMedium3", False)],
)
def test_a_red_style_of_a_table_is_named(name, is_red):
    styles = '<tableStyles><tableStyle name="Own"><tableStyleElement type="wholeTable" dxfId="0"/></tableStyle></tableStyles>'
    data = book(styles=styles, pivotTable=f'<location ref="A1:A3"/><pivotTableStyleInfo name="{name}"/>')
    assert notes(data) == (may_be_red("A1:A3", red_cells.TABLE_STYLE) if is_red else [])


def old_stream():
    data = office.xls([[(float(one), "General")] for one in VALUES], set())
    stream = olefile.OleFileIO(io.BytesIO(data)).openstream("Workbook").read()
    return stream[: stream.rindex(b"\x0a\0\0\0") + 4]


@pytest.mark.parametrize(
    ("colour", "formula", "expected"),
    [(10, b"\x1e\x64\0", red(800)), (12, b"\x1e\x64\0", []), (10, b"\x44\0\0\2\0", may_be_red("A1:A3"))],
)
def test_conditional_formatting_of_excel_97_is_evaluated_or_named(colour, formula, expected):
    greater = pack("<BBHHIH80xI34x", 1, 5, len(formula), 0, 1 << 26, 0, colour) + formula
    records = pack("<HH12x5H", 0x1B0, 22, 1, 0, 2, 0, 0) + pack("<HH", 0x1B1, len(greater)) + greater
    stream = old_stream()
    assert notes(office.compound({"Workbook": stream[:-4] + records + stream[-4:]})) == expected


def test_open_spreadsheets_name_the_reds_of_formats_and_conditions():
    colour = '<style:text-properties color="#ff0000"/>'
    styles = f"""<style:style style:name="R" style:family="table-cell">{colour}</style:style>
        <number-style style:name="P">{colour}<number/></number-style>
        <number-style style:name="N"><number/><style:map condition="value()&gt;100" apply-style-name="P"/></number-style>
        <style:style style:name="format" style:family="table-cell" style:data-style-name="N"/>
        <style:style style:name="map" style:family="table-cell">
        <style:map condition="cell-content-is-between(1,9)" apply-style-name="R"/></style:style>"""

    def sheet(style, test=""):
        cell = '<table:table-cell table:style-name="{0}" office:value-type="float" office:value="{1}"><text:p>{1}</text:p>'
        rows = "".join(
            f"<table:table-row>{cell.format(style, one)}</table:table-cell></table:table-row>"
            for one in VALUES
        )
        condition = f'<condition apply-style-name="R" value="{test}"/>' * bool(test)
        rows += f'<conditional-format target-range-address="Sums.A1:Sums.A3">{condition}</conditional-format>'
        return notes(
            office.open_document(
                "spreadsheet", f'<table:table table:name="Sums">{rows}</table:table>', styles
            )
        )

    assert sheet("format") == sheet("", "&gt;100") == red(800)
    assert sheet("map") == red(7)
    assert sheet("", "top-elements(1)") == may_be_red("A1:A3")
    assert sheet("", "&lt;0") == []


def test_a_log_of_revisions_is_named():
    assert notes(book(revisionHeaders="")) == [REVISION_LOG]
    assert notes(office.compound({"Workbook": old_stream(), "Revision Log": b"\0"})) == [REVISION_LOG]
