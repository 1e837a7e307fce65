"""Inputs of `type: table`: each format gives the same rows, and no reading that changes a value is guessed."""

from __future__ import annotations

import base64
import io
import json
import re
import zipfile
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict
from uuid import UUID

import pyarrow
import pyarrow.parquet
import pytest
import xlsxwriter
from hypothesis import given, strategies as st
from pydantic import BaseModel, Field, TypeAdapter

import aip
from aip.agent.base import manifest
from aip.base.formats.decimal_schema import WithDigits
from aip.client.deployment.schedule import check_schedule
from aip.client.item_table import ItemTable
from aip.client.remote import _with_folder
from aip.documents import table
from aip.documents.table import TableInvalid
from aip.documents.table_values import Column, Mistake
from aip.errors import PlanInvalid, UsageError
from aip.orchestration.parse import parse, resolve_inputs
from aip.orchestration.parse.tables import MISTAKES_MAX, attached, with_tables
from aip.orchestration.schedules import Schedule
from aip.runtime import codec


class Claim(BaseModel):
    claim_id: str
    customer: str
    amount: Decimal = Field(gt=0)
    day: date
    kind: Literal["car", "home"] = "car"


HEADER = "claim_id,customer,amount,day,kind"
CSV = f"{HEADER}\n00123,Jörg,1234.50,2027-04-03,car\n7,Zoë,20.25,2027-04-25,home\n"
ROWS = [
    {"claim_id": "00123", "customer": "Jörg", "amount": "1234.50", "day": "2027-04-03", "kind": "car"},
    {"claim_id": "7", "customer": "Zoë", "amount": "20.25", "day": "2027-04-25", "kind": "home"},
]


def source_of(keys: str = "", arguments: str = '{claim: "${{ item }}"}') -> bytes:
    text = f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: claims}}
inputs:
  claims: {{type: table, {keys}}}
agents:
  payer: {{use: "office:Payer"}}
tasks:
  pay: {{for_each: "${{{{ inputs.claims }}}}", agent: payer, capability: pay, with: {arguments}}}
"""
    return text.encode()


def plan_of(*parts: str) -> Any:
    return parse(source_of(*parts), "plan.yaml")


def manifests(**parameters: Any) -> dict[str, Any]:
    schema = TypeAdapter(TypedDict("arguments", parameters or {"claim": Claim})).json_schema()
    return {"payer": {"capabilities": {"pay": {"input": schema}}}}


def rows_of(given: Any, keys: str = "", arguments: str = '{claim: "${{ item }}"}', **parameters: Any) -> Any:
    if not isinstance(given, list):
        data = given.encode() if isinstance(given, str) else given
        given = {"file": "claims", "base64": base64.b64encode(data).decode()}
    plan = plan_of(keys, arguments)
    return with_tables(plan, resolve_inputs(plan, {"claims": given}), manifests(**parameters))[0]["claims"]


def refusal(*arguments: Any, **more: Any) -> str:
    with pytest.raises(TableInvalid) as raised:
        rows_of(*arguments, **more)
    return f"{raised.value.message} {raised.value.hint}"


def column(kind: Any, cells: list[str], keys: str = "") -> list[Any]:
    text = "id;x\n" + "".join(f"1;{cell}\n" for cell in cells)
    return [row["x"] for row in rows_of(text, keys, '{x: "${{ item.x }}"}', x=kind)]


@pytest.mark.parametrize(
    "data",
    [
        CSV.encode("utf-8-sig"),
        CSV.replace(",", "\t").replace("\n", "\r\n").encode("utf-16"),
        CSV.replace("\n", "\r").rstrip(),
        CSV.replace(",", ";").replace("1234.50", "1.234,50 €").replace("20.25", "20,25 €"),
        "sep=|\n" + CSV.replace(",", "|"),
        "Claims, April\n\n" + CSV.replace("\n", ",,\n\n,,,,,,\n"),
        CSV.replace(HEADER, " Claim ID ,CUSTOMER, Amount,Day,Kind"),
        CSV.replace("00123", '"=""00123"""').replace("1234.50", '"$1,234.50"'),
        CSV.replace("2027-04-03", "3/4/2027").replace("2027-04-25", "25/4/2027"),
        CSV.replace("2027-04-03", "4/3/2027 0:00").replace("2027-04-25", "4/25/2027"),
        CSV.replace("2027-04-03", "03.04.2027").replace("2027-04-25", "25-Apr-2027"),
        CSV.replace("\n7", f"\n{HEADER}\n7"),
        "\n\n".join(json.dumps(row).replace('"1234.50"', "1234.50").replace('"7"', "7") for row in ROWS),
        json.dumps(ROWS, indent=2),
        ROWS,
        codec.decode_exact(codec.encode_exact([Claim.model_validate(row) for row in ROWS])),
    ],
)
def test_each_way_to_save_a_table_gives_the_same_rows(data: Any) -> None:
    assert rows_of(data) == ROWS


