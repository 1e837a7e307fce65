"""Questions about memories: the forms of public data sets."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from bench_rows import memory
from bench_rows.memory_questions import Questions, read, read_all

from aip.errors import UsageError
from aip.memory.items import Item


@pytest.mark.parametrize("as_lines", [True, False])
def test_the_paragraphs_of_all_questions_are_pooled(tmp_path: Path, as_lines: bool) -> None:
    def paragraph(title: str, right: bool) -> dict[str, object]:
        return {"title": title, "paragraph_text": f"about {title}", "is_supporting": right}

    records = [
        {"question": "one?", "paragraphs": [paragraph("Oslo", True), paragraph("Rome", False)]},
        {"question": "two?", "paragraphs": [paragraph("Rome", True), paragraph("Oslo", True)]},
    ]
    file = tmp_path / "questions.json"
    file.write_text("\n".join(map(json.dumps, records)) if as_lines else json.dumps(records))
    found = read(file)
    assert [item.text for item in found.items] == ["Oslo\nabout Oslo", "Rome\nabout Rome"]
    assert found.asked == [("one?", {1}), ("two?", {1, 2})]


def test_conversations_are_measured_against_bm25_in_halves(tmp_path: Path) -> None:
    turn = {"clean_text": "I sail", "speaker": "Ada", "date_time": "02.01.1970, 00:00:01", "dia_id": "D1:1"}
    asked = [{"question": "Who sails?", "evidence": [evidence]} for evidence in ("D1:1; D1:7", "D9:9")]
    for number in (1, 2, 3):
        chat = {"session_1": [turn], "session_1_date_time": "", "qa": asked}
        (tmp_path / f"Chat_{number}.json").write_text(json.dumps(chat))
    (held_out,) = read_all(tmp_path)["REALTALK, held-out half"]
    assert [(one.person, one.at_s, one.session) for one in held_out.items] == [("Ada", 86_401, "session_1")]
    row = next(memory.rows(tmp_path, large=False, beside=False))
    assert (row.value, row.reference_value, row.note) == (1, 1, "2 questions, 2 texts")


def test_the_bench_says_when_it_has_no_conversations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(memory.QUESTIONS, raising=False)
    row = next(memory.rows(None, large=False, beside=False))
    assert row.value is None
    assert "--questions" in row.note


@pytest.mark.parametrize("content", [b"", b"{", b"7", b'{"qa": [{}]}', b"\xff"])
def test_a_file_of_another_form_is_named(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "other.json").write_bytes(content)
    with pytest.raises(UsageError, match=r"other\.json"):
        read_all(tmp_path)


def test_questions_with_several_right_texts_have_their_own_row() -> None:
    chat = Questions("chat", [Item(1, "tea", 0), Item(2, "cake", 0)], [("tea", {1}), ("cake", {1, 2})])
    _, every, several, _ = memory.quality([chat], "none")
    assert (every.value, several.value, several.reference_value) == (0.75, 0.5, 0.5)
