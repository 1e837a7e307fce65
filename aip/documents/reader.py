"""Reads a file's text, and manages the subprocess in which its parser runs."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import signal
import sys
from html.parser import HTMLParser
from typing import TYPE_CHECKING, Any, Self

from aip.base.formats.text_file import NotText, decoded, encoding_named
from aip.base.system.extras import install_command
from aip.documents.document import AS_CELLS, SHEET, Document as Document, LeftOut
from aip.documents.mime import HTML, PDF, UNKNOWN, mime_of
from aip.errors import InvalidPayload, UsageError
from aip.migrations.stored_text import stored_text

if TYPE_CHECKING:
    from subprocess import Popen

FILE_BYTES_MAX = 25 << 20
TEXT_CHARS_MAX = FILE_BYTES_MAX  # A compressed file may not yield more text than a plain file could.
UNPACKED_BYTES_MAX = 256 << 20
PARSE_S_MAX = 60.0
PARSER_MEMORY_BYTES_MAX = 1 << 30  # macOS does not enforce this limit.

_XML_DECLARATION = re.compile(rb"""<\?xml\s[^>]*encoding\s*=\s*["']([\w:.-]+)""")
_CHARSET = re.compile(r"""(?i)charset\s*=\s*["']?([\w:.-]+)""")
_HEAD_BYTES = 1 << 16  # This much of an HTML page is searched for its declaration.
_SPLIT = "split it into smaller files"
_CAUSES = {
    "empty": ("it is empty", "check that it is the right file"),
    "oversized": (f"it is too large, limit {FILE_BYTES_MAX >> 20} MiB", _SPLIT),
    "long": (f"its text is too long, limit {TEXT_CHARS_MAX:,} characters", _SPLIT),
    "picture": ("it is a picture, and AIP has no OCR", "give it to a model that takes pictures"),
    "heic": (
        "it is a HEIC picture, and no decoder is installed",
        "save it as JPEG, or pip install pillow-heif",
    ),
    "pixels": ("it has more than 256 million pixels", "scale it down"),
    "unknown": ("its type is unknown", "save it as PDF, Word, Excel, PowerPoint, HTML or plain text"),
    "encoding": (
        "its text is neither UTF-8 nor in an encoding that it declares",
        "save it as UTF-8, in Excel as CSV UTF-8, or a mail as PDF",
    ),
    "scan": ("it has no text, like a scan", "run OCR on it first, for example with ocrmypdf"),
    "encrypted": ("it is encrypted", "save a copy without a password"),
    "old": ("it is of Word 95 or earlier", "save it as .docx"),
    "damaged": ("it is damaged", "save or download it again"),
    "bomb": ("it is too large or too deeply nested when unpacked, like a zip bomb", _SPLIT),
    "time": (f"its parser reached the time limit of {PARSE_S_MAX:g} s", _SPLIT),
    "memory": (f"its parser reached the memory limit of {PARSER_MEMORY_BYTES_MAX >> 20} MiB", _SPLIT),
    "crash": ("its parser crashed or was killed", "try again, or save the file again"),
    "extra": ("the extra `documents` is not installed", install_command("documents")),
}
# When memory runs out, Rust code aborts, and PDFium aborts or traps.
_CAUSE_BY_STATUS = {-signal.SIGALRM: "time", -signal.SIGABRT: "memory", -signal.SIGTRAP: "memory"}


class Unreadable(InvalidPayload):
    """No text can be extracted from a file.

    `details["cause"]` says why, such as `scan`, `encrypted`, `damaged` or `oversized`.
    """

    code = "payload.unreadable"

    @classmethod
    def of(cls, name: str, cause: str) -> Self:
        reason, hint = _CAUSES[cause]
        return cls(f"cannot read {name or 'the file'}: {reason}", hint=hint, file=name, cause=cause)


def _has_pictures(document: Document) -> bool:
    return any(item.what.partition(" ")[2].startswith(("picture", "floating")) for item in document.left_out)


def read(data: bytes, name: str) -> Document:
    """Read one file, or raise `Unreadable`. This function blocks and is thread-safe."""
    with contextlib.closing(Reader()) as reader:
        return reader.read(data, name)


def _is_plain(mime: str) -> bool:
    return mime.startswith("text/") and mime != HTML


class _Declarations(HTMLParser):
    """Collects the encodings that the `meta` elements of a page declare."""

    names: tuple[str, ...] = ()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attrs}
        if tag == "meta" and "charset" in given:
            self.names += (given["charset"].strip(),)
        elif tag == "meta" and given.get("http-equiv", "").lower() == "content-type":
            self.names += tuple(_CHARSET.findall(given.get("content", "")))


def declared_in(data: bytes, is_html: bool) -> str:
    """Return the encoding that an XML file or an HTML page declares, or ""."""
    (page := _Declarations()).feed(data[:_HEAD_BYTES].decode("latin-1") if is_html else "")
    match = _XML_DECLARATION.match(data)
    name = encoding_named(page.names[0]) if page.names else encoding_named(match[1].decode()) if match else ""
    # A declaration that is legible as ASCII is not in UTF-16. The HTML standard then prescribes UTF-8.
    return "" if name.startswith(("utf-16", "utf-32")) else name


def decoded_lines(data: bytes, declared: str, is_earlier: bool = False) -> tuple[str, str]:
    """Return a text with Unix line endings, and the warning that only an earlier release's file can have. Raises `NotText`."""
    text, warning = stored_text(data, declared) if is_earlier else (decoded(data, declared), "")
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", ""), warning


