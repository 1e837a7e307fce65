"""docs/benchmarks.md is its template with the rows of a run."""

from __future__ import annotations

import re

import click
import pytest
from generators.bench_page import HEAD, MEASURED, NOT_MEASURED, PAGE, TABLE, TEMPLATE, page


def row(name, value, reference=None, reference_value=None):
    ratio = value / reference_value if value and reference_value else None
    return {"bench": "b", "unit": "us", "goal": 7} | {
        "row": name,
        "value": value,
        "reference": reference,
        "reference_value": reference_value,
        "ratio": ratio,
    }


def test_a_figure_appears_once_with_all_its_references_and_without_its_goal():
    rows = [
        row("call", 12345.0, "queue", 100.0),
        row("check", 0.5, "goal", 7),
        row("call", 12345.0, "peer", 24690.0),
        row("call", 99.0, "queue", 1.0),
        row("wake", None),
        row("shell completion", 1.0),
    ]
    assert page("{{ rows b }}", rows, "").splitlines()[3:-2] == [
        "| call | 12,300 µs | queue: 100 µs | 120 |",
        "| | | peer: 24,700 µs | 0.5 |",
        "| check | 0.5 µs | | |",
        "| wake | did not end | | |",
    ]


def test_a_grid_has_a_column_for_each_host_and_reference_but_none_for_an_earlier_commit():
    rows = [
        row("5 a second, on Ray: CPU", 3.0, "peer", 4.0),
        row("5 a second, on Ray: CPU", 3.0, "the earlier commit", 9.0),
        row("5 a second, embedded: CPU", 2.0, "peer", 4.0),
    ]
    assert page("{{ grid b }}", rows, "").splitlines()[1:-2] == [
        "| Measurement | AIP on Ray | AIP embedded | peer |",
        "|---|--:|--:|--:|",
        "| 5 a second: CPU | 3 µs | 2 µs | 4 µs |",
    ]


def test_a_run_that_lacks_a_benchmark_is_refused():
    with pytest.raises(click.ClickException, match="no rows of c"):
        page("{{ rows b c }}", [row("call", 1.0)], "")


def test_a_section_that_was_not_measured_again_keeps_its_table_and_date():
    template = "\n### One\n{{ rows b }}\n### Two\n{{ rows c }}\n"
    before = page(template, [row("call", 1.0), row("wake", 2.0) | {"bench": "c"}], "old")
    after = page(template, [row("call", 3.0)], "new", before)
    assert after == before.replace("1 µs", "3 µs").replace("old", "new", 1)


def test_a_new_section_says_that_it_has_no_figures_until_it_gets_rows():
    template = "\n### One\n{{ rows b }}\n"
    before = page(template, [], "old")
    assert before.endswith(f"{NOT_MEASURED}\n")
    assert "| call | 1 µs |" in page(template, [row("call", 1.0)], "new", before)


def test_the_page_has_the_text_of_its_template():
    pattern = re.escape(HEAD + TABLE.sub("TABLE", TEMPLATE.read_text(encoding="utf-8")))
    pattern = pattern.replace("TABLE", MEASURED)
    assert re.fullmatch(pattern, PAGE.read_text(encoding="utf-8")), "run scripts/generate/bench-page"
