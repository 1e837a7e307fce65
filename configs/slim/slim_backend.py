"""Builds agent-infrastructure-platform-slim from the source at the top of the repository (PEP 517).

Each hook copies that source to a temporary folder, writes a pyproject.toml with the slim name and requirements beside it, and
lets setuptools build there. So an sdist is an ordinary project, which needs neither this file nor the repository.
"""

from __future__ import annotations

import json
import re
import shutil
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from setuptools import build_meta

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("actors", "aip", "policies")
FILES = ("LICENSE", "README.md", "agent_infrastructure_platform.py", "setup.py")


def slim_project(pyproject: dict[str, Any]) -> dict[str, Any]:
    """Return the `[project]` table of the slim distribution, given the content of the repository's pyproject.toml."""
    whole, moved = pyproject["project"], pyproject["tool"]["aip"]["slim"]
    name = f"{whole['name']}-slim"
    required = {re.split(r"[^\w.-]", text)[0]: text for text in whole["dependencies"]}
    extras = {
        extra: [text.replace(f"{whole['name']}[", f"{name}[") for text in texts]
        for extra, texts in whole["optional-dependencies"].items()
        if extra != "dev"
    }
    for extra, entries in moved.items():
        extras.setdefault(extra, []).extend(
            name + entry if entry.startswith("[") else required[entry] for entry in entries
        )
    optional = {entry for entries in moved.values() for entry in entries}
    return whole | {
        "name": name,
        "dependencies": [text for package, text in required.items() if package not in optional],
        "optional-dependencies": extras,
    }


def _toml(value: Any) -> str:
    """Write a value as inline TOML, whose texts, booleans and lists of texts are those of JSON."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{json.dumps(key)} = {_toml(inner)}' for key, inner in value.items())}}}"
    return json.dumps(value, ensure_ascii=False)


@contextmanager
def _in_slim_source() -> Iterator[None]:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    tables = {
        "build-system": pyproject["build-system"],
        "project": slim_project(pyproject),
        "tool.setuptools": pyproject["tool"]["setuptools"],
    }
    lines = []
    for name, table in tables.items():
        lines += [f"[{name}]", *(f"{key} = {_toml(value)}" for key, value in table.items()), ""]
    with tempfile.TemporaryDirectory(prefix="aip-slim-") as place, chdir(place):
        for name in FOLDERS:
            shutil.copytree(ROOT / name, name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        for name in FILES:
            shutil.copy(ROOT / name, name)
        Path("pyproject.toml").write_text("\n".join(lines), "utf-8")
        yield


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    target = str(Path(wheel_directory).resolve())
    with _in_slim_source():
        return build_meta.build_wheel(target, config_settings)


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    target = str(Path(sdist_directory).resolve())
    with _in_slim_source():
        return build_meta.build_sdist(target, config_settings)