def plain_text(data: bytes, name: str, encoding: str) -> str:
    """Decode a plain text file with the given encoding. Raises `Unreadable` or `UsageError`."""
    if not _is_plain(mime := mime_of(data, name)) and mime != UNKNOWN:
        raise UsageError(f"`encoding` is only for plain text, and {name} is {mime}", hint="leave it out")
    if not encoding_named(encoding):
        raise UsageError(f"unknown encoding {encoding!r}", hint="use a name such as utf-8 or cp1250")
    return source_of(data, name, mime, encoding).pages[0]


def source_of(data: bytes, name: str, mime: str, encoding: str = "", is_earlier: bool = False) -> Document:
    """Decode a file without parsing it. Raises `Unreadable`, with the line of the first invalid byte."""
    try:
        text, warning = decoded_lines(data, encoding or declared_in(data, mime == HTML), is_earlier)
    except NotText as error:
        raise Unreadable(
            f"cannot read {name or 'the file'}: line {error.line}: {error.message}",
            hint="name another encoding" if encoding else "save it as UTF-8, in Excel as CSV UTF-8",
            file=name,
            cause="encoding",
        ) from None
    return Document(mime, (text,), (LeftOut(warning),) if warning else ())


class Reader:
    """Reads files one after another. It reuses one parser process, since starting a process takes longer than most parsing.

    `is_earlier` is for attachments that an earlier release has stored (`aip/migrations/stored_text.py`).
    """

    def __init__(self, is_earlier: bool = False) -> None:
        self._process: Popen[bytes] | None = None
        self._is_earlier = is_earlier

    def read(self, data: bytes, name: str) -> Document:
        if len(data) > FILE_BYTES_MAX:
            raise Unreadable.of(name, "oversized")
        mime = mime_of(data, name)
        if mime.startswith("image/"):
            raise Unreadable.of(name, "picture")
        if mime == UNKNOWN:
            promised = name.lower().endswith((".pdf", ".docx", ".xlsx", ".pptx", ".doc", ".xls", ".ppt"))
            raise Unreadable.of(name, "damaged" if promised else "unknown")
        document = (
            source_of(data, name, mime, "", self._is_earlier) if _is_plain(mime) else self._parse(data, mime)
        )
        if isinstance(document, str):
            raise Unreadable.of(name, document)
        if not any(page.strip() for page in document.pages):
            raise Unreadable.of(name, "scan" if mime == PDF or _has_pictures(document) else "empty")
        return document

    def sheets(self, data: bytes, name: str) -> list[dict[str, Any]]:
        """Return each sheet of a workbook: its `name`, `is_hidden`, `hidden_rows`, `merges` and `rows`.

        A row is its number from 0 and its texts. A stored number is a list of its text and the fields of its `Display`.
        """
        if isinstance(result := self._parse(data, mime_of(data, name) + AS_CELLS), str):
            raise Unreadable.of(name, result)
        lines = "".join(result.pages).split("\n")
        if sheets := [json.loads(line.removeprefix(SHEET)) for line in lines if line.startswith(SHEET)]:
            return sheets
        raise Unreadable.of(name, "damaged")

    def picture(self, data: bytes, name: str, page: int) -> tuple[bytes, int]:
        """Render one page of a picture or PDF as a JPEG or PNG for a model. Returns the image and the page count."""
        if isinstance(result := self._parse(data, f"{mime_of(data, name)};page={page}"), str):
            raise Unreadable.of(name, result)
        return base64.b64decode("".join(result.pages)), len(result.pages)

    def close(self) -> None:
        if process := self._process:
            self._process = None
            # Closing stdin flushes buffered data, which fails if the process has exited.
            with contextlib.suppress(BrokenPipeError), process:
                process.kill()

    def _parse(self, data: bytes, mime: str) -> Document | str:
        """Parse a file in the subprocess. Returns the document, or the cause of the failure as a string."""
        from subprocess import DEVNULL, PIPE, Popen

        if self._process is None:
            script = os.path.join(os.path.dirname(__file__), "parser_process.py")
            limits = [PARSE_S_MAX, PARSER_MEMORY_BYTES_MAX, UNPACKED_BYTES_MAX, TEXT_CHARS_MAX]
            paths = [path for path in map(str, sys.path) if os.path.isabs(path)]
            command = [sys.executable, "-I", script, json.dumps([paths, self._is_earlier, *limits])]
            # Some Python builds need this variable to find their own library.
            env = {name: value for name, value in os.environ.items() if name == "LD_LIBRARY_PATH"}
            self._process = Popen(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, env=env, cwd="/")  # noqa: S603
        requests, answers = self._process.stdin, self._process.stdout
        assert requests is not None
        assert answers is not None
        with contextlib.suppress(BrokenPipeError):  # If the process died, its exit status gives the cause.
            requests.writelines([f"{mime} {len(data)}\n".encode(), data])
            requests.flush()
        line = answers.readline()
        answer = (
            json.loads(line) if line.endswith(b"\n") else _CAUSE_BY_STATUS.get(self._process.wait(), "crash")
        )
        if isinstance(answer, str):
            self.close()
            return answer
        pages, left_out = answer
        return Document(mime, tuple(pages), tuple(LeftOut(*item) for item in left_out))
