"""A test platform leaves the real memories alone."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pytest
from memory_kit import PlainIndex

import aip.testing
from aip.memory import Memory


class Notes(Memory):
    """A user's own kind of memory."""


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The machine's folder for temporary files, so that the rest of `tmp_path` stands for lasting places."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr("aip.memory.agent.new_index", PlainIndex)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("AIP_HOME", raising=False)
    return tmp_path / "tmp"


async def known_after(text: str, kind: type[Memory] = Memory, **options: Any) -> list[str]:
    async with aip.testing.platform(aip.testing.configured(kind, "memory"), **options) as p:
        await p.call("memory/ada", "remember", text=text)
        assert [one["name"] for one in await p.call("memory/ada", "memories")] == ["ada"]
        return [one["text"] for one in await p.call("memory/ada", "history")]


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("kind", [Memory, Notes])
@pytest.mark.parametrize(
    ("place", "is_set", "has_run"), [(".aip", False, False), ("srv", True, True), ("tmp/home", True, True)]
)
async def test_real_memories_are_neither_read_nor_written(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: type[Memory],
    place: str,
    is_set: bool,
    has_run: bool,
) -> None:
    home = tmp_path / place
    await known_after("real", memory_home=home)
    if has_run:
        (home / "state").mkdir()
    if is_set:
        monkeypatch.setenv("AIP_HOME", str(home))
    before = files(tmp_path)
    assert before
    assert await known_after("one", kind) == ["one"]
    assert await known_after("two", kind) == ["two"]
    assert files(tmp_path) == before


async def test_explicit_memory_home_keeps_memories_for_the_next_platform(tmp_path: Path) -> None:
    await known_after("one", memory_home=tmp_path / "prepared")
    assert await known_after("two", memory_home=str(tmp_path / "prepared")) == ["one", "two"]


async def test_scratch_aip_home_keeps_memories_for_the_next_platform(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path / "scratch"))
    await known_after("one")
    assert await known_after("two") == ["one", "two"]
    assert await known_after("three", memory_home=tmp_path / "other") == ["three"]
