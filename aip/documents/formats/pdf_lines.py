"""Groups the words of a PDF page into lines and cells. No I/O. Distances are multiples of the font size."""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby, pairwise
from operator import attrgetter

SPACE = 0.1  # The smallest gap that separates two words, as a fraction of the font size.
CELL_GAP = 0.7  # A wider gap separates cells; a space in a monospaced font is 0.6.
NUMBER_GAP = 0.4  # A wider gap (in font sizes) separates two numbers. The space within 1 000 is at most 0.3.
SAME_LINE = 0.4
SNAP_POINTS = 2.5  # Ruling lines this close together are merged.

RIGHT_TO_LEFT = re.compile("[\u0590-\u065f\u066e-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]")
_CURRENCY = r"(?:[A-Z]{0,2}[$¢£¥\u20a0-\u20c0]|[A-Z]{3}(?![-\w]*[A-Z])|Rs\.?|kr\.?|zł|Kč|Ft|円|元)"
_AMOUNT = re.compile(
    rf"[-−–+(<>~±△▲ ]*(?:{_CURRENCY}[-−–+( ]*)?[.,]?\d[\d.,'’ ]*(?:[eE][-+]?\d+)?"
    rf"(?:[-−–+%‰*) ⁰¹²³⁴-⁾]|{_CURRENCY}|[CD][Rr]|[kKMmxSH]|bn|\^\w)*"
    rf"|{_CURRENCY}? ?(?:[-−–—]+|\.\.\.?)|(?i:n/?a|nil)"
)
_BEFORE_NUMBER = re.compile(r"[-−(]?[A-Z]{0,2}[$€£¥₹][-−(]?|\(")
_AFTER_NUMBER = re.compile(r"\)?%\)?|\)")
_MARKER = re.compile(r"[•◦▪■●○·*\ufffd–-]|\(?(?:\d{1,2}|[a-zA-Z]|[ivx]{1,4})[.)]|\d{1,2}(?:\.\d{1,2})+\.?")
_LEADER = re.compile(r"[._…·]{4,}")
_RAISED = dict(zip("0123456789+-−–=(),", "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻⁻⁼⁽⁾˒", strict=True))
_LOWERED = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")
_left = attrgetter("x0")


@dataclass(slots=True, eq=False)
class Word:
    """A word on a page. `y` is its baseline, and `order` is its position in the file."""

    x0: float
    x1: float
    y: float
    size: float
    text: str
    is_bold: bool
    order: int


class Cell:
    """Adjacent words of a line, with no wide gap or ruling line between them."""

    __slots__ = ("text", "words", "x0", "x1")

    def __init__(self, words: list[Word]) -> None:
        self.words, self.x0, self.x1 = words, words[0].x0, words[-1].x1
        parts = [words[0].text]
        for before, word in pairwise(words):
            # Start a new word at a gap. A letter like f can overlap a space, so also start one at a space character beside a
            # letter. Ignore a space character between digits, since some PDF writers put zero-width spaces inside numbers.
            if not -0.4 * word.size < word.x0 - before.x1 <= SPACE * word.size or (
                word.order == before.order + len(before.text) + 1
                and (word.text[0].isalpha() or before.text[-1].isalpha())
            ):
                parts.append(word.text)
            else:
                parts[-1] += word.text
        self.text = " ".join(parts)
        if not self.text.isascii() and RIGHT_TO_LEFT.search(self.text):
            runs = [
                (is_rtl, list(run))
                for is_rtl, run in groupby(parts, lambda part: bool(RIGHT_TO_LEFT.search(part)))
            ]
            is_rtl_line = 2 * len(RIGHT_TO_LEFT.findall(self.text)) > sum(map(str.isalpha, self.text))
            self.text = " ".join(
                " ".join(run[::-1] if is_rtl else run)
                for is_rtl, run in (runs[::-1] if is_rtl_line else runs)
            )


@dataclass(slots=True, eq=False)
class Line:
    """A line of cells. `rules` holds the x positions of the vertical ruling lines that cross it."""

    y: float
    size: float
    cells: list[Cell]
    rules: list[float]

    @property
    def text(self) -> str:
        return "   ".join(cell.text for cell in self.cells)

    @property
    def is_ruled(self) -> bool:
        """Whether the line lies in a ruled grid, as opposed to a simple frame."""
        return len(self.rules) > 2 and self.rules[0] < self.cells[0].x1 and self.cells[-1].x0 < self.rules[-1]