def test_a_code_page_is_read_only_if_the_plan_names_it() -> None:
    assert "line 2: this is not UTF-8" in refusal(CSV.encode("cp1252"))
    assert rows_of(CSV.encode("cp1252"), "encoding: cp1252") == rows_of(CSV, "encoding: cp1252") == ROWS


def test_parquet_keeps_its_types() -> None:
    typed = pyarrow.Table.from_pylist([Claim.model_validate(row).model_dump() for row in ROWS])
    pyarrow.parquet.write_table(typed, file := io.BytesIO())
    assert rows_of(file.getvalue()) == ROWS
    assert "not a table, or is damaged" in refusal(file.getvalue()[:-9])
    narrow = pyarrow.table({"x": pyarrow.array([0.1, float("nan")], pyarrow.float32())})
    pyarrow.parquet.write_table(narrow, file := io.BytesIO())
    rows = rows_of(file.getvalue(), "", '{x: "${{ item.x }}"}', x=Decimal | None)
    assert rows == [{"x": "0.1"}, {"x": None}]


@pytest.mark.parametrize(
    ("kind", "cells", "keys", "values"),
    [
        (Decimal, ["1,234", "12,5"], "", ["1.234", "12.5"]),
        (Decimal, ["1,234", "12.5"], "", ["1234", "12.5"]),
        (Decimal, ["1,234"], 'decimal: "."', ["1234"]),
        (Decimal, ["1.234"], 'decimal: ","', ["1234"]),
        (Decimal, ["0,125", "(1 000,5)", "7,5-", "−2"], "", ["0.125", "-1000.5", "-7.5", "-2"]),
        (Decimal, ["12345678901234567890.12"], "", ["12345678901234567890.12"]),
        (float, ["1'234.5", "1,23,456.5", "1e-3"], "", [1234.5, 123456.5, 0.001]),
        (int, ["007", "1.000.000", "3,0"], "", [7, 1_000_000, 3]),
        (int | None, ["", "3"], "", [None, 3]),
        (Literal[1, 2], ["2"], "", [2]),
        (bool, ["WAHR", "no"], "", [True, False]),
        (str, ["007", "12345678901234567890", "1,5"], "", ["007", "12345678901234567890", "1,5"]),
        (date, ["03/04/2027"], "date_order: mdy", ["2027-03-04"]),
        (date, ["04/04/2027", "April 3 2027"], "", ["2027-04-04", "2027-04-03"]),
        (datetime, ["2027-04-03T14:30:00+02:00", "4/25/2027 2:05 PM"], "", ["2027-04-03T14:30:00+02:00", "2027-04-25T14:05:00"]),
        (list[int], ["[1, 2]"], "", [[1, 2]]),
        (Any, ["1,5"], "properties: {x: {type: number}}", [1.5]),
        (float | str, ["none"], "properties: {x: {type: string}}", ["none"]),
    ],
)  # fmt: skip
def test_a_cell_becomes_the_type_of_its_parameter(
    kind: Any, cells: list[str], keys: str, values: Any
) -> None:
    assert repr(column(kind, cells, keys)) == repr(values)


