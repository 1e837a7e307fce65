"""One-time codes of the console: good once, for a minute, and ended by a second use."""

from __future__ import annotations

import pytest

from aip.governance.projects import DEFAULT, KeyRefused, Role
from aip.governance.projects.project import mint, proven
from aip.governance.projects.project_store import Page, changes
from aip.governance.projects.sign_in import CODE_S, KEY_S, end_all, exchange, is_open, new_code

NOW = 1_000.0


def given(page: Page, now: float = NOW, **more: str) -> str:
    return new_code(page, DEFAULT, Role.OPERATOR, "user:ada", now, scopes=("runs",), **more)


def key_of(page: Page, code: str, now: float = NOW) -> str:
    key = exchange(page, code, now)
    assert isinstance(key, str), key
    return key


def test_a_code_is_good_for_a_key_of_twelve_hours() -> None:
    page = Page()
    code = given(page)
    with pytest.raises(KeyRefused):
        proven(f"aip_{code}", page.keys, NOW)  # The code itself opens nothing.
    key = key_of(page, code, NOW + 59)
    record = proven(key, page.keys, NOW + KEY_S)
    assert (record.person, record.role, record.scopes) == ("user:ada", Role.OPERATOR, ("runs",))
    with pytest.raises(KeyRefused, match="expired"):
        proven(key, page.keys, NOW + 59 + KEY_S)


def test_reusing_a_code_revokes_its_key() -> None:
    page = Page()
    code = given(page)
    key = key_of(page, code)
    assert isinstance(exchange(page, code, NOW), KeyRefused)
    with pytest.raises(KeyRefused, match="revoked"):
        proven(key, page.keys, NOW)


def test_wrong_or_expired_codes_change_nothing() -> None:
    page = Page()
    code = given(page)
    key = key_of(page, code)
    kept = dict(page.keys)
    late = given(page)
    for wrong in (f"{code[:-1]}?", code.partition("_")[0], "", "ü", "x" * 10_000):
        assert isinstance(exchange(page, wrong, NOW), KeyRefused)
    assert isinstance(exchange(page, late, NOW + CODE_S), KeyRefused)
    assert page.keys.items() >= kept.items()
    assert proven(key, page.keys, NOW)


def test_console_key_ends_with_its_parent_key() -> None:
    page = Page()
    parent, _ = mint(DEFAULT, Role.OPERATOR, "user:ada", NOW, lasts_s=3_600)
    page.add_key(parent)
    key = key_of(page, given(page, parent=parent.id))
    assert proven(key, page.keys, NOW)
    with pytest.raises(KeyRefused):
        proven(key, page.keys, NOW + 3_600)
    del page.keys[parent.id]
    with pytest.raises(KeyRefused):
        proven(key, page.keys, NOW)


def test_platform_stop_revokes_only_console_keys() -> None:
    page = Page()
    mine, shown = mint(DEFAULT, Role.OPERATOR, "user:ada", NOW)
    page.add_key(mine)
    key = key_of(page, given(page))
    assert is_open(page, NOW)
    end_all(page, NOW)
    assert not is_open(page, NOW)
    assert proven(shown, page.keys, NOW)
    with pytest.raises(KeyRefused):
        proven(key, page.keys, NOW)


def test_only_revoking_a_key_is_audited_not_its_cleanup() -> None:
    page = Page()
    given(page)
    before = Page(keys=dict(page.keys))
    end_all(page, NOW)
    assert [one.kind for one in changes(before, page)] == ["credential.revoked"]
    before = Page(keys=dict(page.keys))
    given(page)
    assert len(page.keys) == 1
    assert [one.kind for one in changes(before, page)] == ["credential.issued"]