class Rules:
    """The ruling lines of a page, built from thin (left, top, right, bottom) boxes."""

    def __init__(self, boxes: Iterable[tuple[float, float, float, float]]) -> None:
        across, down = [], []
        for left, top, right, bottom in boxes:
            if right - left > bottom - top:
                across.append(((top + bottom) / 2, left, right))
            else:
                down.append(((left + right) / 2, top, bottom))
        self._across, self._down = _joined(across), _joined(down)

    def crossing(self, y: float) -> list[float]:
        return [x for x, top, bottom in self._down if top <= y <= bottom]

    def extent(self, y: float) -> tuple[float, float]:
        """Return the top and bottom of the vertical ruling lines that cross the height `y`."""
        ends = [end for _, top, bottom in self._down if top <= y <= bottom for end in (top, bottom)]
        return min(ends, default=y), max(ends, default=y)

    def between(self, top: float, bottom: float) -> list[tuple[float, float]]:
        """Return the left and right ends of each horizontal ruling line between two heights."""
        return [
            rule[1:] for rule in self._across[bisect(self._across, (top,)) : bisect(self._across, (bottom,))]
        ]


def _joined(pieces: list[tuple[float, float, float]]) -> list[tuple[float, float, float]]:
    """Merge line segments into ruling lines, each as (position, start, end)."""
    snapped, place = [], float("-inf")
    for at, start, end in sorted(pieces):
        place = at if at - place > SNAP_POINTS else place
        snapped.append((place, start, end))
    rules: list[tuple[float, float, float]] = []
    for at, start, end in sorted(snapped):
        if rules and rules[-1][0] == at and start <= rules[-1][2] + SNAP_POINTS:
            rules[-1] = (at, rules[-1][1], max(end, rules[-1][2]))
        else:
            rules.append((at, start, end))
    return [rule for rule in rules if rule[2] - rule[1] > 3 * SNAP_POINTS]


def is_amount(text: str) -> bool:
    """Return whether a cell holds a number, with optional sign and unit, or a placeholder such as "n/a"."""
    return len(text) < 40 and _AMOUNT.fullmatch(text) is not None


def with_scripts(words: list[Word]) -> list[Word]:
    """Move superscripts and subscripts to their neighbour's baseline and mark them, so that 10⁶ does not become 106."""
    levels = _levels(words, 0.1)
    for place, level in enumerate(levels):
        for other in levels[max(0, place - 3) : place] + levels[place + 1 : place + 4]:
            if abs(level[0].y - other[0].y) < 1.2 * level[0].size:
                _attach(level, other)
    return words


def _attach(level: list[Word], bases: list[Word]) -> None:
    if abs(level[0].y - bases[0].y) > 0.65 * max(base.size for base in bases):
        return
    last = None
    for word in level:
        at = bisect(bases, word.x0, key=_left)
        for base in [*bases[max(0, at - 1) : at + 1], *filter(None, [last])]:
            rise, gap = (base.y - word.y) / base.size, max(word.x0 - base.x1, base.x0 - word.x1) / base.size
            is_smaller = word.size < 0.9 * base.size
            is_script = is_smaller or (
                word.size <= base.size and rise > 0.25 and gap < SPACE and len(word.text) < 4
            )
            if (
                is_script
                and -0.25 < gap < (0.6 if is_smaller else SPACE)
                and abs(rise) > 0.1
                and -0.4 < rise < 0.65
            ):
                word.text = _raised(word.text) if rise > 0 else word.text.translate(_LOWERED)
                word.y, word.size, word.order = base.y, base.size, base.order
                last = word
                break


def _raised(text: str) -> str:
    if all(char in _RAISED for char in text):
        return "".join(map(_RAISED.__getitem__, text))
    is_plain = text in ("st", "nd", "rd", "th", "er", "e", "TM") or not any(map(str.isalnum, text))
    return text if is_plain else f"^{text}" if len(text) == 1 or text[0] == "(" else f"^({text})"


def _levels(words: list[Word], tolerance: float) -> list[list[Word]]:
    levels: list[list[Word]] = []
    y, size = float("-inf"), 0.0
    for word in sorted(words, key=attrgetter("y")):
        if word.y != y and word.y - y > tolerance * min(size, word.size):
            y, size = word.y, word.size
            levels.append([])
        levels[-1].append(word)
    for level in levels:
        level.sort(key=_left)
    return levels


