"""Every file has a declaration, and a new store needs nothing else."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from aip.cli.doctor import doctor
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.settings.retention import RetentionSettings
from aip.storage.stores.lookup import copy_of, declared, is_draft
from aip.storage.stores.store import Copy, Quota

ROOT = Path(__file__).parents[3]
TRIAL = """
NOTES = Store(
    name="notes",
    path="notes/{project}/{person}",
    holds="notes on people",
    version=3,
    files=(Files("", r".+\\.txt", Copy.WHOLE, Encryption.FILE),),
    readable="",
    erasure=Erasure("folder", "printed notes"),
    retention=Retention(("conversations_days",), "`conversations_days`", by_age=True),
    quota=Quota.FOLDER,
    if_lost="nothing is noted",
)

ALL = """


def test_each_declaration_is_complete() -> None:
    assert len({one.name for one in stores.ALL}) == len({one.path for one in stores.ALL}) == len(stores.ALL)
    for one in stores.ALL:
        assert set(one.retention.settings) <= RetentionSettings.model_fields.keys()
        assert one.retention.settings or not one.retention.by_age
        assert one.quota is not Quota.FOLDER or one.path.partition("{")[2].startswith("project}")
        assert one.erasure.step != "folder" or "{person}" in one.path


def test_paths_are_filled_from_the_left(tmp_path: Path) -> None:
    home = Home(tmp_path)
    found = (stores.MEMORY.at(home, *names) for names in ((), ("",), ("acme", "office")))
    assert [str(one.relative_to(tmp_path)) for one in found] == [
        "memory",
        "memory/default",
        "memory/acme/office",
    ]
    assert stores.WITNESSES.at(home, "a") == tmp_path / "state" / "witness-a"


@pytest.mark.parametrize("packed", sorted(ROOT.glob("tests/surface/home*.tar.xz")), ids=lambda one: one.name)
def test_each_file_of_a_released_home_is_declared(packed: Path) -> None:
    with tarfile.open(packed) as archive:
        names = [one.name for one in archive if one.isfile() and not one.name.startswith("home.nodes")]
    paths = [name.partition("/")[2] for name in names]
    assert [path for path in paths if not declared(path) and not is_draft(path)] == []


def test_an_undeclared_file_is_copied_with_its_folder_and_a_key_stays_private() -> None:
    found = [copy_of(path) for path in ("state/new.json", "keys/new", "cache/new", "new.txt", "new/file")]
    assert found == [Copy.WHOLE, Copy.KEY, Copy.NONE, None, None]


def test_no_code_names_a_store_below_the_home_by_itself() -> None:
    joined = re.compile(r"""home\.(state|root) / f?"(?!\{)""")
    sources = [*ROOT.glob("aip/**/*.py"), *ROOT.glob("actors/**/*.py")]
    assert [str(one) for one in sources if joined.search(one.read_text())] == []


def test_a_trial_store_is_added_in_one_file(tmp_path: Path) -> None:
    source = tmp_path / "source" / "aip"
    shutil.copytree(
        ROOT / "aip" / "storage", source / "storage", ignore=shutil.ignore_patterns("__pycache__")
    )
    for one in (ROOT / "aip").iterdir():
        if one.name != "storage":
            (source / one.name).symlink_to(one.resolve())
    declarations = source / "storage" / "stores" / "__init__.py"
    declarations.write_text(declarations.read_text().replace("\nALL = ", TRIAL))
    trial = [sys.executable, Path(__file__).with_name("trial_store.py"), source.parent, tmp_path]
    done = subprocess.run(trial, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "every promise has reached it\n"), done.stderr


def test_the_doctor_warns_of_files_that_the_replicas_lack(tmp_path: Path) -> None:
    home = Home(tmp_path)
    (home.data("", "books") / "ledger.csv").write_text("paid")
    home.state.mkdir()
    stores.GROUP.at(home).write_text("{}")
    assert [one.status for one in doctor(home) if "replicas lack" in one.text] == ["warn"]


def test_a_replicated_head_says_once_that_it_lacks_a_data_folder(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    home = Home(tmp_path)
    home.data("", "before")
    home.state.mkdir()
    stores.GROUP.at(home).write_text("{}")
    for name in ("before", "books", "books"):
        home.data("", name)
    assert ["`data: books` begins empty" in one for one in caplog.messages] == [True]
