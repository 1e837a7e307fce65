"""Detects the encoding of plain text.

Unicode is recognizable from the bytes, and mail, HTML and XML may declare their encoding. The code page of any other file
cannot be determined reliably, so the file is read as Windows-1252, with a warning.

A wrong code page yields "odd" words, whose spelling fits no Western language. For example, `Łódź` in Windows-1250 becomes
`£ódŸ`. Another code page may turn the odd words into plausible ones. With one or two odd words, which may be typos, the warning
just suggests that code page. With more odd words, or with entirely non-ASCII words, the file is refused.
"""

from __future__ import annotations

import codecs
import contextlib
import re
from itertools import islice
from typing import NamedTuple

HEAD_BYTES = 8192
# The maximum share of oddly spelled words among the distinct non-ASCII words. Western text may have a few foreign names.
ODD_WORDS_SHARE_MAX = 0.02
TYPING_ERRORS_MAX = 2  # A Latin text with at most this many distinct odd words is never refused.
WORDS_MAX = 50_000  # The maximum number of non-ASCII words to examine.
RIVAL_BYTES_MAX = 2 << 20  # The maximum number of bytes to decode when trying other code pages.
EXAMPLES_MAX, EXAMPLE_CHARS_MAX = 3, 24
ASSUMED = (
    "The file does not name its encoding, so Windows-1252 is assumed. If letters or signs are wrong, as perhaps in {}, "
    "save it as UTF-8, in Excel as CSV UTF-8."
)
RIVAL = (
    "The file does not name its encoding, so Windows-1252 is assumed, which gives {}. It may well be {}. "
    "If so, save it as UTF-8, in Excel as CSV UTF-8."
)
OTHER_SCRIPT = "in the code page of another script, such as Cyrillic, Chinese or Japanese"
UNKNOWN_ENCODING = "The encoding is neither Unicode nor Windows-1252."
BROKEN = "Some characters are not valid UTF-8, and are shown as \ufffd. Save the file as UTF-8 again."

# UTF-32 comes first, because its byte order mark begins with that of UTF-16.
_MARKS = {
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "utf-32",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "utf-16",
}
# Maps encodings to their supersets. Programs often declare the former but write the latter, and browsers assume so too.
_WIDER = {
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "shift_jis": "cp932",
    "gb2312": "gb18030",
    "gbk": "gb18030",
}
_WIDER |= {"euc_kr": "cp949", "big5": "cp950", "tis-620": "cp874", "iso2022_jp": "iso2022_jp_ext"}
_NO_CODE_PAGE = re.compile(r"ascii|utf-(?:8|16|32)|.*escape|idna|punycode|undefined")
_ALPHABETS = [
    frozenset(letters)
    for letters in (
        "äöüßé",
        "àâæçéèêëîïôœùûüÿ",
        "áéíóúñü",
        "àáâãçéêíóôõúü",
        "àèéìíïòóùúüç",
        "æøåéüö",
        "åäöéšžü",
        "áðéíóúýþæöø",
        "áéèëíïóöú",
    )
]
_RIVALS = {
    name: [frozenset(letters) for letters in ("äöüßé", *alphabets.split())]
    for name, alphabets in {
        "cp1250": "ąćęłńóśźż áčďéěíňóřšťúůýž áäčďéíĺľňóôŕšťúýž áéíóöőúüű čćđšž ăâîşţ",
        "cp1254": "çğıöşüâîû",
        "cp1257": "ąčęėįšųūž āčēģīķļņšūž äöõüšž",
    }.items()
}
_RIVALS |= {"iso8859-2": _RIVALS["cp1250"]} | dict.fromkeys(("cp850", "mac_roman", "iso8859-15"), _ALPHABETS)
_NAMES = {
    "cp850": "code page 850 of DOS",
    "mac_roman": "Mac Roman",
    "iso8859-2": "ISO 8859-2",
    "iso8859-15": "ISO 8859-15",
}
# Turkish and Baltic code pages put their letters where Windows-1252 has Icelandic letters.
_TURKISH_OR_BALTIC = re.compile(r"ý.*ý|^ð|[aeiouöüý]þ|þ$")
_BEYOND_LATIN = re.compile("[^\0-\u017f\u2010-\u2122\ufffd]")
_LETTER = "[a-zA-ZÀ-ÖØ-öø-ÿŠšŒœŽžŸ]"
_WORD = re.compile(r"(?<![^\0-@\[-`{-\x7f])[A-Za-z]{0,40}[^\0-\x7f][^\0-@\[-`{-\x7f]{0,40}")
# Matches symbols and accents in positions that are unusual in Western languages. A match suggests the wrong code page.
_ODD = re.compile(
    rf"""(?x) [\ufffd¤ƒ] | [ÂÃ][\xa0-¿] | â€ | i—n\b | [a-zß-ÿ][À-ÖØ-ÞŠŒŽŸ] | [ß-ÿ]{{4}} | (?!ÅÅÅÅ|ÁÁÁÁ)[À-ÖØ-Þ]{{4}}
    | {_LETTER}[£¥¢¯¼¾¿¡§±¶¬¦¨¸ˆ˜‰‚„] | [£¥¢¯¼¾§¹³¨¸ˆ˜‰†‡](?!bn\b|mn\b){_LETTER}{{2}} | [¹³]{_LETTER}
    | {_LETTER}[“”‹›†‡½ª©÷«»µ]{_LETTER} | {_LETTER}{{2}}º{_LETTER} | (?<![mM])(?<!ft|in|yd)(?<={_LETTER})³
    | ^{_LETTER}{{1,2}}¹ | ^ª{_LETTER} | (?![¡¿]{{3}})[¡-¿]{{3}} | [ƒ†‡ˆ‰Š‹ŒŽ˜š›œžŸ][^\0-\x7f]"""
)
_ODD_LOWER = re.compile(
    r"""(?x) â(?!ss)[djksvz] | â\b | ã(?![oesi]|\b) | \w[cdlrstvz]ã\b(?<!ecrã)(?<!irã) | [aeiouy]æ\b | (?<!tr)æ[aeu]
    | ç[b-df-hj-np-tv-z] | è(?!ix)[aeijkou] | èn[ao] | èni(?!es|a) | (?<!g)[aeyáí]è | ^è(?!re|me|ch|ve|[ns]\b|po|xi)\w | ê[bgjkwz]
    | (?<!v)iê[cdt] | êd[nz] | (?<![aeiouy])ë
    | ì\w | î[abdegijkopuz] | ñ(?![aeiouáéíóú]) | [ae]ò\b | [ou]ò\w | ò[aá]\b | õ(?!e) | [aeiou]ø | øí | pø[ei] | œ(?![uidl])
    | ù\w | (?<![inoprst])ù | (?<![abdefmoqs])(?<!br|fl|ch|cr)û | û[vz] | (?<![dr])û\b | ÿ\w | (?<!a)ÿ\b"""
)


