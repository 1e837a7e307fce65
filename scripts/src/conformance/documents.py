"""Other people's sample files, which are not part of AIP. The suite's folder has clones of three repositories on GitHub:

py-pdf/sample-files     each PDF gives as many pages as files.json says, or is refused with its cause
microsoft/markitdown    each PDF and Office file gives the strings that markitdown's tests expect, without image markup
anthropics/skills       each skill is offered under the name of its folder
"""

from __future__ import annotations

import json
import runpy
from collections.abc import Iterator
from pathlib import Path

from aip.documents import Unreadable, read
from aip.memory.skills import skills_in

from .outcome import Outcome

Faults = Iterator[tuple[str, str | None]]  # By file: "" if it passed, None if it is missing.
DAMAGED = "017-unreadable-meta-data"  # PDFium cannot open it.


def outcomes(suite: str) -> Iterator[Outcome]:
    for name, check in {"sample-files": _pdfs, "markitdown": _office, "skills": _skills}.items():
        if not (folder := Path(suite, name)).is_dir():
            yield Outcome(name, not_run=1, reason=f"{folder} is missing. {__doc__}")
            continue
        faults = dict(check(folder))
        failures, missing = (
            {file: why for file, why in faults.items() if why},
            [file for file, why in faults.items() if why is None],
        )
        passed = len(faults) - len(failures) - len(missing)
        yield Outcome(
            name, passed, len(failures), not_run=len(missing), failures=failures, reason=", ".join(missing)
        )


def _pdfs(folder: Path) -> Faults:
    for one in json.loads((folder / "files.json").read_bytes())["data"]:
        name = one["path"]
        try:
            pages = len(read((folder / name).read_bytes(), name).pages)
            yield name, "" if pages == one["pages"] else f"{pages} pages"
        except FileNotFoundError:
            yield name, None
        except Unreadable as error:
            causes = {
                "encrypted": one["encrypted"],
                "scan": b"/Image" in (folder / name).read_bytes(),
                "damaged": name.startswith(DAMAGED),
            }
            yield name, "" if causes.get(error.details["cause"]) else error.message


def _office(folder: Path) -> Faults:
    tests = folder / "packages/markitdown/tests"
    for one in runpy.run_path(str(tests / "_test_vectors.py"))["GENERAL_TEST_VECTORS"]:
        if (name := one.filename).endswith((".pdf", ".docx", ".xlsx", ".xls", ".pptx")):
            wanted = [words for words in one.must_include if not words.startswith(("![", "data:image"))]
            try:
                text = read((tests / "test_files" / name).read_bytes(), name).text
                yield name, "; ".join(f"lacks {words}" for words in wanted if words not in text)
            except Unreadable as error:
                yield name, error.message


def _skills(folder: Path) -> Faults:
    found, warnings = skills_in(folder / "skills")
    for name in (path.parent.name for path in folder.glob("skills/*/SKILL.md")):
        yield name, "" if name in found else f"not offered: {warnings}"