@pytest.mark.parametrize(
    ("kind", "cells", "keys", "said"),
    [
        (Decimal, ["12", "1,234"], "", "row 3, column x: '1,234' may be 1234 or 1.234"),
        (int, ["1.000"], "", "may be 1.000 or 1000"),
        (Decimal, ["1,5", "2.5", "1.234"], "", "row 4, column x: '1.234' may be"),
        (Decimal, ["1.5"], 'decimal: ","', "with the input's decimal mark"),
        (Decimal, ["$5", "$6", "€7"], "", "row 4, column x: '€7' is in €"),
        (Decimal, ["12%"], "", "is a percentage"),
        (Decimal, ["1,2,3"], "", "is not a number"),
        (Decimal, ["NaN"], "", "is not a number"),
        (int, ["2.5"], "", "not integer"),
        (int, ["12345678901234567890"], "", "too many digits"),
        (float, ["12345678901234567"], "", "too many digits"),
        (str, ["4,11111E+15"], "", "may have lost digits"),
        (str, ["#REF!"], "", "error of the spreadsheet"),
        (str, [""], "", "the cell is empty"),
        (UUID, ["12"], "", "is not a UUID"),
        (date, ["03/04/2027"], "", "may be 3 April or 4 March"),
        (date, ["25/04/2027", "04/25/2027", "03/04/2027"], "", "row 4, column x"),
        (date, ["25/04/2027"], "date_order: mdy", "in the input's order mdy"),
        (date, ["25/04/27"], "", "all four digits"),
        (date, ["46480"], "", "is not a date"),
        (date, ["2027-02-30"], "", "is not a date"),
        (date, ["2027-04-03 14:00"], "", "has a time of day"),
    ],
)
def test_a_cell_with_two_readings_or_none_is_refused(
    kind: Any, cells: list[str], keys: str, said: str
) -> None:
    with pytest.raises(TableInvalid) as raised:
        column(kind, cells, keys)
    assert said in raised.value.message


@given(
    st.lists(
        st.decimals(-(10**9), 10**9, places=3) | st.integers(0, 10**7).map(Decimal), min_size=1, max_size=3
    ),
    st.sampled_from([",.", ".,", " ,", "'."]),
    st.booleans(),
)
def test_an_amount_in_any_locale_is_read_exactly_or_refused(
    amounts: Any, marks: str, is_grouped: bool
) -> None:
    written = [
        format(amount, ",f" if is_grouped else "f").translate(str.maketrans(",.", marks))
        for amount in amounts
    ]
    converter = Column.of({"anyOf": [{"type": "number"}, {"type": "string"}]})
    assert converter.evidence(written, is_python=False) <= {marks[1]}
    assert [Decimal(converter.value(text, marks[1])) for text in written] == amounts


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is empty"),
        (f"{HEADER}\n1,A,1,234.50,2027-04-03,car\n", "row 2 has more cells"),
        (f"{HEADER}\n1,A,5,2027-04-03,car\n2,B,1,234,2027-04-03,\n", "row 3 has more cells"),
        (f'{HEADER}\n1,"A,5,2027-04-03,car\n', "row 2 is not valid CSV"),
        (f"{HEADER}\n1,A,5,2027-04-03,car\n2,B,12", "ends in the middle of row 3"),
        (f'{HEADER}\n1,"A\nB",5,2027-04-03,car\n\n2,B,x,2027-04-03,car\n', "row 4, column amount"),
        (CSV + "Total,,1254.75,,\n", "row 4, column customer: the cell is empty"),
        (CSV.replace("kind", "Amount"), "another column is amount too"),
        (CSV.replace("amount", "amout"), "column amount: is missing; did you mean `amout`?"),
        (CSV.replace("kind", "Art"), "column Art: is unknown, while kind would get a default"),
        (json.dumps(ROWS[0]) + "\n{", "line 2 is not valid JSON"),
        ('{"amount": 1, "amount": 2}', "the same key twice"),
    ],
)
def test_a_damaged_table_is_refused_with_its_place(text: str, said: str) -> None:
    assert said in refusal(text)


def test_the_plan_renames_and_ignores_columns() -> None:
    assert rows_of(CSV.replace("kind", "Art"), "columns: {kind: Art}") == ROWS
    assert "kind" not in rows_of(CSV.replace("kind", "Art"), "ignore: [art]")[0]
    plan = plan_of()
    values, warnings = with_tables(plan, {"claims": [row | {"clerk": "Al"} for row in ROWS]}, manifests())
    assert values["claims"] == ROWS
    assert "no capability takes these columns: clerk" in warnings[0]


def test_a_parameter_may_take_the_whole_table() -> None:
    data = CSV.replace("1234.50", '"1,234.50"')
    assert rows_of(data, "", '{claims: "${{ inputs.claims }}"}', claims=list[Claim]) == ROWS


def test_rows_without_known_types_stay_text_with_a_warning() -> None:
    values, [warning] = with_tables(plan_of(), {"claims": ROWS}, {"other": {"capabilities": {}}})
    assert values["claims"] == ROWS
    assert "the rows are not checked for pay" in warning


