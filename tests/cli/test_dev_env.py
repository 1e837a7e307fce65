"""Secrets from the `.env` of a running `aip dev`."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from aip import secret
from aip.base.formats.env_file import read_env
from aip.cli.dev.loop import Edits
from aip.errors import Denied, NotFound
from aip.models.api_key import ApiKey
from aip.storage.settings import Home
from aip.storage.settings.dev_records import offer


@given(
    value=st.text(st.characters(codec="utf-8", exclude_characters="\r$"), max_size=20),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
    end=st.sampled_from(["\n", "\r\n", "\r"]),
    after=st.text("X=\"'\\ \n#${}", max_size=20),
)
def test_a_quoted_value_is_read_as_saved(
    tmp_path_factory: pytest.TempPathFactory, value: str, encoding: str, end: str, after: str
) -> None:
    folder = tmp_path_factory.mktemp("env")
    quoted = value.replace("\\", "\\\\").replace('"', '\\"')
    (folder / ".env").write_text(
        f'# keys\n\texport A = "{quoted}" # mine\nB=${{A}}\n{after}', encoding, newline=end
    )
    found = read_env(folder).values
    assert found["A"] == found["B"] == value


@pytest.mark.parametrize(
    "line",
    ["A: sesame", 'A="sesame', "A=“sesame”", "A=sesame\u200b", "sesame", "$env:A=sesame", "A=${sesame}"],
)
def test_an_invalid_line_is_reported_by_number_without_its_content(tmp_path: Path, line: str) -> None:
    (tmp_path / ".env").write_text(f"B=1\n\n{line}\nC=2")
    found = read_env(tmp_path)
    (problem,) = found.problems
    assert found.values == {"B": "1", "C": "2"}
    assert "sesame" not in problem.split(".env:3: ")[1]


@pytest.mark.parametrize("data", [b"A=\xe4", b"#" * 2**21, b"A=x\n" + b"A=${A}${A}\n" * 60], ids=len)
def test_an_unknown_encoding_and_too_much_text_are_problems(tmp_path: Path, data: bytes) -> None:
    (tmp_path / ".env").write_bytes(data)
    assert read_env(tmp_path).problems


async def test_a_secret_follows_the_file_while_the_command_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, folder, other = Home(tmp_path / "home"), tmp_path / "desk", tmp_path / "shop"
    monkeypatch.setenv("AIP_HOME", str(home.root))
    for one in (folder, other):
        one.mkdir()
    (tmp_path / ".env").write_text("DOOR=first\nGATE=mine")
    (other / ".env").write_text("DOOR=third")
    secret.keep_in_file("GATE", "stored")
    edits = Edits(folder, lambda _: None)
    with offer(home, "folder", str(folder)):
        key = ApiKey.of_secret("secret:DOOR")
        assert (await key.current(30), secret.resolve("secret:GATE")) == ("first", "stored")
        (tmp_path / ".env.local").write_text("DOOR=second")
        assert (await key.current(30), edits.poll()) == ("second", ["../.env.local"])
        with (
            offer(home, "folder", str(other)),
            pytest.raises(Denied, match=r"differs between .*desk and .*shop"),
        ):
            secret.resolve("secret:DOOR")
    with pytest.raises(NotFound):
        secret.resolve("secret:DOOR")
