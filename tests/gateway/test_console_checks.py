"""`scripts/check-console` finds faults in a new module, and never passes in silence without having looked."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOOLS = Path("configs/console")


@pytest.mark.skipif(shutil.which("npm") is None, reason="there is no npm on this machine")
@pytest.mark.parametrize(
    ("source", "told"),
    [("[1].length", ""), ("[1].size", "'size' does not exist"), ("[1].length == '1'", "noDoubleEquals")],
)
def test_a_new_module_is_linted_and_its_types_are_checked(tmp_path: Path, source: str, told: str) -> None:
    subprocess.run([ROOT / "scripts/check-console", "--install"], check=True)
    shutil.copytree(ROOT / TOOLS, tmp_path / TOOLS, ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / TOOLS / "node_modules").symlink_to(ROOT / TOOLS / "node_modules")
    for folder in ("scripts/src", "aip/gateway/static"):
        (tmp_path / folder).mkdir(parents=True)
    for name in ("scripts/check-console", "scripts/src/environment.sh", "aip/gateway/static/style.css"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "aip/gateway/static/new.js").write_text(f"export const one = {source}\n")
    done = subprocess.run([tmp_path / "scripts/check-console"], capture_output=True, text=True, check=False)
    assert (done.returncode, told in done.stderr) == (int(bool(told)), True), done.stderr


@pytest.mark.parametrize(
    ("options", "code", "says"), [([], 1, "was not checked"), (["--optional"], 0, "check: skipped")]
)
def test_without_node_the_check_says_what_to_install(
    options: list[str], code: int, says: str, tmp_path: Path
) -> None:
    for name in ("bash", "dirname"):
        (tmp_path / name).symlink_to(shutil.which(name) or name)
    done = subprocess.run(
        [ROOT / "scripts/check-console", *options],
        env={"PATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, says in done.stderr) == (code, True)
    assert "install Node.js" in done.stderr


def test_each_tool_is_locked_by_its_hash_and_to_no_registry() -> None:
    packages = json.loads((ROOT / TOOLS / "package-lock.json").read_text())["packages"]
    assert [
        name for name, one in packages.items() if name and ("resolved" in one or "integrity" not in one)
    ] == []