def test_mistakes_are_listed_together_and_the_rest_are_counted() -> None:
    with pytest.raises(TableInvalid, match="and 30 more") as raised:
        rows_of(HEADER + "\n" + "1,A,-5,2027-04-03,boat\n" * 25)
    mistakes = raised.value.details["mistakes"]
    assert (len(mistakes), raised.value.details["count"]) == (MISTAKES_MAX, 50)
    assert [(found["row"], found["column"]) for found in mistakes[:3]] == [
        (2, "amount"),
        (2, "kind"),
        (3, "amount"),
    ]


def test_a_computed_argument_is_checked_for_each_row() -> None:
    doubled = '{n: "${{ item.n * 2 }}"}'
    assert rows_of("n\n2\n", "properties: {n: {type: integer}}", doubled, n=Literal[4]) == [{"n": 2}]
    said = refusal("n\n2\n3\n", "properties: {n: {type: integer}}", doubled, n=Literal[4])
    assert "row 3, column n: n of task pay is not 4" in said


def test_a_table_has_a_limit_of_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "at most 1" in refusal(CSV, "maxItems: 1")
    monkeypatch.setattr(table, "ROWS_MAX", 1)
    assert all("is too large" in refusal(data) for data in (CSV, ROWS))


def workbook(change: Any = lambda book, sheet: None) -> bytes:
    with xlsxwriter.Workbook(file := io.BytesIO()) as book:
        sheet = book.add_worksheet("April")
        book.add_worksheet("Empty")
        code, money, day = (
            book.add_format({"num_format": form}) for form in ("00000", "#,##0.00 €", "d/m/yy")
        )
        sheet.write("B1", "Claims")
        sheet.write_row("B3", HEADER.split(","))
        for at, row in enumerate(ROWS, 3):
            sheet.write(at, 1, int(row["claim_id"]), code if at == 3 else None)
            sheet.write(at, 2, row["customer"])
            sheet.write(at, 3, float(row["amount"]), money)
            sheet.write(at, 4, date.fromisoformat(row["day"]), day)
            sheet.write(at, 5, row["kind"])
        sheet.write_comment("D4", "Checked")
        change(book, sheet)
    return file.getvalue()


def test_a_workbook_gives_its_stored_values() -> None:
    assert rows_of(workbook()) == ROWS
    assert (
        rows_of(workbook(lambda _, sheet: sheet.write("D4", 1.234)), 'decimal: ","')[0]["amount"] == "1.234"
    )


def test_the_plan_chooses_among_sheets_and_hidden_rows() -> None:
    def change(book: Any, sheet: Any) -> None:
        book.add_worksheet("May").write("A1", "x")
        sheet.set_row(3, options={"hidden": True})

    assert "one of April, Empty, May" in refusal(data := workbook(change))
    assert "row 4 is hidden" in refusal(data, "sheet: April")
    assert rows_of(data, "sheet: April, hidden_rows: skip") == ROWS[1:]
    assert rows_of(data, "sheet: April, hidden_rows: include") == ROWS


def test_cells_of_a_workbook_without_a_sure_value_are_refused() -> None:
    def change(book: Any, sheet: Any) -> None:
        sheet.write("B4", 4111111111111111)
        sheet.write("C4", "Jörg", book.add_format({"font_strikeout": True}))
        sheet.write_formula("D4", "=1/0", None, "#DIV/0!")
        sheet.write_formula("D5", "=1+1")
        sheet.merge_range("F4:F5", "home")

    said = refusal(workbook(change))
    for words in ("lost digits", "struck through", "'#DIV/0!' is an error", "not calculated", "is merged"):
        assert words in said


def test_only_a_local_submission_names_a_path(tmp_path: Path) -> None:
    (path := tmp_path / "claims.csv").write_text(CSV)
    plan, given = plan_of(), {"claims": str(path)}
    assert with_tables(plan, given, manifests(), reads_paths=True)[0] == {"claims": ROWS}
    assert with_tables(plan, attached(plan, given), manifests())[0] == {"claims": ROWS}
    with pytest.raises(TableInvalid, match="no path can be read here"):
        with_tables(plan, given, manifests(), tmp_path)
    assert with_tables(plan_of("default: claims.csv"), {}, manifests(), tmp_path)[0] == {"claims": ROWS}
    with pytest.raises(TableInvalid, match="cannot be read here"):
        with_tables(plan_of("default: ../claims.csv"), {}, manifests(), tmp_path / "inner")
    with pytest.raises(UsageError, match="missing input") as raised:
        resolve_inputs(plan, {})
    assert raised.value.hint == "add -i claims=FILE"


