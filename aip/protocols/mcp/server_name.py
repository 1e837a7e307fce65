"""A short name for an outside server, from the command that starts it: `npx -y @acme/mcp-server-files /home/ada` is `files`.

Only the name of a package, an image, a module or a program is used. Other words of a command may be secrets, and this name
appears in the audit log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

# Behind `tools.` it is the type of an agent, where eight hexadecimal digits would be the digest of a configuration.
NAME = re.compile(r"(?![0-9a-f]{8}\Z)[a-z0-9][a-z0-9_-]{0,39}\Z")
# Programs that start another one, and the words that may stand before its name.
_RUNNERS = frozenset({"bun", "bunx", "deno", "npm", "npx", "pipx", "pnpm", "pnpx", "uv", "uvx", "yarn"})
_RUNNER_WORDS = frozenset({"dlx", "exec", "run", "tool", "x"})
# Their options that take a value.
_WITH_VALUE = frozenset(
    {"--directory", "--from", "--index-url", "--package", "--python", "--registry", "--with", "-c", "-p"}
)
_CONTAINERS = frozenset({"docker", "nerdctl", "podman"})
_INTERPRETERS = re.compile(r"(python[0-9.]*|pypy[0-9.]*|node|ruby|tsx|ts-node)\Z")
_PACKAGE = re.compile(r"(@[\w.-]+/)?[A-Za-z][\w.-]*(\[[\w,-]+\])?(@[\w.-]+|==[\w.]+)?\Z", re.ASCII)
_IMAGE = re.compile(r"[A-Za-z][\w.-]*(:\d+)?(/[\w.-]+)+(:[\w.-]+)?(@sha256:[0-9a-f]+)?\Z", re.ASCII)
_ENDING = re.compile(r"\.(py|pyz|js|cjs|mjs|ts|rb|sh|exe)\Z")
_COMMON = frozenset({"__main__", "app", "cli", "index", "main", "server"})  # The folder says more.
_BUILD_FOLDERS = frozenset({"bin", "build", "dist", "lib", "src"})
_OF_ALL = re.compile(r"\A(mcp-server-|server-|mcp-)|(-mcp-server|-server|-mcp)\Z")


def server_name(command: Sequence[str]) -> str:
    program, words = _stem(command[0]), list(command[1:])
    if program in _RUNNERS:
        found = _first(words)
    elif program in _CONTAINERS:
        found = next((word for word in words if _IMAGE.match(word)), "")
        found = found.partition("@")[0].rpartition("/")[2].partition(":")[0]
    elif _INTERPRETERS.match(program) and "-m" in words[:-1]:
        found = words[words.index("-m") + 1].partition(".")[0]
    elif _INTERPRETERS.match(program):
        found = _stem(next((word for word in words if _ENDING.search(word)), ""))
    else:
        found = ""
    return _short(found) or _short(program) or "server"


def _first(words: Sequence[str]) -> str:
    """The package that a runner starts, without its scope and version."""
    before = ""
    for word in words:
        if not word.startswith("-") and before not in _WITH_VALUE and word not in _RUNNER_WORDS:
            package = _stem(word) if _ENDING.search(word) else word if _PACKAGE.match(word) else ""
            return re.split(r"[@=\[]", package.rpartition("/")[2])[0]
        before = word
    return ""


def _stem(path: str) -> str:
    """The file's name without its ending; for `notes/dist/index.js` that of the folder."""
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
