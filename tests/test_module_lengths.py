"""A module that has grown long usually has a second job, which needs a module of its own (CONTRIBUTING.md)."""

from pathlib import Path

ROOT = Path(__file__).parents[1]
LINES_MAX = 900


def test_no_module_has_more_than_900_lines() -> None:
    lengths = {
        str(path.relative_to(ROOT)): len(path.read_bytes().splitlines())
        for folder in ("aip", "actors")
        for path in (ROOT / folder).rglob("*.py")
    }
    assert {"aip/errors.py", "actors/runs/run.py"} <= lengths.keys()
    assert {module: lines for module, lines in lengths.items() if lines > LINES_MAX} == {}
