"""The encoding of plain text.

Unicode shows in the bytes, and mail, HTML and XML may name their encoding. A bare file in a code page does not say which one, and
a guess among them changes names and currencies without a sign. So only Windows-1252 is read, and only if the words that result
are spelled as in a Western language: `Łódź` in Windows-1250 would give `£ódŸ`, and is refused.
"""

from __future__ import annotations

import codecs
import contextlib
import re
from itertools import islice

HEAD_BYTES = 8192
ODD_WORDS_SHARE_MAX = (
    0.02  # Of the different words beyond ASCII. A long Western list has a few foreign names.
)
WORDS_MAX = 50_000  # That are judged.

# UTF-32 comes first: its mark begins with that of UTF-16.
_MARKS = {
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "utf-32",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "utf-16",
}
# Programs name a standard and write its wider variant, as browsers assume too.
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
    frozenset(one)
    for one in (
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
_LETTER = "[a-zA-ZÀ-ÖØ-öø-ÿŠšŒœŽžŸ]"
_WORD = re.compile(r"(?<![^\0-@\[-`{-\x7f])[A-Za-z]{0,40}[^\0-\x7f][^\0-@\[-`{-\x7f]{0,40}")
# Signs and accents at places where Western languages have none, and other code pages have their letters.
_ODD = re.compile(
    rf"""(?x) [\ufffd¤ƒ] | [ÂÃ][\xa0-¿] | â€ | i—n\b | [a-zß-ÿ][À-ÖØ-ÞŠŒŽŸ] | [ß-ÿ]{{4}} | [À-ÖØ-Þ]{{4}}
    | {_LETTER}[£¥¢¯¼¾¿¡§±¶¬¦¨¸ˆ˜‰‚„] | [£¥¢¯¼¾§¹³¨¸ˆ˜‰†‡](?!bn\b|mn\b){_LETTER}{{2}} | [¹³]{_LETTER}
    | {_LETTER}[“”‹›†‡½ª©÷«»µ]{_LETTER} | {_LETTER}{{2}}º{_LETTER} | (?<![mM])(?<!ft|in|yd)(?<={_LETTER})³
    | ^{_LETTER}{{1,2}}¹ | ^ª{_LETTER} | [¡-¿]{{3}} | [ƒ†‡ˆ‰Š‹ŒŽ˜š›œžŸ][^\0-\x7f]"""
)
_ODD_LOWER = re.compile(
    r"""(?x) â[djksvz] | â\b | ã(?![oesi]|\b) | \w[cdlrstvz]ã\b(?<!ecrã)(?<!irã) | [aeiouy]æ\b | æ[aeu] | ç[b-df-hj-np-tv-z]
    | è[aeijkou] | èn[aio] | [aeyáí]è | ^è(?!re|me|ch|ve|s\b|po|xi)\w | ê[bgjkwz] | iê[cdt] | êd[nz] | (?<![aeiouy])ë
    | ì\w | î[abdegijkopuz] | ñ(?![aeiouáéíóú]) | [ae]ò\b | [ou]ò\w | ò[aá]\b | õ(?!e) | [aeiou]ø | øí | pø[ei] | œ(?![uidl])
    | ù\w | (?<![inoprst])ù | (?<![abdefmoqs])(?<!br|fl|ch|cr)û | û[vz] | (?<![dr])û\b | ÿ\w | (?<!a)ÿ\b"""
)


def decode(data: bytes, named: str = "") -> tuple[str, bool]:
    """A text with the line ends of Unix, and whether its encoding is known. `named` is the one that the file or mail names."""
    text, is_known = _decode(data, named)
    return text.replace("\r\n", "\n").replace("\r", "\n"), is_known


def unicode_text(data: bytes) -> tuple[str, bool]:
    """The bytes as Unicode, and whether they show that they are UTF-16 or UTF-32."""
    head = data[:HEAD_BYTES]
    encoding = next((name for marks, name in _MARKS.items() if head.startswith(marks)), "")
    if not encoding and head.count(0) > len(head) / 4:  # In UTF-16, half of each Latin letter is zero.
        encoding = "utf-16-be" if head[::2].count(0) > head[1::2].count(0) else "utf-16-le"
    return data.decode(encoding or "utf-8-sig", "replace"), bool(encoding)


def _decode(data: bytes, named: str) -> tuple[str, bool]:
    text, is_wide = unicode_text(data)
    invalid = text.count("\ufffd") - data.count("\ufffd".encode())
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    if is_wide or (
        valid and not invalid
    ):  # Editors save as UTF-8, and leave the old name of the encoding in the text.
        return text, True
    if found := re.match(rb"""<\?xml\s[^>]*encoding\s*=\s*["']([\w-]+)""", data):
        named = named or found[1].decode()
    if not named and re.search(rb"\x1b\$[B@]", data):
        named = "iso2022_jp"
    with contextlib.suppress(LookupError, ValueError):
        name = codecs.lookup(
            re.sub(r"^windows-(?=874|9)|^x-cp", "cp", named.lower()).removeprefix("x-").removesuffix("-i")
        ).name
        if not _NO_CODE_PAGE.match(name):
            return data.decode(_WIDER.get(name, name)), True
    if 3 * invalid <= valid:  # UTF-8, at most with a few broken characters.
        return text, True
    text = data.decode("cp1252", "replace")
    is_mac = (
        b"\r" in data and b"\n" not in data and bool(re.search("[ŠŽšŸ‡—]", text))
    )  # Old Macs end lines so.
    return text, not is_mac and _is_western(text)


def _is_western(text: str) -> bool:
    words = {found[0] for found in islice(_WORD.finditer(text), WORDS_MAX)}
    # Turkish and the Baltic languages have their own letters at these places, and lack the accents of Icelandic.
    foreign = "" if re.search(r"[áíóú]|ær?ð|ið\b", text) else "ðýþ"

    def is_odd(word: str) -> bool:
        for part in re.findall(f"{_LETTER}+", word.lower()):
            letters = {one for one in part if not one.isascii()}
            if (
                letters.intersection(foreign)
                or not any(letters <= one for one in _ALPHABETS)
                or _ODD_LOWER.search(part)
            ):
                return True
        return bool(_ODD.search(word))

    return sum(map(is_odd, words)) <= ODD_WORDS_SHARE_MAX * len(words)
