"""`.env` files, with the syntax of python-dotenv, so that a project's own code reads the same values.

Problems are reported by line number and never quote the line, since any part of it may be a secret.
"""

from __future__ import annotations

import io
import os
import re
from collections import ChainMap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .text_file import NotText, decoded, stray

NAMES = (".env.local", ".env")  # The first file takes precedence.
SIZE_BYTES_MAX = 2**20  # Limits each file, and the total of all values after `${NAME}` is expanded.
_NAME = re.compile(r"[\w.-]+", re.ASCII)


@dataclass(slots=True)
class EnvFiles:
    paths: list[Path] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict, repr=False)
    problems: list[str] = field(default_factory=list)


def nearest_files(start: Path) -> Iterator[Path]:
    for folder in (start, *start.parents):
        if paths := [folder / name for name in NAMES if (folder / name).is_file()]:
            # Ignore another user's file in a parent folder such as /tmp: it could set API keys or redirect prompts.
            yield from (path for path in paths if folder == start or path.stat().st_uid == os.getuid())
            return


def read_env(folder: Path) -> EnvFiles:
    """Read the nearest `.env` files in or above a folder, skipping invalid lines."""
    try:
        return read_files(list(nearest_files(folder))[::-1])
    except OSError as error:
        return EnvFiles(problems=[f"{folder} cannot be read: {error.strerror}"])


def read_files(paths: list[Path]) -> EnvFiles:
    """Read the variables of these files. Later files override earlier ones."""
    env = EnvFiles(paths[::-1])
    try:
        for path in paths:
            with path.open("rb") as file:
                data = file.read(SIZE_BYTES_MAX + 1)
            if len(data) > SIZE_BYTES_MAX:
                raise NotText(1, 1, f"the file is larger than {SIZE_BYTES_MAX:,} bytes", "shorten it")
            env.problems += [f"{path}:{problem}" for problem in _parse(decoded(data), env.values)]
    except NotText as error:
        return EnvFiles(env.paths, {}, [f"{path}:{error.line}: {error.message}; {error.hint}"])
    except OSError as error:
        return EnvFiles(env.paths, {}, [f"{path} cannot be read: {error.strerror}"])
    return env


def _parse(text: str, values: dict[str, str]) -> Iterator[str]:
    """Add the variables to `values`, and yield the problems."""
    from dotenv.parser import parse_stream
    from dotenv.variables import Variable, parse_variables

    scope, size = ChainMap(values, os.environ), 0
    for name, value, (source, line), is_wrong in parse_stream(io.StringIO(text, newline=None)):
        line += source.removesuffix(source.lstrip()).count("\n")
        if name is None and not is_wrong:
            continue
        atoms = list(parse_variables(value or ""))
        parts = [atom.resolve(scope) for atom in atoms]
        size += sum(map(len, parts))
        if odd := stray(" ".join(source.split())):
            yield f"{line}: skipped, because it has {odd.message}; {odd.hint}"
        elif name is None or value is None or not _NAME.fullmatch(name):
            yield f"{line}: skipped; write NAME=value, and close each quote"
        elif any(
            atom.default is None and atom.name not in scope for atom in atoms if isinstance(atom, Variable)
        ):
            yield f"{line}: skipped, because its ${{…}} names no variable; set that on an earlier line"
        elif size > SIZE_BYTES_MAX:
            yield f"{line}: skipped, because the values expand to more than {SIZE_BYTES_MAX:,} characters"
        else:
            values[name] = "".join(parts)
