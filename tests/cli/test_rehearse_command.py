"""Mistakes in a rehearsal's command line are refused before a platform starts."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.storage.settings import Home


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("rehearse nowhere", "no folder or plan"),
        ("rehearse --max action=1", "no threshold 'action'"),
        ("rehearse --max cost=3", "cost=20%"),
        ("rehearse --max actions=1 --max actions=2", "twice"),
        ("rehearse --min polite=1", "has no scorer"),
        ("rehearse --scorer scorers.py:polite --min polite=nan", "not a valid minimum"),
        ("rehearse --scorer scorers.py", "FILE.py:NAME"),
        ("rehearse --scorer scorers.py:rude", "cannot load"),
        ("rehearse --scorer scorers.py:word", "neither a function"),
        ("rehearse --budget euro=3", "not counted"),
        ("rehearse --show last --rating bad", "cannot be combined with rating"),
        ("rehearse --show last --resume last", "cannot be combined with resume"),
        ("submit plan.yaml --update --max actions=0", "--rehearsal RUN"),
        ("submit plan.yaml --rehearsal last", "needs --update"),
    ],
)
def test_a_mistake_is_named(
    words: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # Restores the path afterwards.
    Path("scorers.py").write_text("word = 'sorry'\ndef polite(case, side): return word in side['answer']")
    done = CliRunner().invoke(aip, words.split(), obj=Session(home=Home(tmp_path / "home")))
    assert done.exit_code == 2
    assert message in done.stderr
