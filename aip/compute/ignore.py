"""Reads ignore files in gitignore syntax. `.aipignore` keeps files out of a bundle; files that git ignores cause a warning."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from ..base.formats.text_file import decoded
from ..errors import UsageError

FILE_BYTES_MAX = 256 << 10
GIT_TIMEOUT_S = 10.0


class IgnoreFile:
    """One folder's ignore patterns, which override the `outer` patterns of its parent folders. Raises `UsageError`."""

    def __init__(self, file: Path, outer: IgnoreFile | None) -> None:
        self._folder, self._outer = file.parent, outer
        try:
            if file.stat().st_size > FILE_BYTES_MAX:
                raise ValueError(f"the file is larger than the limit of {FILE_BYTES_MAX >> 10} KiB")
            lines = decoded(file.read_bytes()).splitlines()
            self._patterns = [_pattern(line) for line in reversed(lines)]
        except (OSError, ValueError) as error:
            raise UsageError(
                f"cannot read {file}: {error}", hint="write gitignore patterns in UTF-8"
            ) from None

    def ignores(self, path: Path, is_folder: bool) -> bool:
        name = path.relative_to(self._folder).as_posix()
        for pattern, folders_only in self._patterns:
            result = pattern.match_file(name) if is_folder or not folders_only else None
            # If a pattern matches a folder, pathspec also matches every path under that folder. Skip those matches to agree
            # with git. For example, `!data/` must not re-include an ignored `data/x.db`.
            if result and not result.match.group().endswith("/"):
                return bool(pattern.include)
        return bool(self._outer and self._outer.ignores(path, is_folder))


def _pattern(line: str) -> tuple[GitIgnoreSpecPattern, bool]:
    """Return the pattern of a line, and whether it matches only folders."""
    line = line if line.endswith("\\ ") else line.rstrip()
    bare = line.removesuffix("/")
    return GitIgnoreSpecPattern(f"{bare}/*" if bare.endswith("/**") else bare), bare != line


def ignored_by_git(folder: Path, files: Sequence[Path]) -> list[Path] | None:
    """Return the files among `files` that git ignores and does not track, or None without git or a repository."""
    # The folder may be untrusted, and its git configuration could run any program through `fsmonitor`. Disable that setting.
    command = ["git", "-c", "core.fsmonitor=", "ls-files", "-z", "-oi", "--exclude-standard", "--directory"]
    try:
        done = subprocess.run(command, cwd=folder, capture_output=True, timeout=GIT_TIMEOUT_S, check=True)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return None
    named = {Path(os.fsdecode(name)) for name in done.stdout.split(b"\0")} - {Path()}
    return [file for file in files if not named.isdisjoint((file, *file.parents))]
