"""Files give their text, or an error that names the cause."""

from __future__ import annotations

import random
import sys
import zlib
from contextlib import closing

import psutil
import pytest

from aip.documents import FILE_BYTES_MAX, Reader, Unreadable, mime_of, read, reader
from tests.document_files import docx, pdf, pdf_of_streams, xlsx

TEXT = "Müller & Söhne: 1.200 € (net)\nDue in 30 days"


def cause_of(data: bytes, name: str = "upload") -> str:
    with pytest.raises(Unreadable, match=f"cannot read {name}: ") as caught:
        read(data, name)
    assert caught.value.hint
    return caught.value.details["cause"]


def test_a_pdf_has_numbered_pages_and_notes_those_without_text() -> None:
    document = read(pdf(TEXT, "", "End"), "misnamed.txt")
    assert (document.mime, document.pages) == ("application/pdf", (TEXT, "", "End"))
    assert document.text.startswith(f"[page 1]\n{TEXT}\n\n[page 2]\n[no text")


def test_word_and_excel_become_markdown() -> None:
    assert read(docx("Größe", "Two"), "").text == "Größe\n\nTwo"
    assert "| Bolts | 12.5 |" in read(xlsx(["Item", "Price"], ["Bolts", 12.5]), "").text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_plain_text_needs_no_process(encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("subprocess.Popen")
    for end in ("\n", "\r\n", "\r"):
        assert read(TEXT.replace("\n", end).encode(encoding), "a.txt").text == TEXT


def test_one_broken_character_is_refused_with_its_line() -> None:
    with pytest.raises(Unreadable, match=r"line 2: this is not UTF-8 \(byte 0xc3\)"):
        read(TEXT.encode() + b"\xc3", "")
    assert read(TEXT.encode() + b"\0", "").text == TEXT


def test_mime_type_is_detected_from_the_content() -> None:
    assert mime_of(b"RIFF\n\0\0\0WEBP", "a.pdf") == "image/webp"
    assert mime_of(b"A PDF begins with %PDF-1.4.", "A.MD") == "text/markdown"
    assert mime_of(b"Content-Type: x\r\n\r\n" + pdf("a")) == "application/pdf"
    assert mime_of(b"BMW;5\nAudi;6\n") == "text/plain"
    assert mime_of(xlsx([1]), "a.docx").endswith("spreadsheetml.sheet")
    assert mime_of(bytes(100), "a.txt") == "application/octet-stream"


def test_each_refusal_names_its_cause() -> None:
    assert cause_of(b"") == cause_of(b" \n") == cause_of(docx()) == "empty"
    assert cause_of(b"a" * (FILE_BYTES_MAX + 1)) == "oversized"
    assert cause_of(b"\x89PNG\r\n\x1a\n") == "picture"
    assert cause_of(bytes(range(256))) == "unknown"
    assert (
        cause_of("Счёт на оплату".encode("cp1251")) == cause_of("請求書,東京".encode("cp932")) == "encoding"
    )
    assert cause_of(pdf("", "")) == "scan"
    assert cause_of(pdf("a", encrypted=True)) == "encrypted"
    assert cause_of(pdf("a")[:60]) == cause_of(docx("a")[:-30]) == cause_of(bytes(9), "a.pdf") == "damaged"


@pytest.mark.parametrize(
    ("limit", "value", "cause"),
    [("PARSE_S_MAX", 1e-5, "time"), ("UNPACKED_BYTES_MAX", 5000, "bomb"), ("TEXT_CHARS_MAX", 5000, "long")],
)
def test_a_parser_has_limits(limit: str, value: float, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, limit, value)
    assert cause_of(docx("a" * 10_000)) == cause


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits memory")
def test_a_small_pdf_cannot_take_all_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "PARSER_MEMORY_BYTES_MAX", 128 << 20)
    assert cause_of(pdf_of_streams([zlib.compress(b"BT /F 9 Tf " + b"(a) Tj " * 3_000_000, 1)])) == "memory"


def test_files_share_a_process_without_secrets_which_is_replaced_when_it_dies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("VENDOR_KEY", "secret")
    before = set(psutil.Process().children())
    with closing(Reader()) as one:
        one.read(pdf("a"), "")
        (parser,) = set(psutil.Process().children()) - before
        one.read(pdf("b"), "")
        assert "VENDOR_KEY" not in parser.environ()
        parser.kill()
        with pytest.raises(Unreadable, match="was killed"):
            one.read(pdf("c"), "")
        assert one.read(pdf("d"), "").text == "d"
    assert set(psutil.Process().children()) <= before


def test_a_file_with_changed_bytes_gives_text_or_a_refusal(thorough: bool) -> None:
    with closing(Reader()) as one:
        for seed in range(300 if thorough else 8):
            rng = random.Random(seed)
            data = bytearray([pdf(TEXT, TEXT), docx(TEXT), xlsx([TEXT, 1]), TEXT.encode("utf-16")][seed % 4])
            for _ in range(rng.randint(1, 6)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            try:
                outcome = one.read(bytes(data), "").text.encode()
            except Unreadable as error:
                outcome = error.details["cause"] != "crash"
            assert outcome, seed
