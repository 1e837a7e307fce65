"""Inputs of `type: table`: each format gives the same rows, and no reading that changes a value is guessed."""

from __future__ import annotations

import base64
import io
import json
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, TypedDict
from uuid import UUID

import pyarrow
import pyarrow.parquet
import pytest
import xlsxwriter
from hypothesis import given, strategies as st
from pydantic import BaseModel, Field, TypeAdapter

from aip.documents import table
from aip.documents.table import TableInvalid
from aip.documents.table_values import Column
from aip.errors import PlanInvalid, UsageError
from aip.orchestration.parse import parse, resolve_inputs
from aip.orchestration.parse.tables import MISTAKES_MAX, attached, with_tables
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


def plan_of(keys: str = "", arguments: str = '{claim: "${{ item }}"}') -> Any:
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
    return parse(text.encode(), "plan.yaml")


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


def test_a_row_of_totals_is_no_claim() -> None:
    arguments = '{id: "${{ item.id }}", usd: "${{ item.usd }}"}'
    assert "row 4, column usd: is the total" in refusal(
        "id,usd\nA,1\nB,2\nTotal,3\n", "", arguments, id=str, usd=int
    )
    assert len(rows_of("id,usd\nA,1\nB,2\nTotal,7\n", "", arguments, id=str, usd=int)) == 3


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