@pytest.mark.parametrize(
    "keys",
    [
        "encoding: klingon",
        "decimal: x",
        "minimum: 3",
        "default: 5",
        "properties: {a: {type: table}}",
        "properties: {a: {type: string, sheet: May}}",
    ],
)
def test_a_wrong_key_of_a_table_is_a_problem_of_the_plan(keys: str) -> None:
    with pytest.raises(PlanInvalid):
        plan_of(keys)


def open_document(*numbers: tuple[str, str]) -> bytes:
    """Return a sheet with the column x, and a row for each shown text and the attributes of its cell."""

    def cell(text: str, stored: str = "") -> str:
        return f"<t:table-cell {stored}><o:annotation><x:p>Seen</x:p></o:annotation><x:p>{text}</x:p></t:table-cell>"

    spaces = {"o": "office", "t": "table", "x": "text", "s": "style", "n": "datastyle"}
    names = " ".join(
        f'xmlns:{key}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for key, name in spaces.items()
    )
    cells = cell("x"), *(cell(text, f'o:value-type="float" {more}') for text, more in numbers)
    rows = "".join(f"<t:table-row>{text}</t:table-row>" for text in cells)
    styles = (
        '<o:automatic-styles><n:number-style s:name="N"><n:number n:decimal-places="2"/></n:number-style>'
        '<s:style s:name="cents" s:family="table-cell" s:data-style-name="N"/></o:automatic-styles>'
    )
    body = f'{styles}<o:body><o:spreadsheet><t:table t:name="A">{rows}</t:table></o:spreadsheet></o:body>'
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("content.xml", f"<o:document-content {names}>{body}</o:document-content>")
    return file.getvalue()


def test_an_open_document_gives_its_stored_values_if_it_shows_them() -> None:
    use = "", '{x: "${{ item.x }}"}'
    other_sheet = "2", 'o:value="2" t:formula="of:=SUM([$May.A2:.A3])"'
    assert rows_of(open_document(("1,234", 'o:value="1.234"'), other_sheet), *use, x=Decimal) == [
        {"x": "1.234"},
        {"x": "2"},
    ]
    data = open_document(("5", 'o:value="-5"'), ("20.00", 'o:value="19.995" t:style-name="cents"'))
    assert re.search("another sign.*\n.*rounded, as 20.00", refusal(data, *use, x=Decimal))
    data = open_document(("2", 'o:value="2"'), ("2", 'o:value="2" t:formula="of:=SUM([.A2:.A2])"'))
    assert "row 3, column x: '2' marks a row of totals" in refusal(data, *use, x=Decimal)


def test_a_remote_client_attaches_the_file_and_a_schedule_refuses_it(tmp_path: Path) -> None:
    (path := tmp_path / "plan.yaml").write_bytes(source := source_of())
    (claims := tmp_path / "claims.csv").write_text(CSV)
    sent = json.loads(json.dumps(_with_folder(path, {"claims": claims})["inputs"]))
    assert with_tables(plan_of(), sent, manifests())[0] == {"claims": ROWS}
    with pytest.raises(UsageError, match="cannot be scheduled with a file"):
        check_schedule(
            path,
            source,
            {"claims": str(claims)},
            Schedule(name="daily", cron="0 9 * * *", created_at=0.0),
            "ada",
        )


class Payment(BaseModel):
    id: str
    amount: Decimal
    note: str = ""
    state: str = "CA"


def payments(lines: str, keys: str = "", header: str = "id,amount") -> Any:
    return rows_of(f"{header}\n{lines.replace('/', '\n')}\n", keys, claim=Payment)


@pytest.mark.parametrize(
    "label",
    ["Total", "TOTAL:", "Subtotal", "Total due", "Total USD", "Total (2 claims)",
     "Gesamtbetrag", "Total April", "North Total", "合計"],
)  # fmt: skip
@pytest.mark.parametrize(
    "lines",
    ["a,100/b,200/{},300", "{},300/a,100/b,200", "a,100/{},100", "a,33.33/b,33.33/c,33.33/{},100.00", "a,1/b,2/{},3/c,9"],
)  # fmt: skip
def test_a_total_is_refused_until_the_plan_calls_it_real(label: str, lines: str) -> None:
    with pytest.raises(TableInvalid, match=r"1 mistake(.|\n)*a row of totals.*real_rows"):
        payments(lines.format(label))
    assert len(payments(lines.format(label), f'real_rows: ["{label}"]')) == lines.count("/") + 1


