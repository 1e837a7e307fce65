"""The pages that `scripts/generate/reference` writes are current and complete."""

from __future__ import annotations

import importlib
import pkgutil
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

import aip
from aip.base.time_scale import scaled
from aip.client.embedded import succession
from aip.consensus.postgres import lease
from aip.errors import AIPError
from aip.storage.settings.file import SECTIONS

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs" / "reference"


@pytest.fixture
def pages() -> Any:
    return importlib.import_module("generators.reference_pages")


@pytest.mark.parametrize(
    "name", ["api", "commands", "errors", "limits", "metrics", "plan-keys", "settings", "stores"]
)
def test_a_generated_page_is_current(pages: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # The page of limits has the real lengths of the timers that tests shorten.
    for module, timer in (lease, "LEASE_S"), (succession, "VACANT_AFTER_S"):
        monkeypatch.setattr(module, timer, getattr(module, timer) / scaled(1))
    assert pages.page(f"{name}.md") == (REFERENCE / f"{name}.md").read_text(encoding="utf-8"), (
        "run scripts/generate/reference"
    )


@pytest.mark.parametrize(
    ("value", "kind", "text"),
    [
        (10_000, None, "10,000"),
        (0.25, None, "0.25"),
        (4 << 20, "bytes", "4 MiB"),
        (20_000_000, "bytes", "20 MB"),
        (1_500, "bytes", "1,500 bytes"),
        (3600.0, "seconds", "1 hour"),
        (90, "seconds", "90 seconds"),
        (0.5, "seconds", "0.5 seconds"),
        (0, "seconds", "0 seconds"),
    ],
)
def test_a_limit_is_shown_exactly(pages: Any, value: float, kind: str | None, text: str) -> None:
    assert pages.limits_page.amount(value, kind) == text


def test_each_placeholder_of_a_limit_is_filled_or_fails(pages: Any) -> None:
    assert "{{aip" not in (REFERENCE / "limits.md").read_text(encoding="utf-8")
    with pytest.raises(AttributeError, match="GONE_MAX"):
        pages.limits_page.filled("{{aip.messaging.chats.GONE_MAX}}")


def test_every_error_code_is_on_the_page_of_errors() -> None:
    for module in pkgutil.walk_packages(aip.__path__, "aip."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    listed = re.findall(r"^\| `([\w.]+)` \|", (REFERENCE / "errors.md").read_text(encoding="utf-8"), re.M)
    ours = [code for code, one in AIPError.by_code.items() if one.__module__.startswith("aip.")]
    assert sorted(listed) == sorted([AIPError.code, *ours])


def test_the_row_of_an_error_has_its_first_paragraph_and_its_hint(pages: Any) -> None:
    class Late(aip.errors.DeadlineExceeded):
        """The answer came
        late | never.

        A remark for maintainers.
        """

        default_hint = "wait longer"

    assert pages.error_row(Late) == (
        r"| `undelivered.deadline` | `Late` | yes | 6 | The answer came late \| never. *Hint:* wait longer |"
    )


def test_an_error_without_a_docstring_is_named(pages: Any) -> None:
    class Mute(AIPError):
        pass

    with pytest.raises(ValueError, match="Mute has no docstring"):
        pages.error_row(Mute)


def test_the_page_of_settings_has_every_section_as_yaml() -> None:
    blocks = re.findall(r"```yaml\n(.*?)```", (REFERENCE / "settings.md").read_text(encoding="utf-8"), re.S)
    assert [name for block in blocks for name in yaml.safe_load(block)] == list(SECTIONS)
