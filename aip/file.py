"""`File`: a user's file, which agents accept and return (docs/guides/memory.md).

A file has two forms. Between a caller and an agent it may travel as a message part of the type `blob`, which contains the
bytes. In prompts, histories and records it is a link, `[invoice.pdf](aip-file:SHA256/invoice.pdf)`, and the broker stores the
bytes. A link grants no access: it is looked up only among the files of the current user and conversation
(`actors/broker/files.py`).
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from . import documents
from .base.formats.text_file import NotText, decoded, encoding_named
from .documents.reader import declared_in
from .errors import InvalidPayload, UsageError

SCHEME = "aip-file:"
FILES_MAX = 20  # The maximum number of files in one message.
NAME_BYTES_MAX = 200
# The prefix of a notice to the user about file content that the model did not receive.
LEFT_OUT = "Left out: "

LINK = re.compile(rf"{SCHEME}([0-9a-f]{{64}})(?:/([\w.~%-]{{0,{3 * NAME_BYTES_MAX}}}[\w~-]))?", re.ASCII)
_CHARSET = re.compile(r'(?i);\s*charset="?([\w:.-]{1,40})')


class File:
    """A named file. A capability can accept it as a parameter, or return it for download.

    Args:
        name: The file name, such as `invoice.pdf`. Folders, brackets and control characters are removed.
        data: The file's bytes, or a text to be saved as UTF-8. The attribute `data` has the bytes.

    Raises:
        InvalidPayload: The file is larger than 25 MiB.
    """

    _charset = ""  # The encoding in the media type with which the file was sent.

    def __init__(self, name: str, data: bytes | str) -> None:
        self.name = _plain_name(name)
        self.data = data.encode() if isinstance(data, str) else bytes(data)
        self._text = ""
        # A page may declare an encoding that its text no longer has. A byte order mark overrides that.
        if (
            isinstance(data, str)
            and data.startswith("<")
            and declared_in(self.data, True) not in ("", "utf-8")
        ):
            self.data = data.encode("utf-8-sig")
        if len(self.data) > documents.FILE_BYTES_MAX:
            raise InvalidPayload(
                f"{self.name} is too large: the limit is {documents.FILE_BYTES_MAX >> 20} MiB",
                hint="split or compress it",
            )

    @classmethod
    def from_path(cls, path: str | os.PathLike[str]) -> File:
        """Read a local file. Raises `UsageError` if it cannot be read."""
        try:
            with Path(path).expanduser().open("rb") as file:
                return cls(Path(path).name, file.read(documents.FILE_BYTES_MAX + 1))
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from None

    @cached_property
    def mime(self) -> str:
        """The media type, detected from the content."""
        return documents.mime_of(self.data, self.name)

    @cached_property
    def sha256(self) -> str:
        """The digest of the content, in hexadecimal form."""
        return hashlib.sha256(self.data).hexdigest()

    @property
    def link(self) -> str:
        """The Markdown link that represents the file in a text, once the file is stored."""
        return f"[{self.name}]({SCHEME}{self.sha256}/{quote(self.name, safe='')})"

    def text(self, encoding: str | None = None) -> str:
        """Return the file's text. Blocks while parsing, unless the file is stored. Raises `InvalidPayload` if parsing fails.

        Plain text must be UTF-8, unless a byte order mark, `encoding`, its sender or an XML declaration names another encoding.

        Args:
            encoding: The encoding of plain text such as CSV, as in `cp1250`. It is refused for other formats.
        """
        if encoding is not None:
            return documents.plain_text(self.data, self.name, encoding)
        return self._text or documents.read(in_utf8(self).data, self.name).text

    def model_dump(self, mode: str = "python") -> Any:
        """Serialise the file for a message: as a `blob` part, or as a link if its content is not loaded."""
        if is_link(self):
            return self.link
        return {
            "type": "blob",
            "uri": self.name,
            "mime": f"{self.mime}; charset={self._charset}" if self._charset else self.mime,
            "data": base64.b64encode(self.data).decode(),
        }

    def __eq__(self, other: object) -> bool:
        return isinstance(other, File) and self.link == other.link

    def __hash__(self) -> int:
        return hash(self.link)

    def __repr__(self) -> str:
        return f"File({self.name!r})"

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: Any) -> Any:
        from pydantic_core import core_schema

        dump = core_schema.plain_serializer_function_ser_schema(
            lambda file: file.model_dump(), when_used="json"
        )
        return core_schema.no_info_plain_validator_function(
            _given, serialization=dump, metadata={SCHEME: True}
        )

    @classmethod
    def __get_pydantic_json_schema__(cls, _: Any, handler: Any) -> Any:
        link = {"type": "string", "pattern": f"^.*{SCHEME}.*$", "description": "The link of a file"}
        return link if handler.mode == "validation" else {}


Files = Sequence[File | str | os.PathLike[str]]


def _plain_name(name: str) -> str:
    last = re.split(r"[/\\]", name)[-1]
    clean = "".join(char for char in last[-NAME_BYTES_MAX:] if char.isprintable() and char not in "[]<>:")
    return clean.encode()[-NAME_BYTES_MAX:].decode(errors="ignore").strip(". ") or "file"


def _given(value: Any) -> File:
    match value:
        case File():
            return value
        case str() if len(links := links_in(value)) == 1:
            return links[0]
        case {"type": "blob" | "image", "data": str() | bytes() as data}:
            name = str(value.get("name") or value.get("uri") or value["type"])
            file = from_base64(name, data) if isinstance(data, str) else File(name, data)
            return sent_as(file, str(value.get("mime")))
    raise ValueError(f"the value is not a file: give an aip.File, or a link to a file ({SCHEME}…)")


def from_base64(name: str, data: str) -> File:
    """Decode a file from base64 or a `data:` URL. Raises `InvalidPayload`."""
    encoded = data.partition(";base64,")[2] if data.startswith("data:") else data
    try:
        file = File(name, base64.b64decode("".join((encoded or data).split()), validate=True))
    except ValueError:
        raise InvalidPayload(
            f"{_plain_name(name)} is not in base64", hint="send its content: URLs are not fetched"
        ) from None
    return sent_as(file, data.partition(",")[0]) if data.startswith("data:") else file


def sent_as(file: File, media_type: str) -> File:
    """Give a text file the encoding of a media type such as `text/csv; charset=cp1250`, and return the file."""
    if (match := _CHARSET.search(media_type)) and file.mime.startswith("text/"):
        file._charset = match[1]
    return file


def in_utf8(file: File) -> File:
    """Convert a file that was sent in another encoding, since a stored file has only its name and its bytes.

    Any other file is returned as it is. So is one whose sender has named a wrong encoding, which reading it will report.
    """
    if file._charset and encoding_named(file._charset) not in ("", "utf-8"):
        with suppress(NotText):
            if (text := decoded(file.data, file._charset)).encode() != file.data:
                # The byte order mark overrides a declaration within the text.
                return File(file.name, text.encode("utf-8-sig"))
    return file


def links_in(text: str) -> list[File]:
    """Return the files that a text links to, one for each distinct digest and name, without loading their content."""
    links = LINK.findall(text) if SCHEME in text else []
    names = {sha256: name for sha256, name in links if name}
    files: dict[tuple[str, str], File] = {}
    for sha256, name in links:
        file = File.__new__(File)
        file.name, file.sha256 = _plain_name(unquote(name or names.get(sha256, ""))), sha256
        files.setdefault((sha256, file.name), file)
    return list(files.values())


def is_link(file: File) -> bool:
    return not hasattr(file, "data")


def load(file: File, data: bytes, text: str) -> File:
    """Set the bytes and the extracted text of a `File` that was created from a link, and return the file."""
    file.data, file._text = data, text
    return file


def opened(files: Files) -> list[File]:
    """Return a message's attachments as `File` objects, reading those given as paths. Raises `UsageError`."""
    if isinstance(files, str | File | os.PathLike) or len(files) > FILES_MAX:
        raise UsageError(f"`files` must be a list of at most {FILES_MAX} files")
    return [file if isinstance(file, File) else File.from_path(file) for file in files]


def with_links(text: str, links: Iterable[str]) -> str:
    """Append the links of attachments to a message's text."""
    return "\n\n".join(filter(None, (text, *links)))
