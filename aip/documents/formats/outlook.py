"""Parses Outlook message files, which are compound files with one stream per property (see [MS-OXMSG] and [MS-OXPROPS])."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from struct import iter_unpack
from typing import Any

from aip.documents.document import Document, Refusal
from aip.documents.formats.embedded import DEPTH_MAX, embedded, within
from aip.documents.formats.mail import attachment, body
from aip.documents.formats.markup import Omissions

_CHARSETS = {
    65001: "utf-8",
    20127: "ascii",
    20866: "koi8-r",
    21866: "koi8-u",
    51932: "euc-jp",
    54936: "gb18030",
}
_CHARSETS |= dict.fromkeys((50220, 50221, 50222), "iso-2022-jp") | {
    28590 + n: f"iso-8859-{n}" for n in range(1, 16)
}
_INNER_MESSAGE = "__substg1.0_3701000D"


class _Properties:
    """The properties of a message, recipient or attachment. The table of fixed-size values begins after `header_bytes`."""

    def __init__(
        self, file: Any, folder: str, header_bytes: int, omissions: Omissions, charset: str = ""
    ) -> None:
        self._file, self._folder, self._omissions = file, folder, omissions
        table = self._stream("__properties_version1.0")[header_bytes:]
        self.fixed = {id: value for _, id, _, value in iter_unpack("<HHIQ", table[: len(table) // 16 * 16])}
        self.charset = self.charset_in(0x3FFD) or self.charset_in(0x3FDE) or charset

    def _stream(self, name: str) -> bytes:
        path = self._folder + name
        return bytes(self._file.openstream(path).read()) if self._file.exists(path) else b""

    def charset_in(self, id: int) -> str:
        number = self.fixed.get(id, 0) & 0xFFFF
        return _CHARSETS.get(number, f"cp{number}") if number else ""

    def binary(self, id: int) -> bytes:
        return self._stream(f"__substg1.0_{id:04X}0102")

    def text(self, *ids: int) -> str:
        """Return the text of the first of these properties that has a value."""
        for id in ids:
            text = self._stream(f"__substg1.0_{id:04X}001F").decode("utf-16-le", "replace")
            if not text:
                text = self._omissions.text(
                    self._stream(f"__substg1.0_{id:04X}001E").rstrip(b"\0"), self.charset
                )
            if text := text.replace("\r\n", "\n").strip("\0 \n"):
                return text
        return ""

    def person(self, name: int, *addresses: int) -> str:
        display, address = self.text(name), self.text(*addresses)
        return f"{display} <{address}>".strip() if "@" in address and address != display else display

    def folders(self, prefix: str) -> list[str]:
        paths = ("/".join(parts) for parts in self._file.listdir(streams=False, storages=True))
        return [
            f"{path}/"
            for path in paths
            if path.startswith(self._folder + prefix) and "/" not in path[len(self._folder) :]
        ]


def parse(file: Any, mime: str, folder: str = "") -> Document:
    """Read the message in a folder of an open compound file."""
    if folder.count(_INNER_MESSAGE) > DEPTH_MAX:
        raise Refusal("bomb")
    omissions = Omissions()
    message = _Properties(file, folder, 24 if folder else 32, omissions)
    headers = [("From", message.person(0x0C1A, 0x5D01, 0x0C1F))]
    for path in message.folders("__recip"):
        item = _Properties(file, path, 8, omissions, message.charset)
        headers.append(
            (
                {2: "Cc", 3: "Bcc"}.get(item.fixed.get(0x0C15, 1) & 3, "To"),
                item.person(0x3001, 0x39FE, 0x3003),
            )
        )
    for name, id in (("Date", 0x0039), ("Start", 0x0060), ("End", 0x0061)):
        if 0 < (ticks := message.fixed.get(id, 0)) < 1 << 61:
            headers.append((name, str(datetime(1601, 1, 1, tzinfo=UTC) + timedelta(seconds=ticks // 10**7))))
    headers.append(("Subject", message.text(0x0037)))
    blocks = ["\n".join(f"{name}: {text}" for name, text in headers if text)]
    page, charset = message.binary(0x1013), message.charset_in(0x3FDE)
    if not page:
        page, charset = message.text(0x1013).encode(), "utf-8"
    blocks.append(body(page, charset, True, omissions) or message.text(0x1000))
    if not page and message.binary(0x1009):
        omissions.say(
            "The formatted text of the mail is not read: tables and superscripts may have lost their form."
        )
    if not message.text(0x001A).lower().startswith("ipm.note"):
        omissions.say("This item of Outlook is no mail, and its own fields are not read.")
    for path in message.folders("__attach"):
        item = _Properties(file, path, 8, omissions, message.charset)
        name = item.text(0x3707, 0x3704, 0x3001) or "attachment"
        if file.exists(f"{path}{_INNER_MESSAGE}/__properties_version1.0"):
            text = within(parse(file, mime, f"{path}{_INNER_MESSAGE}/"), name, omissions)
        elif data := item.binary(0x3701):
            text = embedded(data, name, omissions)
        else:
            text = ""
            omissions.say(f"Cannot read {name}: it is a link or an embedded object.")
        blocks += attachment(name, text)
    return omissions.document(mime, blocks)
