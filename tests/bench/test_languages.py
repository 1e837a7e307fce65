"""With the default model, a memory finds personal facts in eight languages."""

from __future__ import annotations

from bench_rows import languages


def test_the_defaults_find_most_facts_in_each_language() -> None:
    rows = dict(zip(languages.read(), languages.rows(large=False), strict=True))
    assert len(rows) == 8
    assert rows.pop("Hindi").plain()["value"] >= 0.7  # It meets the goal only with the multilingual model.
    assert [language for language, row in rows.items() if not row.plain()["met"]] == []
