"""Parses RFC 5322 mail with its attachments. MHTML, a web page saved as one file, has the same format."""

from __future__ import annotations

import email
import email.policy
import re
from collections.abc import Iterator
from contextlib import suppress
from email.errors import CloseBoundaryNotFoundDefect, InvalidBase64LengthDefect
from email.message import Message
from typing import cast

from aip.base.formats.text_file import NotText, decoded, encoding_named, marked_encoding
from aip.documents.document import Document, Refusal
from aip.documents.formats import web_page
from aip.documents.formats.embedded import embedded, within
from aip.documents.formats.markup import Omissions, paragraph
from aip.documents.reader import declared_in

_HEADERS = ("From", "Reply-To", "To", "Cc", "Bcc", "Date", "Subject")
_NEXT_MAIL = re.compile(rb"\n(?=From \S+ +\w{3} \w{3} .*\n[\w-]+:)")  # Splits an mbox file into mails.
_SIGNATURES = ("application/pkcs7-signature", "application/x-pkcs7-signature", "application/pgp-signature")


def parse(data: bytes, mime: str) -> Document:
    mark, encoding = marked_encoding(data)
    # The parts of a mail have encodings of their own, so only a mail that was saved as UTF-16 is decoded as a whole.
    data = (data.removeprefix(mark) if encoding == "utf-8" else decoded(data).encode()).lstrip()
    mails = _NEXT_MAIL.split(data) if data.startswith(b"From ") else [data]
    documents = [_document(email.message_from_bytes(mail), mime) for mail in mails]
    left_out = dict.fromkeys(item for document in documents for item in document.left_out)
    return Document(mime, ("\n\n".join(document.pages[0] for document in documents),), tuple(left_out))


def attachment(name: str, text: str) -> list[str]:
    return [paragraph(f"Attachment: {name}", 2), text or "[not read]"]


def _document(message: Message, mime: str) -> Document:
    omissions = Omissions()
    headers = [
        f"{name}: {_header(text, omissions)}"
        for name in _HEADERS
        for key, text in message.raw_items()
        if key.title() == name
    ]
    return omissions.document(mime, ["\n".join(headers), *_blocks(message, mime, omissions)])


def _header(raw: str, omissions: Omissions) -> str:
    """Decode a header, including encoded words. Its other bytes must be UTF-8 (RFC 6532)."""
    text = omissions.text(raw.encode("utf-8", "surrogateescape"))
    return " ".join(str(email.policy.default.header_factory("subject", " ".join(text.split()))).split())


def _name(part: Message, omissions: Omissions) -> str:
    # Copy the headers into an `EmailMessage`, because the older `Message` class cannot decode all encodings of file names.
    copy = email.message.EmailMessage()
    for key, text in part.raw_items():
        if key.lower() in ("content-type", "content-disposition"):
            copy.set_raw(key, omissions.text(text.encode("utf-8", "surrogateescape")))
    return " ".join((copy.get_filename() or "").split())


def _blocks(part: Message, mime: str, omissions: Omissions) -> Iterator[str]:
    kind, name = part.get_content_type(), _name(part, omissions)
    if kind == "multipart/encrypted" or part.get_param("smime-type") == "enveloped-data":
        raise Refusal("encrypted")
    if any(isinstance(defect, CloseBoundaryNotFoundDefect) for defect in part.defects):
        omissions.say("The mail is cut short, so its end is missing.")
    if part.is_multipart():
        parts = cast(list[Message], part.get_payload())
        if kind == "multipart/alternative":
            yield from _alternative(parts, mime, omissions)
        elif kind in ("message/rfc822", "message/global"):
            yield from _forwarded(part, name or "forwarded mail", mime, omissions)
        elif kind.startswith("message/"):  # For example, a delivery failure report.
            yield from (child.as_string().strip() for child in parts)
        else:
            for child in parts:
                yield from _blocks(child, mime, omissions)
        return
    data = cast(bytes, part.get_payload(decode=True))
    is_body = part.get_content_disposition() != "attachment" and not name
    if any(isinstance(defect, InvalidBase64LengthDefect) for defect in part.defects):
        omissions.say(f"Cannot read {name or 'a part of the mail'}: it is damaged.")
    elif kind in _SIGNATURES:
        omissions.say("The digital signature is not checked.")
    elif kind.startswith("image/") and (
        is_body or (part["Content-ID"] and part.get_content_disposition() != "attachment")
    ):
        omissions.say(f"The picture {name} is not read." if name else "Pictures in the text are not read.")
    elif kind.startswith(("text/", "multipart/")) and is_body:
        yield (
            body(data, part.get_content_charset(""), kind == "text/html", omissions)
            if kind != "text/css"
            else ""
        )
    else:
        charset = encoding_named(part.get_content_charset("")) if kind.startswith("text/") else ""
        is_binary = data.startswith((b"%PDF", b"{\\rtf")) or (
            b"\0" in data and not charset.startswith("utf-16")
        )
        if charset and not is_binary:
            # If the charset is wrong, `embedded` reads the file by its own declaration or names it as unreadable.
            with suppress(NotText):
                data = omissions.text(data, charset).encode("utf-8-sig")
        name = name or f"part.{part.get_content_subtype()}"
        yield from attachment(name, embedded(data, name, omissions))


def _alternative(parts: list[Message], mime: str, omissions: Omissions) -> Iterator[str]:
    """Yield the alternative that a mail client shows (the last with text), plus other parts such as calendar invitations."""
    texts = [
        part
        for part in parts
        if part.get_content_type() in ("text/plain", "text/html") or part.is_multipart()
    ]
    for part in reversed(texts):
        if any(blocks := list(_blocks(part, mime, omissions))):
            yield from blocks
            break
    for part in parts:
        if part not in texts:
            yield from _blocks(part, mime, omissions)


def _forwarded(part: Message, name: str, mime: str, omissions: Omissions) -> list[str]:
    (inner,) = cast(list[Message], part.get_payload())
    if (encoding := str(part["Content-Transfer-Encoding"]).lower()) == "base64" and not inner.keys():
        # The standard forbids base64 here, but programs use it.
        inner["Content-Transfer-Encoding"] = encoding
        inner = email.message_from_bytes(cast(bytes, inner.get_payload(decode=True)))
    try:
        return attachment(name, within(_document(inner, mime), name, omissions))
    except Refusal, NotText:
        omissions.say(f"Cannot read {name}: it is encrypted, or in an unknown encoding.")
        return attachment(name, "")


def body(data: bytes, charset: str, is_html: bool, omissions: Omissions) -> str:
    text = omissions.text(data, charset or (declared_in(data, is_html=True) if is_html else ""))
    return "\n\n".join(web_page.blocks(text, omissions)) if is_html else text.strip()
