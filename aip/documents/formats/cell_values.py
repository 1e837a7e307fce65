"""Converts the number stored in a spreadsheet cell to text.

A number format may round, scale or hide a value, or show its sign as a colour. So the text gives the stored value, and the
format only determines its type: a date, a time, a percentage, an amount with a unit, or a code with leading zeros.
"""

from __future__ import annotations

import math
import operator
import re
from datetime import datetime, timedelta
from decimal import Decimal
from functools import cache
from typing import NamedTuple

from aip.documents.document import AS_STORED, Display

# The built-in number formats by id (ECMA-376, 18.8.30), simplified to what determines a value's type.
BUILT_IN = {
    **dict.fromkeys((2, 4, 7, 8, 39, 40, 43, 44), "0.00"),
    **dict.fromkeys((1, 3, 5, 6, 37, 38, 41, 42), "0"),
    **dict.fromkeys((9, 67), "0%"),
    **dict.fromkeys((10, 68), "0.00%"),
    **dict.fromkeys((14, 15, 16, 17, 22, *range(27, 32), 36, *range(50, 59), *range(71, 75), 77, 81), "yyyy"),
    **dict.fromkeys((18, 19, 20, 21, 32, 33, 34, 35, 45, 47, 75, 76, 78, 80), "h:mm"),
    **dict.fromkeys((46, 79), "[h]:mm"),
}
ERRORS = {0: "#NULL!", 7: "#DIV/0!", 15: "#VALUE!", 23: "#REF!", 29: "#NAME?", 36: "#NUM!", 42: "#N/A"}

SCALED = "in thousands or millions"
REVERSED = "with the opposite sign"

_PIECE = re.compile(
    r'"[^"]*"?|\[[^\]]*\]?|[\\_*].|general|am/pm|a/p|e[+-]|(?-i:[A-Z]{3}(?<![DMY]{3}))|.', re.I | re.S
)
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=)\s*(-?\d+\.?\d*)\]")
_COLOUR = re.compile(r"(?i)\[(?:(red|color ?0?3)|black|blue|cyan|green|magenta|white|yellow|color ?\d+)\]")
# A format such as `0"."00` shows cents as an amount.
_WRITTEN_POINT = re.compile(r'[0#](?:"[.,]"|\\[.,])[0#]{1,2}(?![0#]|["\\]?[.,])')
COMPARE = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
    "<>": operator.ne,
}
_DAY_MS = 86_400_000
_DAYS_MAX = 2_957_000  # The largest date value, in days, which falls in the year 9995.


class _Section(NamedTuple):
    kind: str  # One of "date", "time", "duration", "percent", "number" and "word" (a format without digits).
    unit: str
    decimals: int
    # The characters of a format for identifiers, such as `000-0000`, in which "0" and "#" stand for digits.
    mask: tuple[str, ...]
    condition: tuple[str, float] | None
    is_scaled: bool = False
    has_minus: bool = False  # True for a minus sign, or for parentheses that mark a negative.
    colour: str = ""
    places: int | None = None  # The most decimals of the value that are shown, if the format rounds.
    words: str = ""  # The text that the format shows beside the digits.


def digits(value: float, decimals: int = 0, scale: int = 0) -> str:
    """Format `value` times 10**`scale` without rounding, with at least `decimals` decimals.

    Only floating-point noise, as in 0.30000000000000004, is dropped.
    """
    text = repr(value + 0.0)
    if len(text) > 16 and abs(value) < 1e12 and float(short := f"{value:.15g}") == float(f"{value:.12g}"):
        text = short
    if scale or "e" in text:
        if not 1e-20 < abs(value) < 1e21 and value:
            return f"{Decimal(text).scaleb(scale):e}"
        text = f"{Decimal(text).scaleb(scale):f}"
    whole, _, fraction = text.partition(".")
    fraction = fraction.rstrip("0").ljust(decimals, "0")
    return f"{whole}.{fraction}" if fraction else whole