class Decoded(NamedTuple):
    """A decoded text, which must not be used unless its encoding was identified (`is_known`).

    `doubt` is a warning for the user that some characters may be wrong, or empty.
    """

    text: str
    is_known: bool = True
    doubt: str = ""


def decode(data: bytes, named: str = "") -> Decoded:
    """Decode bytes to text with Unix line endings. `named` is the encoding that the file or mail declares."""
    decoded = _decode(data, named)
    return decoded._replace(text=with_unix_lines(decoded.text))


def with_unix_lines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def unicode_text(data: bytes) -> tuple[str, bool]:
    """Decode bytes as Unicode. Returns the text, and whether it was detected as UTF-16 or UTF-32."""
    head = data[:HEAD_BYTES]
    encoding = next((name for marks, name in _MARKS.items() if head.startswith(marks)), "")
    # In UTF-16, one of the two bytes of each Latin letter is zero.
    if not encoding and head.count(0) > len(head) / 4:
        encoding = "utf-16-be" if head[::2].count(0) > head[1::2].count(0) else "utf-16-le"
    return data.decode(encoding or "utf-8-sig", "replace"), bool(encoding)


def _decode(data: bytes, named: str) -> Decoded:
    text, is_wide = unicode_text(data)
    invalid = text.count("\ufffd") - data.count("\ufffd".encode())
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    # Valid Unicode overrides the declared encoding, which editors often fail to update when they save as UTF-8.
    if is_wide or (valid and not invalid):
        return Decoded(text)
    if match := re.match(rb"""<\?xml\s[^>]*encoding\s*=\s*["']([\w-]+)""", data):
        named = named or match[1].decode()
    if not named and re.search(rb"\x1b\$[B@]", data):
        named = "iso2022_jp"
    with contextlib.suppress(LookupError, ValueError):
        name = codecs.lookup(
            re.sub(r"^windows-(?=874|9)|^x-cp", "cp", named.lower()).removeprefix("x-").removesuffix("-i")
        ).name
        if not _NO_CODE_PAGE.match(name):
            return Decoded(data.decode(_WIDER.get(name, name)))
    if not invalid:
        return Decoded(text)
    # Accept UTF-8 with a few invalid bytes. Text in an Asian code page is often partly valid UTF-8 by chance, but it seldom
    # decodes to Latin letters. So tolerate more invalid bytes if all decoded letters are Latin.
    if 3 * invalid <= valid or (invalid <= valid and not _BEYOND_LATIN.search(text)):
        return Decoded(text, doubt=BROKEN)
    text = data.decode("cp1252", "replace")
    words = _words(text)
    is_icelandic = bool(re.search(r"[áíóúÁÍÓÚ]|ær?ð|ið\b", text))
    odd = [word for word in words if _is_odd(word, is_icelandic)]
    is_mac = b"\r" in data and b"\n" not in data  # Classic Mac OS ends lines with CR alone.
    if is_mac and not odd:
        odd = [word for word in words if re.search(r"\w[ŠšŸ‡]|[a-z]Ž", word)]
    if len(odd) <= ODD_WORDS_SHARE_MAX * len(words) or not (rival := _rival(data, words, odd)):
        return Decoded(text, doubt=ASSUMED.format(_examples(odd + words)))
    if len(odd) > TYPING_ERRORS_MAX or _has_long_runs(text[text.find(words[0]) :][:HEAD_BYTES]):
        return Decoded(text, is_known=False)
    return Decoded(text, doubt=RIVAL.format(_examples(odd), rival))


