"""`aip memory`, above all `import` and `export`, against a memory in this process."""

from __future__ import annotations

import csv
import io
import json
import shlex
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal
from click.testing import CliRunner, Result
from hypothesis import HealthCheck, given, settings, strategies as st
from memory_kit import PlainIndex

import aip.testing
from aip.base.ids import name_of_key
from aip.cli.framework.session import Session
from aip.cli.main import aip as command
from aip.errors import InvalidPayload, PlatformUnavailable
from aip.memory import Memory, importing
from aip.memory.files import csv_lines
from aip.memory.importing import iso_time

NOW_S = 1.79e9
SURFACE = Path(__file__).parents[1] / "surface"


class User:
    """Types commands, and is their client and their connection to the platform."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self.calls: list[str] = []
        self.lost_answer = 0  # The number of a call.

    def connect(self, home: object) -> User:
        return self

    def close(self) -> None:
        pass

    def call(self, target: str, capability: str, arguments: dict[str, Any]) -> Any:
        self.calls.append(capability)
        if target.startswith("memory@"):  # The types of the testing platform have no digest.
            target = f"memory/{name_of_key(target.partition('/')[2])}"
        answer = self._call(target, capability, arguments)
        if len(self.calls) == self.lost_answer:
            raise PlatformUnavailable("the connection was lost")
        return answer

    def types(self, words: str, input: str | bytes = "", code: int = 0) -> Result:
        done = CliRunner().invoke(
            command, ["memory", *shlex.split(words)], input=input, obj=Session(client=self)
        )
        assert done.exit_code == code, done.output
        return done

    def rows(self, name: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.types(f"export {name}").stdout.splitlines()]


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[User]:
    monkeypatch.setenv("AIP_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("aip.memory.agent.new_index", PlainIndex)
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(aip.testing.platform(Memory)) as p,
    ):

        def call(target: str, capability: str, arguments: Any) -> Any:
            fields = {
                "run": "",
                "conversation": target,
            }  # Labels that were read in one memory stay out of the next.
            return portal.call(partial(p.call, target, capability, fields=fields, **arguments))

        yield User(call)


AT = "2025-05-08T14:00:00Z"
ADA = {"at": AT, "person": "ada@example.org", "importance": 0.5}
WHOLE = [
    {"id": 1, "text": "Lives in Rome", **ADA, "replaced_by": 2},
    {"id": 2, "text": "Lives in Oslo", **ADA, "replaced_by": 3},
    {
        "id": 3,
        "text": "Lives in Rome",
        **ADA,
        "run": "r-1",
        "earlier": [{"at": "2025-01-01T00:00:00Z", "session": "a"}],
    },
    {"id": 4, "text": ' =1+1,\r\n"王" \x1b[0m', "at": AT, "speaker": "@bot", "importance": 0, "pinned": True},
    {
        "id": 5,
        "text": "A summary",
        "at": AT,
        "importance": 0.9,
        "sources": [3, 4],
        "labels": ["pii", "secret"],
    },
    {"id": 6, "text": "Its correction was forgotten", **ADA, "replaced_by": -1},
    {
        "id": 7,
        "subject": "She",
        "relation": "is in",
        "object": "Rome",
        "at": AT,
        "source": 3,
        "labels": ["pii"],
    },
    {"id": 8, "subject": "Rome", "relation": "is in", "object": "Italy", "at": AT},
]


def lines(rows: Any) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


@pytest.mark.parametrize("file", ["m.jsonl", "m.csv", "m.json"])
def test_an_export_is_imported_without_a_loss(user: User, file: str) -> None:
    user.types("import one -", lines(WHOLE))
    user.types(f"export one {file}")
    assert Path(file).stat().st_mode & 0o077 == 0
    assert "exists already" in user.types(f"export other {file}", code=2).stderr
    assert user.types(f"import two {file}").stdout == "6 items and 2 relations imported into two: 8 new\n"
    assert json.loads(user.types(f"import two {file} -o json").stdout)["added"] == 0
    assert user.rows("two") == WHOLE


@pytest.mark.parametrize("lost_answer", range(2, 8))
def test_an_interrupted_import_is_completed_by_the_next(
    user: User, monkeypatch: pytest.MonkeyPatch, lost_answer: int
) -> None:
    """M5."""
    monkeypatch.setattr(importing, "TEXTS_MAX", 2)
    user.lost_answer = lost_answer
    user.types("import m -", lines(WHOLE), code=7)
    assert user.call("memory/m", "recall", {"query": "Oslo"}) == []
    user.types("import m -", lines(WHOLE))
    assert user.rows("m") == WHOLE


@settings(max_examples=30, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 2), st.integers(0, 4)), max_size=10))
def test_any_history_survives_the_round_trip(user: User, history: list[tuple[str, int, int]]) -> None:
    name, last = f"m{len(user.calls)}", 0
    for text, day, old in history:
        said = {"text": text, "at": f"2025-05-0{day}", "replaces": min(old, last) or None}
        last = max(last, user.call(f"memory/{name}", "remember", said))
    rows = user.rows(name)
    for target in (name, f"{name}-copy", f"{name}-copy"):
        user.types(f"import {target} -", lines(rows))
        assert user.rows(target) == rows


@pytest.mark.parametrize(
    "file", ["text\nRome\nTea\n", "at,text\n2025-05-08,Rome\n2025-05-08,Tea\n2025-05-09,Rome\n"]
)
def test_a_repeated_import_neither_renews_items_nor_undoes_corrections(
    user: User, tmp_path: Path, file: str
) -> None:
    user.types("import m -", file)
    user.types("add m Oslo --replaces 1")
    (journal,) = tmp_path.rglob("segment-*")
    before = journal.read_bytes()
    user.types("import m -", file)
    assert journal.read_bytes() == before


def test_erasure_removes_derived_items_imported_under_other_ids(user: User) -> None:
    user.types("add m first second third --at 2025-05-08")
    user.types("import m -", lines(WHOLE))
    user.types("erase ada@example.org")
    assert [row["id"] for row in user.rows("m")] == [1, 2, 3, 7, 11]


@pytest.mark.parametrize("count", [200, 2_000])
def test_an_import_is_a_call_of_remember_for_each_thousand_rows(user: User, count: int) -> None:
    user.types("import m -", lines({"text": f"note {number}"} for number in range(count)))
    assert user.calls == ["about", *["remember"] * -(-count // 1_000), "about"]


def test_a_search_in_another_language_that_finds_nothing_names_a_model(user: User) -> None:
    assert "multilingual" in user.types("search m 我养了什么宠物").stderr
    assert "multilingual" not in user.types("search m pets").stderr


def test_a_memory_of_3b230011_opens_unchanged_and_takes_more(user: User, tmp_path: Path) -> None:
    with tarfile.open(SURFACE / "home-3b230011.tar.xz") as packed:
        packed.extractall(tmp_path, [one for one in packed if "/memory/" in one.name], filter="tar")
    then = json.loads((SURFACE / "home-3b230011.json").read_bytes())["running"]["memory export office"]
    assert json.loads(user.types("export office -o json").stdout) == then
    assert (
        user.call(
            "memory/office", "remember", {"text": "Ada moved to Oslo", "person": ADA["person"], "at": AT}
        )
        == 3
    )
    assert user.rows("office")[2] == {**then["items"][2], "earlier": [{"at": AT}]}


@pytest.mark.parametrize(
    ("file", "options"),
    [
        (
            b"Notes\r\n\r\nSpeaker;Date;Time;Message\r\nKim;08.05.2025;14:00; Caf\xe9 \r\n;;;\r\n",
            "--encoding cp1252",
        ),
        ("person,at,text,importance\nKim,1746712800,Café,０．５", ""),
        ("sep=\t\nauthor\tts\tcontent\nKim\t1746712800000\tCafé".encode("utf-16"), ""),
        (
            "Said,at\nCafé,5/8/25 4:00 PM",
            "--column text=Said --person Kim --date-order mdy --timezone Europe/Oslo",
        ),
        ('\ufeff[\n {"user": "Kim",\n "created_at": 1746712800, "text": "Café", "session": null}\n]', ""),
    ],
)
def test_files_are_read_as_people_save_them(user: User, file: str | bytes, options: str) -> None:
    user.types(f"import m - {options}", file)
    assert [(row["person"], row["at"], row["text"]) for row in user.rows("m")] == [("Kim", AT, "Café")]


@pytest.mark.parametrize(
    "text",
    [
        "Thu, 08 May 2025 14:00:00 GMT",
        "May 8th, 2025 at 2:00 pm",
        "2025/5/8 14:00",
        "8-May-25 14:00",
        "2025年5月8日 14:00",
    ],
)
def test_times_are_read_as_people_write_them(text: str) -> None:
    assert iso_time(text) == "2025-05-08T14:00:00+00:00"


@pytest.mark.parametrize(
    ("file", "fault"),
    [
        ('text,at\n"two\nlines",\nb,soon', "line 4: the field at is not a time"),
        ("text,at\na,\nb,01/02/2025", "line 3: the order of day and month"),
        ("person,text\nKim,a\nKim,b, and c", "line 3: too many cells"),
        ("person,text\nKim,a\nKim,", "line 3: the row has no text"),
        ("```csv\ntext,person\na,Kim\n```", "line 1: a Markdown fence"),
        ('text\na\n"b\nc', "line 3: invalid CSV"),
        ("text,importance\na,1\nb,nan", "line 3: importance nan"),
        ("a,b\n1,2", "line 1: no column is named text"),
        (b"text\na\n\xe9", "line 3: this is not UTF-8"),
        ('{"text": "a"}\n\n{"text": "b"\n{"text": "c"}', "line 3: invalid JSON"),
        ('{"text": "a"}\n{"text": "\\ud83d"}', "line 2: text has half"),
        ('{"text": "a"}\n{"text": "b", "labels": ["a b"]}', "line 2: invalid data label"),
        ('[{"text": "a"}, {"text": []}]', "line 1: row 2: text is not a text"),
        ('{"id": 1, "text": "a", "sources": [2]}\n{"id": 2, "text": "b"}', "line 1: its source 2"),
        ('{"text": "a"}\n{"subject": "a", "relation": "b"}', "line 2: the object of a relation"),
    ],
)
def test_a_bad_row_is_named_and_changes_nothing(user: User, file: str | bytes, fault: str) -> None:
    assert fault in user.types("import m -", file, code=2).stderr
    assert user.calls == []


@given((st.text() | st.text("'=+-@ \t\r\n\",a\0")).filter(str.strip))
def test_csv_cell_is_formula_safe_and_round_trips(text: str) -> None:
    row = {"text": text, "person": text[:100]}
    file = "".join(csv_lines([row])).removeprefix("\ufeff")
    _, cells = csv.reader(io.StringIO(file, newline=""))
    assert not any(cell.lstrip(" \t\r\n").startswith(tuple("=+-@")) for cell in cells)
    assert [one.fields for one in importing.read(file, importing.Options(), NOW_S).items] == [row]


CELLS = st.text('0123/.:-T ,"\n[]{}pm') | st.floats() | st.integers() | st.lists(st.none() | st.text())


@given(st.text() | st.dictionaries(st.sampled_from(importing.COLUMNS), CELLS, max_size=2))
def test_any_file_is_read_or_refused(data: Any) -> None:
    files = (
        [data, f"text,at\n{data}", "{" + data] if isinstance(data, str) else [lines([{"text": "a", **data}])]
    )
    for file in files:
        with suppress(InvalidPayload):
            importing.read(file, importing.Options(), NOW_S)


def test_the_command_after_an_erasure_quotes_the_name(user: User) -> None:
    user.types("add friends Hello --person 'Ada Lovelace'")
    assert "aip audit erase 'Ada Lovelace' " in user.types("erase 'Ada Lovelace'").output


class Pipe(io.BytesIO):
    def seekable(self) -> bool:
        return False


FORMS = (
    lambda rows: "".join(csv_lines(rows)),
    lambda rows: "\n".join(map(json.dumps, rows)),
    lambda rows: json.dumps({"items": rows, "relations": []}),
    partial(json.dumps, indent=1),
)


@given(
    st.text('a"\\{}\r\n,é', max_size=9),
    st.sampled_from(FORMS),
    st.sampled_from(["utf-8", "utf-16"]),
    st.integers(30, 60),
    st.sampled_from([io.BytesIO, Pipe]),
)
def test_too_many_rows_are_refused_before_the_rest_is_read(text, form, encoding, piece_bytes, opened) -> None:
    row = {"text": f"a{text}", "earlier": [{"at": "2026-01-01"}]}
    full, over, large = (form([row] * count).encode(encoding) for count in (5, 6, 200))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(importing, "ROWS_MAX", 5)
        patch.setattr(importing, "PIECE_BYTES", piece_bytes)
        assert importing.bounded(opened(full), "", importing.Options()) == full
        for file in (opened(over), opened(large)):
            with pytest.raises(InvalidPayload, match="too many rows"):
                importing.bounded(file, "", importing.Options())
        assert file.tell() < len(large) / 4
        patch.setattr(importing, "FILE_BYTES_MAX", len(full) - 1)
        with pytest.raises(InvalidPayload, match="too large"):
            importing.bounded(opened(full), "", importing.Options())
