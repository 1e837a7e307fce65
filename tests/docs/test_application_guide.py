"""The guide to applications shows only code that tests run."""

import re
import subprocess
from pathlib import Path

from warm_python import WARM_PYTHON

ROOT = Path(__file__).parents[2]


def test_each_code_block_of_the_guide_is_in_an_example():
    sources = [
        path.read_text()
        for example in ("webshop", "django-shop")
        for path in (ROOT / "examples" / example).rglob("*")
        if path.suffix in (".py", ".yaml")
    ]
    # The hook for SQLAlchemy is within a test function.
    sources.append((ROOT / "tests/runtime/test_thread_hooks.py").read_text().replace("\n    ", "\n"))
    text = (ROOT / "docs/guides/application.md").read_text()
    blocks = re.findall(r"(?s)```(?:py|yaml)\n(?:class .*?\n)?(.*?)```", text)
    assert len(blocks) >= 10
    assert [block for block in blocks if not any(block in source for source in sources)] == []


def test_the_first_program_of_the_guide_prints_what_it_shows(tmp_path):
    guide = (ROOT / "docs/guides/application.md").read_text()
    program, shown = re.search(r"(?s)```python\n(.*?)```.*?\$ python counter.py\n(.*?)```", guide).groups()
    (tmp_path / "counter.py").write_text(program)
    done = subprocess.run(
        [WARM_PYTHON, "counter.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.stdout, done.stderr) == (shown, "")