def lines_of(words: list[Word], rules: Rules) -> list[Line]:
    lines = []
    for level in _levels(words, SAME_LINE):
        middle = level[len(level) // 2]
        crossing = rules.crossing(middle.y - middle.size / 3)
        lines.append(Line(middle.y, middle.size, _cells(_without_leaders(level), crossing), crossing))
    return lines


def _without_leaders(words: list[Word]) -> list[Word]:
    """Remove dot leaders, such as those before a page number, so that they count as a gap."""
    text = "".join([word.text for word in words])
    if not _LEADER.search(text):
        return words
    pieces, start = [], 0
    leaders = {at for match in _LEADER.finditer(text) for at in range(*match.span())}
    for word in words:
        width, places = (word.x1 - word.x0) / len(word.text), range(len(word.text))
        for is_leader, run in groupby(places, [start + at in leaders for at in places].__getitem__):
            first, *_, last = [*run] * 2
            if not is_leader:
                x0, x1 = word.x0 + first * width, word.x0 + (last + 1) * width
                pieces.append(
                    Word(x0, x1, word.y, word.size, word.text[first : last + 1], word.is_bold, word.order)
                )
        start += len(word.text)
    return pieces or words


def _cells(words: list[Word], rules: list[float]) -> list[Cell]:
    groups = [[words[0]]]
    for place in range(1, len(words)):
        before, word = groups[-1][-1], words[place]
        gap = (word.x0 - before.x1) / word.size
        if (min(word.x1, before.x1) - word.x0) > 0.8 * min(word.x1 - word.x0, before.x1 - before.x0):
            shorter, longer = sorted((word, before), key=lambda item: len(item.text))
            if shorter.text in longer.text:  # The word is drawn twice to simulate bold.
                groups[-1][-1] = longer
                continue
            if word.text in ".," and before.text.isdigit() and before.x0 < word.x0:
                # A decimal point or comma was drawn on top of its number. Compute where it belongs among the digits.
                at = round(len(before.text) * ((word.x0 + word.x1) / 2 - before.x0) / (before.x1 - before.x0))
                before.text = before.text[:at] + word.text + before.text[at:]
                continue
        if rules and bisect(rules, (before.x0 + before.x1) / 2) != bisect(rules, (word.x0 + word.x1) / 2):
            is_apart = gap > 0 or word.order != before.order + len(before.text)
        else:
            is_apart = gap > NUMBER_GAP and _is_apart(words, place, gap)
        if is_apart:
            groups.append([word])
        else:
            groups[-1].append(word)
    cells = [Cell(group) for group in groups]
    if len(cells) == 2 and not rules and _MARKER.fullmatch(cells[0].text) and not is_amount(cells[1].text):
        return [Cell(groups[0] + groups[1])]  # The line is a list item or a numbered heading.
    return cells


def _is_apart(words: list[Word], place: int, gap: float) -> bool:
    before, word = words[place - 1], words[place]
    if _BEFORE_NUMBER.fullmatch(before.text) and is_amount(word.text):
        # A currency symbol belongs to the next amount, even a distant one, unless the symbol directly follows another amount.
        earlier = words[max(0, place - 2)]
        return is_amount(earlier.text) and before.x0 - earlier.x1 < CELL_GAP * word.size < word.x0 - before.x1
    if gap < 2 and _AFTER_NUMBER.fullmatch(word.text) and is_amount(before.text):
        return False
    if before.text[-1].isdigit() and is_amount(word.text):
        is_typewriter = abs((word.x1 - word.x0) / len(word.text) / word.size - gap) < 0.02
        return gap > CELL_GAP or not (is_typewriter or re.match(r"\d{3}\b", word.text))
    if (
        gap < 1.3
        and place > 3
        and before.text[-1] in ".?!"
        and before.text[:-1].isalpha()
        and word.text.istitle()
    ):
        return False  # This is a double space after a sentence.
    if CELL_GAP < gap < 2:  # Several equal, wide gaps are spaces in justified text, not gaps between cells.
        near = words[max(0, place - 3) : place + 3]
        alike = sum(abs((after.x0 - left.x1) / word.size - gap) < 0.04 for left, after in pairwise(near))
        return alike < 3 or not any(item.text.islower() for item in near)
    return gap > CELL_GAP
