"""Exported items keep their values in every format, and their text stays text in a spreadsheet."""

import csv
import io
import json
import zipfile

import pytest

from aip.client.item_table import KEYS_MAX, ItemTable

TEXTS = [
    "=1+1",
    "+49 30 1234",
    "-2+3",
    "@SUM(A1)",
    "\t=A1",
    "{=A1}",
    "00123",
    "1e5",
    "Zoë\nOslo",
    "<r>&</r>",
    "http://a.example",
]
LONG = "é😀" * 20_000


def written(format, inputs):
    row = dict.fromkeys(("error", "cause", "waits_for", "question", "unavailable"), "") | {
        "result": None,
        "state": "succeeded",
    }
    row |= {
        "attempts": 1,
        "started_at_s": 86_400.5,
        "finished_at_s": None,
        "took_s": 0.5,
        "usd_micro": 1,
        "tokens": 0,
    }
    with ItemTable(format) as table:
        table.add(
            {
                "task": "pay",
                "next": None,
                "items": [row | {"index": n, "input": value} for n, value in enumerate(inputs)],
            }
        )
        told = table.write(file := io.BytesIO())
    file.seek(0)
    return told, file


def test_a_workbook_has_no_formula_and_marks_what_it_cuts():
    calamine = pytest.importorskip("python_calamine")
    told, file = written("xlsx", [*TEXTS, 1234567890123456789, -12.5, True, LONG])
    assert b"</f>" not in zipfile.ZipFile(file).read("xl/worksheets/sheet1.xml")
    file.seek(0)
    header, *rows = calamine.load_workbook(file).get_sheet_by_index(0, load_merged_cells=False).to_python()
    *cells, long = (row[1] for row in rows)
    assert cells == [*TEXTS, "1234567890123456789", -12.5, True]
    assert long.endswith("… [cut: 40,000 characters in all]")
    assert (len(long.encode("utf-16-le")) // 2 in (32_766, 32_767), told["cut"]) == (True, 1)
    assert rows[0][header.index("started_at")].day == 2


def test_csv_guards_only_what_a_spreadsheet_would_run():
    told, file = written("csv", [*TEXTS, -5, "-12.50", LONG, {"=key": [1, None]}])
    header, *rows = csv.reader(io.StringIO(file.read().decode("utf-8-sig"), newline=""))
    assert [row[1] for row in rows] == [
        *(f"'{text}" for text in TEXTS[:5]),
        *TEXTS[5:],
        "-5",
        "-12.50",
        LONG,
        "",
    ]
    assert (header[2], rows[-1][2], told["cut"]) == ("input.=key", "[1, null]", 0)


@pytest.mark.parametrize(
    ("values", "read"),
    [
        ([1, 2**63 - 1, None], [1, 2**63 - 1, None]),
        ([1, 2.5], [1.0, 2.5]),
        ([2**63 - 1, 2.5], ["9223372036854775807", "2.5"]),
        ([2**64 - 1], ["18446744073709551615"]),
        ([True, 1, "007"], ["true", "1", "007"]),
        ([[1], LONG], ["[1]", LONG]),
        ([None], [None]),
        ([], []),
    ],
)
def test_a_parquet_column_has_a_type_that_changes_no_value(values, read):
    parquet = pytest.importorskip("pyarrow.parquet")
    assert parquet.read_table(written("parquet", values)[1])["input"].to_pylist() == read


def test_a_late_key_gets_a_column_and_those_beyond_the_limit_share_one():
    told, file = written("jsonl", [{"a": 1}, {f"k{n}": n for n in range(KEYS_MAX)}])
    first, second = map(json.loads, file)
    assert [*first] == [*second] == told["columns"]
    assert (first["input.k0"], second["input.k0"], second["input"]) == (
        None,
        0,
        {f"k{KEYS_MAX - 1}": KEYS_MAX - 1},
    )
    assert first["started_at"] == "1970-01-02T00:00:00.500Z"
