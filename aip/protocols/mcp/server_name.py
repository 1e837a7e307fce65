"""Derives a short name for an external server from its command: `npx -y @acme/mcp-server-files /home/ada` becomes `files`.

Only the name of a package, an image, a module or a program is used. Other words of a command may be secrets, and this name
appears in the audit log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

# The pattern of a server's name. Eight hex digits are excluded: in the agent type `tools.NAME` they would look like a hash of a
# configuration.
NAME = re.compile(r"(?![0-9a-f]{8}\Z)[a-z0-9][a-z0-9_-]{0,39}\Z")
# Launchers, which start another program. `_RUNNER_WORDS` are their subcommands, such as `run` in `uv run PROGRAM`.
_RUNNERS = frozenset({"bun", "bunx", "deno", "npm", "npx", "pipx", "pnpm", "pnpx", "uv", "uvx", "yarn"})
_RUNNER_WORDS = frozenset({"dlx", "exec", "run", "tool", "x"})
# The launchers' options that take a value.
_WITH_VALUE = frozenset(
    {"--directory", "--from", "--index-url", "--package", "--python", "--registry", "--with", "-c", "-p"}
)
_CONTAINERS = frozenset({"docker", "nerdctl", "podman"})
_INTERPRETERS = re.compile(r"(python[0-9.]*|pypy[0-9.]*|node|ruby|tsx|ts-node)\Z")
_PACKAGE = re.compile(r"(@[\w.-]+/)?[A-Za-z][\w.-]*(\[[\w,-]+\])?(@[\w.-]+|==[\w.]+)?\Z", re.ASCII)
_IMAGE = re.compile(r"[A-Za-z][\w.-]*(:\d+)?(/[\w.-]+)+(:[\w.-]+)?(@sha256:[0-9a-f]+)?\Z", re.ASCII)
_ENDING = re.compile(r"\.(py|pyz|js|cjs|mjs|ts|rb|sh|exe)\Z")
# For these generic file names, the folder's name is used.
_COMMON = frozenset({"__main__", "app", "cli", "index", "main", "server"})
_BUILD_FOLDERS = frozenset({"bin", "build", "dist", "lib", "src"})
_OF_ALL = re.compile(r"\A(mcp-server-|server-|mcp-)|(-mcp-server|-server|-mcp)\Z")


def server_name(command: Sequence[str]) -> str:
    program, words = _stem(command[0]), list(command[1:])
    if program in _RUNNERS:
        name = _first(words)
    elif program in _CONTAINERS:
        name = next((word for word in words if _IMAGE.match(word)), "")
        name = name.partition("@")[0].rpartition("/")[2].partition(":")[0]
    elif _INTERPRETERS.match(program) and "-m" in words[:-1]:
        name = words[words.index("-m") + 1].partition(".")[0]
    elif _INTERPRETERS.match(program):
        name = _stem(next((word for word in words if _ENDING.search(word)), ""))
    else:
        name = ""
    return _short(name) or _short(program) or "server"


def _first(words: Sequence[str]) -> str:
    """Return the package that a launcher starts, without its scope and version."""
    before = ""
    for word in words:
        if not word.startswith("-") and before not in _WITH_VALUE and word not in _RUNNER_WORDS:
            package = _stem(word) if _ENDING.search(word) else word if _PACKAGE.match(word) else ""
            return re.split(r"[@=\[]", package.rpartition("/")[2])[0]
        before = word
    return ""


def _stem(path: str) -> str:
    """Return a file's name without its extension. For a generic path such as `notes/dist/index.js`, return `notes`."""
    parts = [part for part in PurePosixPath(path).parts if part not in ("/", ".", "..")]
    while parts:
        stem = _ENDING.sub("", parts.pop())
        if stem not in _COMMON | _BUILD_FOLDERS or not parts:
            return stem
    return ""


def _short(found: str) -> str:
    plain = re.sub(r"[^a-z0-9]+", "-", found.lower()).strip("-")
    name = (_OF_ALL.sub("", plain) or plain)[:40].strip("-")
    return name if not name or NAME.match(name) else f"{name}-server"
