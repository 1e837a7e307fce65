"""Code that reads plain text is told of a guessed encoding, and can name the right one."""

import pytest

import aip
import aip.testing
from aip.documents import Unreadable
from aip.errors import UsageError
from aip.file import links_in, load

KEY = "ključ;5\r\n".encode("cp1250")


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_guess_is_logged_once_and_leaves_the_text_unchanged(is_stored, caplog):
    file = aip.File("parts.csv", KEY)
    if is_stored:
        file = load(links_in(file.link)[0], KEY, "kljuè;5\n")
    assert file.text() == file.text() == "kljuè;5\n"
    (line,) = caplog.records
    assert (line.name, line.levelname) == ("aip.agent", "WARNING")
    assert "Windows-1252 is assumed" in file.encoding_doubt
    assert (
        line.message
        == f"parts.csv: {file.encoding_doubt} Code can name the encoding with text(encoding=...)."
    )


async def test_a_tool_gets_its_text_and_the_log_gets_the_guess(caplog):
    def first_word(file: aip.File) -> str:
        return file.text().partition(";")[0]

    async with aip.testing.platform(first_word) as p:
        assert await p.call("first-word/any", "first_word", file=aip.File("parts.csv", KEY)) == "kljuè"
    assert caplog.text.count("parts.csv: The file does not name its encoding") == 1


@pytest.mark.parametrize("data", [b"key;5", "ključ;5".encode(), "ključ;5".encode("utf-16")])
def test_a_known_encoding_gets_no_warning(data, caplog):
    file = aip.File("parts.csv", data)
    assert file.text().endswith(";5")
    assert (file.encoding_doubt, caplog.records) == ("", [])


def test_a_named_encoding_is_obeyed_or_refused(caplog):
    assert aip.File("a.csv", KEY).text(encoding="cp1250") == "ključ;5\n"
    assert aip.File("a.csv", "ključ".encode("utf-8-sig")).text("utf-8") == "ključ"
    russian = aip.File("a.csv", "Иван;120".encode("cp1251"))
    assert russian.text("cp1251") == "Иван;120"
    assert "neither Unicode" in russian.encoding_doubt
    assert not caplog.records
    with pytest.raises(Unreadable, match="not valid utf-8"):
        russian.text("utf-8")
    with pytest.raises(UsageError, match="unknown encoding"):
        russian.text("base64")
    with pytest.raises(UsageError, match="only for plain text"):
        aip.File("a.html", "<p>a").text("cp1250")
