"""Plain text is UTF-8, unless the file, its sender or the code that reads it names another encoding."""

import base64

import pytest

import aip
import aip.testing
from aip.documents import Unreadable
from aip.errors import UsageError
from aip.file import from_base64, in_utf8, sent_as
from aip.protocols.front_ends.attachments import texts_with_files
from aip.protocols.front_ends.host import Part
from tests.document_files import pdf

KEY = "ključ;5\r\n".encode("cp1250")
ENCODED, MEDIA_TYPE = base64.b64encode(KEY).decode(), "text/csv;charset=windows-1250"


def test_an_undeclared_code_page_is_refused_with_cause_and_cure():
    with pytest.raises(Unreadable, match=r"parts.csv: line 1: this is not UTF-8 \(byte 0xe8\)") as caught:
        aip.File("parts.csv", KEY).text()
    assert "CSV UTF-8" in caught.value.hint


async def test_a_tool_gets_the_bytes_that_were_sent_and_the_text_that_their_media_type_declares():
    def first_word(file: aip.File) -> str:
        assert file.data == KEY
        return file.text().partition(";")[0]

    file = sent_as(aip.File("parts.csv", KEY), 'text/csv; Charset="windows-1250"')
    async with aip.testing.platform(first_word) as p:
        assert await p.call("first-word/any", "first_word", file=file) == "ključ"


def test_only_text_in_another_declared_encoding_is_converted_for_storing():
    url = f"data:text/csv;charset=windows-1250;base64,{base64.b64encode(KEY).decode()}"
    assert in_utf8(from_base64("a.csv", url)).data == "ključ;5\r\n".encode("utf-8-sig")
    for data, charset in ((b"key", "cp1250"), (KEY, "utf-8"), (KEY, "base64"), (pdf("é"), "latin1")):
        assert in_utf8(sent_as(aip.File("a.csv", data), f"text/csv; charset={charset}")).data == data


def test_a_named_encoding_is_obeyed_or_refused():
    assert aip.File("a.csv", KEY).text(encoding="cp1250") == "ključ;5\n"
    assert aip.File("a.csv", "ključ".encode("utf-8-sig")).text("cp1250") == "ključ"
    assert aip.File("a.csv", "ključ".encode("utf-16-le")).text("utf-16-le") == "ključ"
    russian = aip.File("a.csv", "Иван;120".encode("cp1251"))
    assert russian.text("cp1251") == "Иван;120"
    with pytest.raises(Unreadable, match="not UTF-8"):
        russian.text("utf-8")
    with pytest.raises(UsageError, match="unknown encoding"):
        russian.text("base64")
    with pytest.raises(UsageError, match="only for plain text"):
        aip.File("a.html", "<p>a").text("cp1250")


@pytest.mark.parametrize(
    "part",
    [
        {"type": "document", "source": {"value": ENCODED, "mimeType": MEDIA_TYPE}},
        {"type": "file", "url": ENCODED, "mediaType": MEDIA_TYPE},
        {"type": "file", "file": {"file_data": f"data:{MEDIA_TYPE};base64,{ENCODED}"}},
    ],
)
async def test_a_front_ends_attachment_is_uploaded_in_utf_8(part):
    class Host:
        async def upload(self, file):
            return file.data.decode("utf-8-sig").strip()

    assert await texts_with_files(Host(), [[Part.model_validate(part)]], True) == ["ključ;5"]
