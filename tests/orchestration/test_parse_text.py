"""Plans as people save them and copy them: other encodings are read, and characters that only look right are named."""

from __future__ import annotations

import codecs

import pytest
from hypothesis import given, strategies as st

from aip.base.formats.text_file import NotText, decoded, stray, stray_in
from aip.errors import PlanInvalid
from aip.orchestration.parse import parse, render

PLAN = """\
apiVersion: aip/v3
kind: Plan
metadata: {name: tour}
agents:
  greeter: {use: "people:Greeter"}
tasks:
  greet: {agent: greeter, capability: greet, with: {text: "Grüße\u00a0“Ada”"}}
"""
MARKED = {
    "utf-8": codecs.BOM_UTF8,
    "utf-16-le": codecs.BOM_UTF16_LE,  # What Windows calls Unicode.
    "utf-16-be": codecs.BOM_UTF16_BE,
    "utf-32-le": codecs.BOM_UTF32_LE,
    "utf-32-be": codecs.BOM_UTF32_BE,
}


@pytest.mark.parametrize("encoding", MARKED)
def test_a_plan_is_read_as_it_was_saved(encoding: str) -> None:
    read = parse(MARKED[encoding] + PLAN.replace("\n", "\r\n").encode(encoding), "plan.yaml")
    plain = parse(PLAN.encode(), "plan.yaml")
    assert (read.tasks, read.agents) == (plain.tasks, plain.agents)


@given(st.text(), st.sampled_from(sorted(MARKED)))
def test_text_with_a_byte_order_mark_round_trips(text: str, encoding: str) -> None:
    assert decoded(MARKED[encoding] + text.encode(encoding)) == text


@given(st.binary(max_size=40))
def test_other_bytes_are_text_or_refused_with_a_place(data: bytes) -> None:
    refusal = None
    try:
        decoded(data)
    except NotText as error:
        refusal = error
    assert refusal is None or min(refusal.line, refusal.column) >= 1


STRAY = {
    "a no-break space after a key": ("kind: Plan", "kind:\u00a0Plan", 2, 6, "a no-break space (U+00A0)"),
    "one in the first line": ("apiVersion: aip", "apiVersion:\u00a0aip", 1, 12, "a no-break space (U+00A0)"),
    "one before a map": ("metadata: {", "metadata:\u00a0{", 3, 10, "a no-break space (U+00A0)"),
    "one as indentation": ("  greeter:", "\u00a0\u00a0greeter:", 5, 1, "a no-break space (U+00A0)"),
    "a tab as indentation": ("  greeter:", "\tgreeter:", 5, 1, "a tab"),
    "typographic quotes": ('"people:Greeter"', "“people:Greeter”", 5, 18, "a typographic quote (U+201C)"),
    "typographic single ones": (" greeter,", " ‘greeter’,", 7, 18, "a typographic quote (U+2018)"),
    "an invisible character": ("tasks:", "\u200btasks:", 6, 1, "an invisible character (U+200B)"),
    "a colon of a Chinese keyboard": ("kind:", "kind\uff1a", 2, 5, "a wide colon (U+FF1A)"),
    "a Markdown fence": ("apiVersion", "```yaml\napiVersion", 1, 1, "a Markdown fence (```)"),
}


@pytest.mark.parametrize("name", STRAY)
def test_lookalike_character_is_reported_with_position_and_fix(name: str) -> None:
    right, wrong, line, column, what = STRAY[name]
    source = PLAN.replace(right, wrong, 1).encode("utf-16")
    with pytest.raises(PlanInvalid) as refused:
        parse(source, "plan.yaml")
    (problem,) = refused.value.details["problems"]
    assert (problem["line"], problem["column"]) == (line, column)
    assert problem["message"].endswith(f": here is {what}")
    assert problem["suggestion"]
    assert f"{line:>5} | " in render([problem], source)


def test_in_quotes_and_comments_every_character_is_text() -> None:
    assert stray('question: "5\u00a0€ – “really”?"  # \u00a0') is None
    assert stray("it's: \u00a0") is not None


@given(st.text(), st.integers(-1, 9))
def test_stray_character_search_handles_any_text(text: str, number: int) -> None:
    found = stray_in(text.split("\n"), number)
    assert found is None or found.column >= 1