def cell_text(value: float, code: str = "", is_1904: bool = False) -> str:
    """Return the text of a number whose cell has the number format `code`."""
    if not math.isfinite(value):
        return "#NUM!"
    section = _section_for(value, code)
    match section.kind:
        case "date" | "time" | "duration" if abs(value) < _DAYS_MAX:
            return _moment(value, section.kind, is_1904)
        case "percent":
            return f"{digits(value, scale=2)}% {section.unit}".rstrip()
        case "word" if section.unit:
            return f"{digits(value)} ({section.unit})"
    if section.mask and 0 <= value < 1e16 and value == int(value):
        return _masked(str(int(value)), section.mask)
    return f"{digits(value, section.decimals)} {section.unit}".rstrip()


def display_of(value: float, code: str, is_sum: bool = False) -> Display:
    """Return how the number format `code` shows a value."""
    section, first, differs_in = _section_for(value, code), _sections(code)[0], ""
    # Red, or a word that positive values lack, such as CR, marks a negative value too.
    is_signed = (
        section.colour == "red" or re.search("[-−(]", section.words) or section.unit not in ("", first.unit)
    )
    lacks_sign = value < 0 and section is not first and not first.condition and not is_signed
    if section.is_scaled or _WRITTEN_POINT.search(code):
        differs_in = "scale"
    elif lacks_sign or (value and distortion(code) == REVERSED):
        differs_in = "sign"
    places = None if section.places is None or round(value, section.places) == value else section.places
    return AS_STORED if (display := Display(places, differs_in, is_sum)) == AS_STORED else display


def adds_up(formula: str, column: str) -> bool:
    """Return whether a formula of Excel or OpenDocument adds up cells of the column with these letters, and of no other."""
    formula = re.sub(r"^of:=|\[?(?<![\w'])\.(?=[$A-Z])|[\]$ ]", "", formula)
    # The total row of an Excel table names its column.
    if re.fullmatch(r"SUBTOTAL\((?:10)?9,\w*\[[^@\[]+\)", formula):
        return True
    is_sum = re.search(r"\b(?:SUM|SUBTOTAL|AGGREGATE)\(|^\+?[A-Z]+\d+(?:\+[A-Z]+\d+)+$", formula)
    return bool(is_sum) and set(re.findall(r"([!.]?\b[A-Z]{1,3})\d+\b", formula)) == {column}


def format_colour(value: float, code: str) -> str:
    """Return the colour that the number format applies instead of the font's colour, or ""."""
    return _section_for(value, code).colour if "[" in code else ""


def _section_for(value: float, code: str) -> _Section:
    sections = _sections(code)
    if not sections[0].condition:
        return sections[1 if value < 0 and sections[1:] else 2 if value == 0 and sections[2:] else 0]
    fits = (
        item
        for item in sections
        if not item.condition or COMPARE[item.condition[0]](value, item.condition[1])
    )
    return next(fits, sections[-1])


@cache
def distortion(code: str) -> str:
    """Return how a number format changes the displayed value: `SCALED`, `REVERSED`, or "" if it does not.

    This matters because a sheet's titles refer to the displayed numbers, not the stored ones.
    """
    first, *others = _sections(code)
    if first.is_scaled and not first.condition and not first.mask:
        return SCALED
    return REVERSED if first.has_minus and others and not others[0].has_minus and not first.condition else ""


def duration(days: float) -> str:
    seconds, ms = divmod(round(abs(days) * _DAY_MS), 1000)
    return (
        f"{'-' * (days < 0)}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
        + f".{ms:03}" * bool(ms)
    )


def _moment(days: float, kind: str, is_1904: bool) -> str:
    if kind == "duration" or (kind == "time" and days < 366) or (0 < days < 1 and not is_1904):
        return duration(days)
    if days < 0 or (not is_1904 and int(days) in (0, 60)):  # Excel counts a nonexistent 29 February 1900.
        return digits(days)
    epoch = datetime(1904, 1, 1) if is_1904 else datetime(1899, 12, 31 if days < 60 else 30)
    moment = epoch + timedelta(milliseconds=round(days * _DAY_MS))
    return moment.isoformat(" ", "milliseconds").removesuffix(".000").removesuffix(" 00:00:00")