def _examples(words: list[str]) -> str:
    return ", ".join(word[:EXAMPLE_CHARS_MAX] for word in [*dict.fromkeys(words)][:EXAMPLES_MAX])


def _words(text: str) -> list[str]:
    """Return the distinct words that contain a non-ASCII character."""
    return list(dict.fromkeys(match[0] for match in islice(_WORD.finditer(text), WORDS_MAX)))


def _is_odd(word: str, is_icelandic: bool = True) -> bool:
    """Return whether a word's spelling is implausible in every Western language."""
    for part in re.findall(f"{_LETTER}+", word.lower()):
        letters = {char for char in part if not char.isascii()}
        if not any(letters <= alphabet for alphabet in _ALPHABETS) or _ODD_LOWER.search(part):
            return True
        if not is_icelandic and _TURKISH_OR_BALTIC.search(part):
            return True
    return bool(_ODD.search(word))


def _has_long_runs(text: str) -> bool:
    """Return whether most non-ASCII characters come in long runs, as in Cyrillic, Greek or Japanese but not Western text."""
    runs = re.findall(r"[^\0-\x7f]+", text)
    return 2 * sum(len(run) for run in runs if len(set(run)) > 2) > sum(map(len, runs))


def _rival(data: bytes, words: list[str], odd: list[str]) -> str:
    """Return a phrase that suggests better encodings for `data`, or "" if there are none.

    `words` holds the non-ASCII words as decoded with Windows-1252. `odd` holds those among them that look misspelled.
    """
    if _has_long_runs(" ".join(words)):
        return OTHER_SCRIPT
    readings: dict[str, str] = {}
    for name, alphabets in _RIVALS.items():
        others = _words(data[:RIVAL_BYTES_MAX].decode(name, "replace"))
        wrong = sum(
            not _fits(word, alphabets) or (alphabets is _ALPHABETS and _is_odd(word)) for word in others
        )
        if 3 * wrong * len(words) < len(odd) * len(others):
            changed = _examples(sorted({*others} - {*words}))
            readings.setdefault(changed, _NAMES.get(name, name.replace("cp", "Windows-")))
    if phrases := [f"{name}, which gives {changed}" for changed, name in readings.items() if changed]:
        return ", or ".join(phrases)
    dense = [
        word for word in odd if len(set(word)) > 1 and 2 * len(word.encode("ascii", "ignore")) <= len(word)
    ]
    return OTHER_SCRIPT if 2 * len(dense) > len(words) else ""


def _fits(word: str, alphabets: list[frozenset[str]]) -> bool:
    for part in re.split("[’–\xa0]", word):
        core = part.strip("„“”‚‘«»‹›¿¡…—•€°ºª§")
        letters = {char for char in core.replace("İ", "i").lower() if not char.isascii()}
        is_cased = core.islower() or core.isupper() or core.istitle()
        if letters and not (is_cased and any(letters <= alphabet for alphabet in alphabets)):
            return False
    return True
