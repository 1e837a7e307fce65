"""Estimates the importance of a text: how likely it is to be asked for later.

People ask for what others said about themselves, especially names, numbers and dates. They rarely ask for greetings, questions,
or remarks about the listener. The estimate is a logistic function of such cues.

Length, question marks and digits are detected in any script. Names are detected only in scripts that have capital letters. The
lists of cue words cover English, German, French, Spanish, Portuguese, Italian, Russian, Arabic, Hindi, Korean, Chinese,
Japanese and Thai. They omit foreign words that mean something else in English.

The weights were fitted to English chats and rounded (`scripts/src/bench_rows/importance.py`). The weight of length was then
raised, because length is the main cue in other languages and in facts about third persons.
"""

from __future__ import annotations

import math
import re

import regex

# The range of estimates. An explicit importance of 0 ranks below every estimate, and 0.9 ranks above.
LEAST, MOST = 0.1, 0.8
READ_CHARS_MAX = 1_000  # Only this much is read, since a longer text scores near the maximum anyway.
BIAS, LENGTH, STATED, NAMES, NUMBERS, SPEAKER, LISTENER, TIMES = -1.3, 0.3, 0.2, 0.4, 0.6, 0.8, -0.5, 0.8
SYLLABLE_LETTERS = 3  # In a text's length, a Chinese character or syllable counts as this many letters.
FACT_LETTERS_MIN = 20  # A shorter text, such as "I see", says little about its speaker.


class _Cue:
    """Counts cue words in a text: whole words, and substrings for scripts without spaces or with attached particles."""

    def __init__(self, words: str, parts: str) -> None:
        self._words = frozenset(words.split())
        self._parts = re.compile("|".join(parts.split()))

    def count(self, text: str, words: list[str]) -> int:
        matches = sum(map(self._words.__contains__, words))
        return matches if text.isascii() else matches + len(self._parts.findall(text))


_SPEAKER = _Cue(
    """
    i im ive me my we our
    ich mich mir mein meine meinem meinen meiner wir uns unser unsere
    je j moi mon ma mes nous notre yo mi mis nosotros nuestro nuestra soy tengo estoy
    eu meu minha nosso nossa sou tenho io mio mia miei noi nostro nostra
    я меня мне мой моя моё мои мы нас наш наша
    أنا انا نحن لدي عندي لي لنا
    मैं मैंने मुझे मेरा मेरी मेरे हम हमने हमारा हमारी
    나는 난 내 내가 저는 제 제가
    """,
    "我 私 僕 俺 わたし 우리 저희 ฉัน ผม เรา",
)
_LISTENER = _Cue(
    """
    you your u du dich dir dein deine deinen euch tu toi te tes vous votre tú tus usted você ti tuo tua
    ты тебя тебе твой твоя вы вас вам أنت انت لك तुम तुम्हें तुम्हारा आप आपको आपका आपकी 너 너는 네가
    """,
    "你 您 あなた 당신 คุณ",
)
_TIMES = _Cue(
    """
    yesterday today tomorrow tonight ago last next recently week weeks weekend month months year years birthday
    monday tuesday wednesday thursday friday saturday sunday
    january february march april june july august september october november december
    gestern heute morgen seit letzte letzten letztes nächste nächsten kürzlich woche wochen wochenende monat monaten jahr jahren
    aujourd demain dernier dernière prochain prochaine semaine mois année ans
    ayer hoy mañana pasado pasada próximo próxima semana meses año años ontem hoje amanhã mês ano anos
    ieri oggi domani scorso scorsa settimana mese anno anni
    вчера сегодня завтра назад недавно неделе неделю месяц месяце год году года лет
    أمس اليوم غدا غدًا منذ الماضي القادم الأسبوع الشهر العام سنة سنوات
    कल आज पिछले अगले हफ्ते सप्ताह महीने साल
    """,
    """
    昨 今天 明天 今日 明日 最近 周 週 星期 曜日 月 年
    어제 오늘 내일 지난 최근 주말 요일 년
    เมื่อวาน วันนี้ พรุ่งนี้ ที่แล้ว สัปดาห์ เดือน ปี
    """,
)
_WORD = regex.compile(r"[\p{L}\p{M}\p{N}]+")
_SYLLABLE = regex.compile(r"[\p{Han}\p{Hangul}\p{Hiragana}\p{Katakana}]")
# Matches a capitalized word inside a sentence, or katakana.
_NAME = regex.compile(r"\p{Lu}(?<=[\p{L},] .)\p{Ll}|\p{Katakana}{2,}")
_NUMBER = re.compile(r"\d+(?:[.,:/-]\d+)*")
_SENTENCE = re.compile(r"([^.!?。！？؟।\n]+)!*([?？؟]?)")


def estimate(text: str) -> float:
    """Estimate a text's importance, from `LEAST` to `MOST`. A short plain fact scores about 0.5."""
    text = text[:READ_CHARS_MAX]
    words = _WORD.findall(text.lower())
    distinct = "".join(set(words))  # Repeated words add no information.
    length = len(distinct)
    if not distinct.isascii():
        length += (SYLLABLE_LETTERS - 1) * len(_SYLLABLE.findall(distinct))
    question_chars = sum(len(sentence) + 1 for sentence, mark in _SENTENCE.findall(text) if mark)
    cues = (
        (LENGTH, length),
        (STATED, length * (1 - question_chars / max(1, len(text)))),
        (NAMES, len(_NAME.findall(text))),
        (NUMBERS, len(_NUMBER.findall(text))),
        (SPEAKER * min(1, length / FACT_LETTERS_MIN), _SPEAKER.count(text, words)),
        (LISTENER, _LISTENER.count(text, words)),
        (TIMES, _TIMES.count(text, words)),
    )
    odds = math.exp(BIAS + sum(weight * math.log1p(count) for weight, count in cues))
    return round(LEAST + (MOST - LEAST) * odds / (1 + odds), 3)