@pytest.mark.parametrize(
    ("lines", "refused"),
    [
        ("a,100/b,200/North Total,300/c,50/d,20/South Total,70/Grand Total,370", [4, 7, 8]),
        ("a,100/b,200/c,50/South Total,50", [5]),
        ("a,1/b,2/Total April,3/c,4/Total April,4", [4, 6]),
        ("a,100/b,200/c,50/Total,300", [5]),
        ("a,100/b,200/Total Energies,200/c,7", []),
        ("a,100/Total Energies,100/b,100/c,100/Total Energies,100/Total Energies,100", []),
        ("a,5/b,5/c,10", []),
        ("a,5,partial/b,6,total/Groupe Total,8,", []),
        ('a,5,"Main St 1/Oslo, Norway, Earth"/b,6,', []),
        ("a,1,234.50/b,2,17.25", []),
        ("a,1,234.50/b,5.00,x", [2]),
        ("a,1,234.50", [2]),
    ],
)
def test_only_rows_that_differ_from_ordinary_ones_are_refused(lines: str, refused: list[int]) -> None:
    try:
        payments(lines, header="id,amount,note")
        mistakes = []
    except TableInvalid as error:
        mistakes = error.details["mistakes"]
    assert [mistake["row"] for mistake in mistakes] == refused


@pytest.mark.parametrize(
    "text",
    [
        'id,amount,note\na,5,"big\nb,6,x\nc,7,screen 24"\nd,8,y\n',
        'id;amount;note\na;5,5;"big\nb;6;24"\n',
        'id,note,amount\na,"big,5\nb,24",6\n',
    ],
)
def test_a_stray_quote_swallows_no_rows(text: str) -> None:
    assert "row 2 has a quoted cell that holds whole rows" in refusal(text, claim=Payment)


def sheet_of(cells: list[tuple[Any, ...]]) -> bytes:
    """Return a workbook with a row for each number, number format and optional formula."""
    with xlsxwriter.Workbook(file := io.BytesIO()) as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, ["id", "amount"])
        for at, (value, code, *formula) in enumerate(cells, 1):
            sheet.write(at, 0, f"r{at + 1}")
            sheet.write(
                at, 1, *formula or [value], book.add_format({"num_format": code}), *[value] * len(formula)
            )
    return file.getvalue()


def test_an_amount_that_a_sheet_shows_otherwise_is_refused() -> None:
    scaled = [(12345, '0"."00'), (12345, '"$"0\\,00'), (1234567, "#,##0,")]
    signed = [(-5, "0.00;0.00"), (-5, "0.00;;"), (5, "-0.00;0.00")]
    rounded = [(19.995, "#,##0.00"), (33.333333333, 4), (2.5, 3), (0.12345, 10)]
    said = refusal(sheet_of(scaled + signed + rounded), claim=Payment)
    assert [said.count(words) for words in ("another scale", "another sign", "is shown rounded")] == [3, 3, 4]
    floats = rows_of(sheet_of(rounded), "", '{x: "${{ item.amount }}"}', x=float)
    assert [row["amount"] for row in floats] == [value for value, _ in rounded]


def test_an_amount_that_a_sheet_shows_is_read_without_the_noise_of_floats() -> None:
    cells = {
        (0.1 + 0.2, "0.00"): "0.30",
        (100.1 - 100, "0.00"): "0.10",
        (100.1 - 100, "General"): "0.1",
        (1.23456, "General"): "1.23456",
        (1.125, "0.0##"): "1.125",
        (0.1234, 10): "0.1234",
        (5, "0.00;0.00"): "5",
        (-5, "0.00;[Red]0.00"): "-5",
        (-5, "0.00;(0.00)"): "-5",
        (-5, "0.00;0.00-"): "-5",
        (1234567, "##\\,##\\,##0.00"): "1234567",
    }
    rows = rows_of(sheet_of([*cells]), claim=Payment)
    assert [Decimal(row["amount"]) for row in rows] == [*map(Decimal, cells.values())]


