"""Markdown helpers shared by all formats: styled text runs, list numbering, and the list of omissions."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from colorsys import rgb_to_hls
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from aip.documents.document import Document, LeftOut
from aip.documents.reader import decoded_lines

PLACES_MAX = 10  # The maximum number of locations named in one sentence about omissions.
RED_MAX = 40  # The maximum number of amounts in red type (possible losses) that one warning lists.
CHECKED, UNCHECKED = "☒", "☐"
UNKNOWN = "\ufffd"
DELETED = "tracked deletion", "left out: the text is read with all changes accepted"
INSERTED = "tracked insertion", "read as if accepted"
SIDE_BY_SIDE = (
    'Two tables may stand side by side, so the columns from "{}" on may not belong to the rows at their left.'
)
UNSIGNED = re.compile(r"(?:[$€£¥]|[A-Z]{3}\b)?\s?\d[\d.,'’ \xa0]*(?:[%$€£¥]|[A-Z]{3})?")

# Symbol fonts draw different glyphs than their characters suggest: `m` in the Symbol font is the µ of 50 µg.
_SYMBOL = " !∀#∃%&∋()∗+,-./0123456789:;<=>?≅ΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ[∴]⊥_‾αβχδεφγηιϕκλµνοπθρστυϖωξψζ{|}∼"
_SYMBOL_HIGH = (
    "€ϒ′≤⁄∞ƒ♣♦♥♠↔←↑→↓°±″≥×∝∂•÷≠≡≈…⏐⎯↵ℵℑℜ℘⊗⊕∅∩∪⊃⊇⊄⊂⊆∈∉∠∇®©™∏√⋅¬∧∨⇔⇐⇑⇒⇓◊⟨®©™∑⎛⎜⎝⎡⎢⎣⎧⎨⎩⎪\ufffd⟩∫⌠⎮⌡⎞⎟⎠⎤⎥⎦⎫⎬⎭"
)
_FONTS: dict[str, Mapping[int, str | int]] = {
    "symbol": dict(enumerate(_SYMBOL, 0x20)) | dict(enumerate(_SYMBOL_HIGH, 0xA0)),
    "wingdings": str.maketrans(" (*JKLlnopqruvx¡¤§¨«Øßàáâçèðûüýþ\x9f", " ☎✉☺😐☹●■☐☐☐☐◆❖☒○◉▪☐★➢←→↑↓←→⇨✗✓☒☑•"),
    "wingdings 2": str.maketrans(" OPQRST£*", " ✗✓☒☑☒☒☐☐"),
    "wingdings 3": str.maketrans(" pqtu", " ▲▼◀▶"),
    "webdings": str.maketrans(" acr", " ✓☐✗"),
}
_FONTS["symbolmt"] = _FONTS["symbol mt"] = _FONTS["symbol"]
_PRIVATE = re.compile("[\uf020-\uf0ff]")  # Windows maps the glyphs of symbol fonts to this private-use range.
_SHIFTABLE = "0123456789+-−–=() "
_SHIFTED = {
    1: str.maketrans(_SHIFTABLE, "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻⁻⁼⁽⁾ "),
    -1: str.maketrans(_SHIFTABLE, "₀₁₂₃₄₅₆₇₈₉₊₋₋₋₌₍₎ "),
}
_RED = re.compile(
    r"(?i)red|#f00|#?[9a-f][0-9a-f](?:[0-3][0-9a-f]){2}|rgb\((?:1[5-9]|2\d)\d(?:,[1-5]?\d){2}\)"
)
_ORNAMENT = re.compile(r"st|nd|rd|th|er|ère|ème|[^\w]+|[¹²³]+")
_ROMAN = (1000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1), "m cm d cd c xc l xl x ix v iv i"


class Style(NamedTuple):
    """The formatting that changes the meaning of a run of text. `shift` is 1 for a superscript and -1 for a subscript."""

    font: str = ""
    shift: int = 0
    is_struck: bool = False
    is_hidden: bool = False


PLAIN = Style()
Run = tuple[str, Style]


def is_symbolic(font: str) -> bool:
    return font.lower() in _FONTS


@lru_cache(maxsize=1024)
def is_red(colour: str) -> bool:
    """Return whether a colour is a shade of red. Accepts `red`, hexadecimal, or `rgb(…)` without spaces."""
    if _RED.fullmatch(colour):
        return True
    if not re.fullmatch("#?[0-9a-fA-F]{6}", colour):
        return False
    # Accept a range of hues and shades, since Office themes use softer reds such as C0504D.
    hue, light, saturation = rgb_to_hls(*(byte / 255 for byte in bytes.fromhex(colour[-6:])))
    return min(hue, 1 - hue) < 12 / 360 and 0.28 < light < 0.66 and saturation > 0.44


def joined(runs: Iterable[Run]) -> str:
    """Join styled runs into Markdown. Adjacent runs of the same style are merged, since editors split runs arbitrarily."""
    parts = []
    for (shift, is_struck, is_hidden), group in groupby(
        (run for run in runs if run[0]), lambda run: run[1][1:]
    ):
        part = "".join(_signs(text, style.font) for text, style in group)
        if core := part.strip():
            text = shifted(core, shift) if shift else core
            text = f"~~{text}~~" if is_struck else text
            part = part.replace(core, f"[hidden: {text}]" if is_hidden else text, 1)
        parts.append(part)
    return "".join(parts)


def _signs(text: str, font: str) -> str:
    if (signs := _FONTS.get(font.lower())) is None:
        return (
            text if text.isascii() else _PRIVATE.sub(UNKNOWN, text).replace("\u2011", "-").replace("\xad", "")
        )
    codes = (ord(char) - 0xF000 if _PRIVATE.match(char) else ord(char) for char in text)
    glyphs = (signs.get(code, UNKNOWN) if 0x20 <= code <= 0xFF else code for code in codes)
    return "".join(glyph if isinstance(glyph, str) else chr(glyph) for glyph in glyphs)


def shifted(text: str, shift: int) -> str:
    """Render text as a superscript or subscript, so that 10³ does not become 103."""
    if not text.strip(_SHIFTABLE):
        return text.translate(_SHIFTED[shift])
    return text if _ORNAMENT.fullmatch(text) else f"{'^' if shift > 0 else '_'}({text})"


def paragraph(text: str, level: int = 0) -> str:
    """Render a heading of `level` or, for level 0, a paragraph escaped so that it cannot look like a heading or table."""
    if level and text.strip():
        return f"{'#' * min(level, 6)} {' '.join(text.split())}"
    return re.sub(r"(?m)^(?=#+ |\||```)", r"\\", text.strip())


def linked(text: str, address: str) -> str:
    adds_link = (
        address.startswith(("http:", "https:", "mailto:")) and address.removeprefix("mailto:") not in text
    )
    return f"[{text}]({address})" if adds_link and text.strip() else text


def numeral(number: int, kind: str) -> str:
    """Format a list item's number in the style `a`, `A`, `i`, `I` or `01`. Any other style is decimal."""
    if kind in ("a", "A") and 0 < number < 1000:
        return chr(ord(kind) + (number - 1) % 26) * ((number + 25) // 26)
    if kind in ("i", "I") and 0 < number < 4000:
        text = ""
        for value, letters in zip(_ROMAN[0], _ROMAN[1].split(), strict=True):
            text, number = text + letters * (number // value), number % value
        return text if kind == "i" else text.upper()
    return f"{number:02}" if kind == "01" else str(number)


class Omissions:
    """Collects what is missing from a file's extracted text. `place` is the parser's current location, such as `slide 3`."""

    is_earlier = False  # The parser process sets this to the argument of its `Reader`.

    def __init__(self) -> None:
        self.place = ""
        self._places: dict[tuple[str, str], list[str]] = {}
        self._sentences: dict[str, None] = {}
        self._red: list[str] = []

    def count(self, thing: str, fate: str = "not read") -> None:
        self._places.setdefault((thing, fate), []).append(self.place)

    def colours(self, blocks: list[str], colours: Iterable[str]) -> None:
        """Record a cell whose only content is a number in red, since tables from Excel may use red for negative amounts."""
        if len(blocks) == 1 and UNSIGNED.fullmatch(blocks[0]) and any(map(is_red, colours)):
            self._red.append(blocks[0])

    def say(self, sentence: str) -> None:
        if sentence:
            self._sentences[sentence] = None

    def text(self, data: bytes, declared: str = "") -> str:
        """Decode a part of a file. Raises `NotText`."""
        text, warning = decoded_lines(data, declared, self.is_earlier)
        self.say(warning)
        return text

    def document(self, mime: str, blocks: Iterable[str]) -> Document:
        text = "\n\n".join(filter(None, blocks)).replace("\0", "")
        if unknown := text.count(UNKNOWN):
            self._places["sign", f"unknown, and shown as {UNKNOWN}"] = [""] * unknown
        sentences = []
        for (thing, fate), places in self._places.items():
            named = list(filter(None, dict.fromkeys(places)))
            where = ", ".join(named[:PLACES_MAX]) + (", …" if len(named) > PLACES_MAX else "")
            subject = f"1 {thing} is" if len(places) == 1 else f"{len(places):,} {thing}s are"
            sentences.append(f"{subject} {fate}{f' ({where})' if where else ''}.")
        if self._red:
            reds = "; ".join(self._red[:RED_MAX]) + "; …" * (len(self._red) > RED_MAX)
            sentences.append(
                f"These numbers are red, which may mean a loss: {reds}. The text does not show that."
            )
        return Document(mime, (text,), tuple(map(LeftOut, [*sentences, *self._sentences])))
