"""The estimate of importance, and what a full memory keeps by it. The examples are model-written."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from memory_kit import PlainIndex

from aip.memory import contents
from aip.memory.importance import LEAST, MOST, estimate
from aip.memory.items import Item
from aip.memory.store import MemoryStore

FACTS_AND_SMALL_TALK = [
    ("I moved to Oslo last year", "That sounds so great, how are you doing?"),
    ("Ada is allergic to nuts", "I agree"),
    ("The door code is 4711", "haha " * 30),
    ("Ich bin gestern umgezogen", "Das klingt ja toll, wie geht es dir?"),
    ("Я вчера купила собаку", "Как у тебя дела, всё хорошо?"),
    ("我对花生过敏", "哈哈，你觉得怎么样？"),
    ("去年、大阪に引っ越しました", "そうなんですか？"),
    ("저는 작년에 부산으로 이사했어요", "정말 그렇게 생각하세요?"),
    ("انتقلت إلى القاهرة عام ٢٠٢٠", "مرحبا، كيف حالك؟"),
    ("मुझे मूंगफली से एलर्जी है", "नमस्ते, आप कैसे हैं?"),
    ("ฉันย้ายไปเชียงใหม่ปีที่แล้ว", "ขอบคุณมากครับ"),
    ("2020 წელს თბილისში გადავედი", "👍" * 40),
]


def test_a_memory_that_holds_half_keeps_the_facts_of_each_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, small_talk = zip(*FACTS_AND_SMALL_TALK, strict=True)
    monkeypatch.setattr(contents, "ITEMS_MAX", len(facts) + 1)
    store = MemoryStore(tmp_path / "m", PlainIndex)
    for text in (*facts, *small_talk):
        store.remember([text], Item(0, "", 1.0), estimated=True)
    assert [item.text for item in store.contents.items.values()] == [*facts, small_talk[-1]]


def test_an_estimate_never_changes_a_given_importance(tmp_path: Path) -> None:
    store = MemoryStore(tmp_path / "m", PlainIndex)
    (id,) = store.remember(["I moved to Oslo"], Item(0, "", 1.0, importance=0.0))
    store.remember(["I moved to Oslo"], Item(0, "", 2.0), estimated=True)
    assert store.contents.items[id].importance == 0


@given(st.text() | st.text("a?!. 1我\n"))
def test_every_text_has_an_estimate_within_the_range(text: str) -> None:
    assert LEAST <= estimate(text) <= MOST