def test_a_formula_that_adds_up_its_own_column_is_a_total() -> None:
    totals = [
        "=SUM(B2:B3)",
        "=SUBTOTAL(9,$B$2:$B$3)",
        "=B2+B3",
        "=ROUND(SUM(B2,B3),2)",
        "=SUBTOTAL(109,T[amount])",
    ]
    others = ["=SUM(C9:D9)", "=SUM(May!B2:B3)", "=B2+1", "=B2", "=B2+C2"]
    data = sheet_of([(1, ""), (2, ""), *((3, "", formula) for formula in totals + others)])
    assert re.findall(r"row (\d+), ", refusal(data, claim=Payment)) == list("45678")
    assert len(rows_of(data, "real_rows: [r4, r5, r6, r7, r8]", claim=Payment)) == 12


def test_a_row_without_height_is_hidden() -> None:
    source = zipfile.ZipFile(io.BytesIO(sheet_of([(1, ""), (2, "")])))
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        for name in source.namelist():
            archive.writestr(name, source.read(name).replace(b'<row r="3"', b'<row r="3" ht="0"'))
    assert "row 3 is hidden" in refusal(file.getvalue(), claim=Payment)


def exported(format: str, rows: list[Any], state: str = "failed") -> bytes:
    item = dict.fromkeys(("result", "unavailable", "started_at_s", "finished_at_s"))
    item |= {"state": state, "error": "amount", "attempts": 1, "usd_micro": 0}
    with ItemTable(format) as items:
        page: Any = [item | {"index": index, "input": row} for index, row in enumerate(rows)]
        items.add({"task": "pay", "next": None, "items": page})
        items.write(file := io.BytesIO())
    return file.getvalue()


@pytest.mark.parametrize("keys", ["", 'decimal: ",", columns: {amount: Betrag}', "columns: {id: input.id}"])
@pytest.mark.parametrize("format", ["csv", "xlsx", "jsonl", "parquet"])
def test_an_export_gives_the_rows_that_were_submitted(format: str, keys: str) -> None:
    ids = ["+4179", "-A1", "@b", "=1+1", "'=x", "''+x", "'q", "007", "-5", "'-5", "a\nb"]
    rows = [{"id": id, "amount": "-1.234" if at else "1.234"} for at, id in enumerate(ids)]
    assert rows_of(exported(format, rows), keys, claim=Payment) == rows


def test_an_export_may_be_empty_or_saved_again_and_warns_of_rows_that_have_acted() -> None:
    assert rows_of(exported("csv", [])) == []
    data = exported("csv", [{"id": "a", "amount": "1.234"}], "succeeded")
    assert "may be 1.234 or 1234" in refusal(data.replace(b",", b";"), claim=Payment)
    assert rows_of(data, "columns: {note: error}", claim=Payment)[0]["note"] == "amount"
    given = {"claims": {"file": "all.csv", "base64": base64.b64encode(data).decode()}}
    [warning] = with_tables(plan_of(), given, manifests(claim=Payment))[1]
    assert "have succeeded or are under way" in warning


@pytest.mark.parametrize("limits", [{"decimal_places": 2}, {"max_digits": 5, "decimal_places": 2, "gt": 0}])
@pytest.mark.parametrize("cell", ["19.99", "0.07", "999.990", "19.995", "1000", "-1000", "-1", "1e2"])
def test_the_digits_of_a_decimal_are_checked_as_pydantic_does(limits: Any, cell: str) -> None:
    adapter = TypeAdapter(Annotated[Decimal, Field(**limits)])
    converter = Column.of(adapter.json_schema(schema_generator=WithDigits))
    try:
        adapter.validate_python(cell)
    except ValueError:
        with pytest.raises(Mistake):
            converter.value(cell, ".")
    else:
        assert Decimal(converter.value(cell, ".")) == Decimal(cell)


def test_a_capability_declares_the_digits_of_its_decimals() -> None:
    class Till(aip.Agent):
        @aip.capability
        async def pay(self, amount: Annotated[Decimal, Field(decimal_places=2)]) -> None: ...

    given = {"claims": [{"x": "19.99"}, {"x": "19.995"}]}
    with pytest.raises(TableInvalid, match=r"1 mistake.*\n.*index 1.*not a multiple of 0\.01"):
        with_tables(plan_of("", '{amount: "${{ item.x }}"}'), given, {"payer": manifest(Till)})
