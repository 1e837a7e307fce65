"""The folder of an ordinary Python project: its `src/` layout and its ignore files."""

import random
import subprocess
from pathlib import Path

import pytest

from aip.compute.bundle import files_of, pack, packed
from aip.compute.inspection import inspect_code
from aip.errors import UsageError

CLERK = "import aip\nclass Clerk(aip.Agent):\n    @aip.capability\n    async def {}(self) -> None: ...\n"


def written(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def git(folder: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=folder, check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize("entry", ["billing.build:Clerk", "front:Clerk"])
def test_the_copy_of_src_wins_over_an_editable_install(tmp_path, monkeypatch, entry):
    module = "src/billing/build/__init__.py"
    files = {
        "pyproject.toml": "",
        "src/billing/__init__.py": "",
        "front.py": "from billing.build import Clerk",
    }
    folder = written(tmp_path / "project", {**files, module: CLERK.format("submitted")})
    _, copy = pack(folder, tmp_path / "store")
    written(folder, {module: CLERK.format("edited")})
    monkeypatch.syspath_prepend(folder / "src")
    assert list(inspect_code(copy, [entry])[entry]["capabilities"]) == ["submitted"]


def test_a_package_named_src_hides_no_module(tmp_path):
    code = "from wave import Wave_read\n" + CLERK.format("hi")
    written(tmp_path, {"pyproject.toml": "", "src/wave.py": code})
    assert inspect_code(tmp_path, ["src.wave:Clerk"])


def test_aipignore_keeps_out_what_git_would(tmp_path):
    names = [f"{top}{name}" for top in ("", "a/", "a/b/", "b/") for name in ("x.py", "y.db", "z z")]
    git(written(tmp_path, dict.fromkeys(names, "")), "init")
    patterns = ["*.db", "/x.py", "b/", "/b", "a/*", "a/**", "**/b/x.py", "z z", "# x.py", "[xy].*", "*"]
    patterns += ["!y.db", "!a/x.py", "!*.py", "!a/b/", "!*/", "!a"]
    for seed in range(150):
        rng = random.Random(seed)
        rules = {top + ".aipignore": "\n".join(rng.sample(patterns, rng.randrange(5))) for top in ("", "a/")}
        kept = git(written(tmp_path, rules), "ls-files", "-o", "--exclude-per-directory=.aipignore")
        assert set(map(str, files_of(tmp_path))) == set(kept.splitlines()) - set(rules), rules


def test_an_unreadable_aipignore_is_refused_but_that_of_an_upload_is_not_read(tmp_path):
    folder = written(tmp_path / "project", {"a.py": ""})
    (folder / ".aipignore").write_bytes("ä.py".encode("cp1252"))
    with pytest.raises(UsageError, match=r"cannot read .*\.aipignore"):
        files_of(folder)
    assert (pack(folder, tmp_path / "store", is_upload=True)[1] / "a.py").exists()


@pytest.mark.parametrize("is_repository", [True, False])
def test_copied_files_that_git_ignores_are_named(tmp_path, caplog, is_repository):
    files = {"a.py": "", "local.json": "", "out/x.txt": "", "kept_out.json": "", ".aipignore": "kept_out.*"}
    folder = written(tmp_path / "project", files)
    written(tmp_path if is_repository else folder, {".gitignore": "*.json\nout/"})
    if is_repository:
        git(tmp_path, "init")
    packed(folder)
    assert ": 'local.json', 'out/x.txt'\n" in caplog.text
