"""`.env` files, with the syntax of python-dotenv, so that a project's own code reads the same values.

A problem names its line and never quotes it, since any part of the line may be a secret.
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

NAMES = (".env.local", ".env")  # The first one wins.
SIZE_BYTES_MAX = 2**20  # Of a file, and of all values after `${NAME}` is expanded.
_NAME = re.compile(r"[\w.-]+", re.ASCII)


@dataclass(slots=True)
class EnvFiles:
    paths: list[Path] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict, repr=False)
    problems: list[str] = field(default_factory=list)


def nearest_files(start: Path) -> Iterator[Path]:
    for folder in (start, *start.parents):
        if paths := [folder / name for name in NAMES if (folder / name).is_file()]:
            # Another user's file in a folder above, such as /tmp, must not choose keys, or where prompts go.
            yield from (one for one in paths if folder == start or one.stat().st_uid == os.getuid())
            return


def read_env(folder: Path) -> EnvFiles:
    """The variables of the nearest files in or above a folder, without those of lines that have a problem."""
    try:
        return read_files(list(nearest_files(folder))[::-1])
    except OSError as error:
        return EnvFiles(problems=[f"{folder} cannot be read: {error.strerror}"])


def read_files(paths: list[Path]) -> EnvFiles:
    """The variables of these files, of which the last one wins."""
    found = EnvFiles(paths[::-1])
    try:
        for path in paths:
            with path.open("rb") as file:
                data = file.read(SIZE_BYTES_MAX + 1)
            if len(data) > SIZE_BYTES_MAX:
                raise NotText(1, 1, f"the file is larger than {SIZE_BYTES_MAX:,} bytes", "shorten it")
            found.problems += [f"{path}:{one}" for one in _parse(decoded(data), found.values)]
    except NotText as error:
        return EnvFiles(found.paths, {}, [f"{path}:{error.line}: {error.message}; {error.hint}"])
    except OSError as error:
        return EnvFiles(found.paths, {}, [f"{path} cannot be read: {error.strerror}"])
    return found


def _parse(text: str, values: dict[str, str]) -> Iterator[str]:
    """Add the variables to `values`, and yield the problems."""
    from dotenv.parser import parse_stream
    from dotenv.variables import Variable, parse_variables

    known, size = ChainMap(values, os.environ), 0
    for name, value, (source, line), is_wrong in parse_stream(io.StringIO(text, newline=None)):
        line += source.removesuffix(source.lstrip()).count("\n")
        if name is None and not is_wrong:
            continue
        atoms = list(parse_variables(value or ""))
        parts = [atom.resolve(known) for atom in atoms]
        size += sum(map(len, parts))
        if odd := stray(" ".join(source.split())):
            yield f"{line}: skipped, because it has {odd.message}; {odd.hint}"
        elif name is None or value is None or not _NAME.fullmatch(name):
            yield f"{line}: skipped; write NAME=value, and close each quote"
        elif any(one.default is None and one.name not in known for one in atoms if isinstance(one, Variable)):
            yield f"{line}: skipped, because its ${{…}} names no variable; set that on an earlier line"
        elif size > SIZE_BYTES_MAX:
            yield f"{line}: skipped, because the values expand to more than {SIZE_BYTES_MAX:,} characters"
        else:
            values[name] = "".join(parts)