def _masked(number: str, mask: tuple[str, ...]) -> str:
    parts, places = [], sum(piece in ("0", "#") for piece in mask)
    for piece in reversed(mask):
        if piece in ("0", "#"):
            places -= 1
            taken, number = (number[-1:], number[:-1]) if places else (number, "")
            piece = taken or piece.strip("#")
        parts.append(piece)
    return "".join(reversed(parts)).strip()


@cache
def _sections(code: str) -> list[_Section]:
    sections: list[list[str]] = [[]]
    for piece in _PIECE.findall(code):
        if piece == ";":
            sections.append([])
        else:
            sections[-1].append(piece)
    return [_section(pieces) for at, pieces in enumerate(sections[:3]) if not at or "@" not in pieces]


def _section(pieces: list[str]) -> _Section:
    codes, words, mask, condition = "", "", [], None
    colour = next(("red" if match[1] else "other" for match in map(_COLOUR.fullmatch, pieces) if match), "")
    for piece in pieces:
        literal = ""
        if piece.startswith("[$"):
            literal = piece[2:-1].partition("-")[0]
        elif match := _CONDITION.fullmatch(piece):
            condition = match[1], float(match[2])
        elif re.fullmatch(r"(?i)\[(h+|m+|s+)\]", piece):
            codes += "["
        elif piece[0] in '"\\':
            literal = piece[1:].removesuffix('"')
        elif piece.lower() in ("general", "e+", "e-", "@"):
            codes += "#^"
        elif len(piece) == 1 and piece.lower() in "0#?.,%/:ymdhseg":
            codes += piece.lower()
            mask.append(piece)
        elif piece[0] not in "[_*" and piece.lower() not in ("am/pm", "a/p"):
            literal = piece
        words += literal or " " * (piece in "0#?")
        mask += [literal] if literal else []
    if "[" in codes or (re.search("[ymdhse]", codes) and not re.match(r"[^ymdhse]*[0#?]", codes)):
        kind = "duration" if "[" in codes else "time" if re.fullmatch("[^yde]*[hs][^yde]*", codes) else "date"
        return _Section(kind, "", 0, (), condition)
    kind = "percent" if "%" in codes else "number" if re.search("[0#?]", codes) else "word"
    # A format such as `0,"K"` shows the value divided by 1,000. Its unit K would be wrong beside the stored value.
    is_divided = re.search(r"[0#?],+(?![0#?,])", codes) or re.search(r"^[\s(-]*\.\s", words)
    is_scaled = is_divided or re.search(r"\d", words)
    unit = "".join(re.findall("[$€£¥₹₩₽]", words)) if is_scaled else " ".join(words.split()).strip(" -−+()")
    shape = "".join(mask).strip()
    is_code = re.fullmatch(r"0{2,}|[^\W\d]+[-/_]0+|\(?[0#]+(?:\)?[- ]+[0#]+)+", shape) and not codes.strip(
        "0#"
    )
    is_code = is_code and not re.fullmatch(r"[# ]+0", shape)  # A format like `# ##0` only groups thousands.
    decimals = (
        len(match[1]) if (match := re.search(r"\.(0+)", codes)) and not is_scaled and "^" not in codes else 0
    )
    places = len(re.findall("[0#?]", codes.partition(".")[2])) + 2 * (kind == "percent")
    return _Section(
        kind,
        unit if re.search(r"[^\s.,*-]", unit) else "",
        decimals,
        tuple(mask) if is_code else (),
        condition,
        bool(is_divided) and not is_code,
        bool(re.match(r"[-−(]", words.strip())) and kind != "word" and not is_code,
        colour,
        None if kind == "word" or re.search("[/^]", codes) else places,
        words,
    )
