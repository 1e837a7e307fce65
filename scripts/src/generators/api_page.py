"""Renders docs/reference/api.md from the signatures and docstrings of the public API."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from enum import Enum
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from aip.public_api import MODULES, RESULTS, names_of

HEAD = """\
# Python API

These names and the [errors](errors.md) are public; all others are internal. Begin with [the Python guide](../guides/project.md).
A name ends with its unit: `_s` is seconds, `at_s` seconds since the Unix epoch, `usd_micro` millionths of a dollar.
`limits.NAME` is a [setting](settings.md#limits), unless it is said to be the plan's.

| to | see |
|---|---|
| write an agent | [`Agent`](#aipagent), [`capability`](#aipcapability), [`Context`](#aipcontext), [`LLMAgent`](#aipllmagent) |
| use it from a program | [`connect`](#aipconnect), [`Platform`](#aipplatform), [`ChatAPI`](#aipclientchatchatapi) |
| read a result | [`aip.results`](#aipresults) |
| test it | [`platform`](#aiptestingplatform), [`ScriptedModel`](#aiptestingscriptedmodel) |
"""
INTERNAL = {
    f"aip.Platform.{name}"
    for name in (
        "ask",
        "audit",
        "bank",
        "broker",
        "effects",
        "get",
        "home",
        "registry",
        "shard",
        "submit_spec",
    )
} | {  # Only the runtime calls these.
    *(f"aip.testing.MemoryAudit.{name}" for name in ("admitted", "note", "record", "settled")),
    *(f"aip.testing.ScriptedModel.{name}" for name in ("answer", "load", "make", "overrides", "vectors")),
    "aip.testing.LocalTransport.transmit",
}
# Their methods are described at `Platform` and `UserClient`.
CLIENTS = ("AsyncPlatform", "AsyncUserClient", "RemotePlatform")
# Only the routes of `opa.app` call those of a server, and deepagents defines those of a backend.
WITHOUT_METHODS = (*CLIENTS, "Server", "WorkspaceBackend")
# These are objects and aliases of types, which the text of another entry describes.
WITHOUT_SOURCE = {"aip.adapters.deepagents.share", "aip.Kept", "aip.Service"}
MADE_BY_RUNTIME = (
    "AgentRef",
    "ChatAPI",
    "Context",
    "Embedded",
    "Platform",
    "Reservation",
    "TestApplication",
    "TestPlatform",
    "UserClient",
    "AsyncUserClient",
)  # No public constructor.
ITEM = re.compile(r"(?m)^- `(\w+)`:.*(?:\n .+)*")  # One name of a list, with its description.


def members(kind: type) -> dict[str, Any]:
    """Public methods and properties, without those that an agent inherits from `Agent`."""
    bases = [one for one in kind.__mro__[1:] if one.__module__.startswith("aip.") and one.__name__ != "Agent"]
    found = {
        name: getattr(one, "__func__", one)
        for base in (*reversed(bases), kind)
        for name, one in vars(base).items()
    }
    return {
        name: one
        for name, one in sorted(found.items())
        if name[0] != "_" and (inspect.isfunction(one) or type(one).__name__.endswith("property"))
    }


def entries() -> Iterator[tuple[str, Any]]:
    """Each public object once, under its first name."""
    seen = set()
    for module in MODULES:
        if module in RESULTS:
            yield module, import_module(module)
            continue
        for name in (one for one in names_of(module) if f"{module}.{one}" not in WITHOUT_SOURCE):
            value = getattr(import_module(module), name)
            if value in seen or (inspect.isclass(value) and issubclass(value, Exception)):
                continue
            seen.add(value)
            yield f"{module}.{name}", value
            if inspect.isclass(value) and name not in WITHOUT_METHODS:
                for member, one in members(value).items():
                    if (path := f"{module}.{name}.{member}") not in INTERNAL:
                        yield path, getattr(one, "fget", None) or getattr(one, "func", one)


def declaration(value: Any) -> str:
    """The source without bodies: a function's signature, a class's fields and constructor, or a module's types."""
    source = re.sub(r"  # type: ignore.*", "", textwrap.dedent(inspect.getsource(value)))
    lines = source.splitlines()
    nodes: list[Any] = ast.parse(source).body
    if inspect.ismodule(value):
        imports = [one for one in nodes if isinstance(one, ast.Import | ast.ImportFrom)]
        return "\n".join(lines[imports[-1].end_lineno :]).strip()
    node = nodes[0]
    if not inspect.isclass(value):
        first = node.body[0]
        head = [*lines[: first.lineno - 1], lines[first.lineno - 1][: first.col_offset]]
        if hasattr(value, "operation") or hasattr(
            value, "procedure"
        ):  # Its coroutine is shown as the client's method.
            head = re.sub(
                r"self: \w+", "self", "\n".join(head[node.lineno - 1 :]).removeprefix("async ")
            ).splitlines()
        return "\n".join(one for one in head if not one.lstrip().startswith("#")).rstrip() + " ..."
    bases = [one for one in value.__mro__[:0:-1] if one.__module__ == value.__module__]
    body = [line for kind in (*bases, value) for line in fields(kind)]
    if parameters(value) and any(getattr(one, "name", "") == "__init__" for one in node.body):
        body.append(textwrap.indent(declaration(value.__init__), "    "))
    return "\n".join([f"class {node.name}:", *(body or ["    ..."])])


def fields(kind: type) -> Iterator[str]:
    """The lines of a class's own public fields, with the comments above them."""
    source = inspect.getsource(kind)
    lines, hidden = source.splitlines(), {"model_config", *members(kind)}
    node: Any = ast.parse(source).body[0]
    for one in node.body:
        if isinstance(one, ast.AnnAssign | ast.Assign):
            name, start = re.split(r"\W", ast.unparse(one))[0], one.lineno - 1
            while lines[start - 1].lstrip().startswith("#"):
                start -= 1
            if name[0] != "_" and name not in hidden:
                yield from lines[start : one.end_lineno]


def docstring(value: Any) -> str:
    """A method may inherit its docstring. A class may not, nor have the one that `dataclass` makes up."""
    if inspect.isclass(value):
        node: Any = ast.parse(inspect.getsource(value)).body[0]
        return ast.get_docstring(node) or ""
    if value.__doc__ is None and "." in getattr(value, "__qualname__", ""):
        value = resolve_name(f"{value.__module__}:{value.__qualname__}")  # A getter's property.
    return inspect.getdoc(value) or ""


def prose(value: Any) -> str:
    """A docstring as Markdown, with its sections as lists and its pages as links."""
    parts = []
    for part in docstring(value).split("\n\n"):
        text = part if part.startswith("    ") else re.sub(r"(?<!`)docs/([\w/-]+\.md)", r"[\1](../\1)", part)
        title, _, rest = text.partition(":\n")
        if title in ("Args", "Attributes", "Returns", "Raises"):
            text = f"**{title}**\n\n" + re.sub(r"(?m)^(\w+):", r"- `\1`:", textwrap.dedent(rest))
        parts.append(text)
    return "\n\n".join(parts)


@cache
def sections(file: str) -> list[tuple[str, str]]:
    """The headings of a Markdown file beside this one, each with its text."""
    _, *parts = re.split(r"(?m)^## (.+)\n", Path(__file__).with_name(file).read_text(encoding="utf-8"))
    return [(heading, text.strip()) for heading, text in zip(parts[::2], parts[1::2], strict=True)]


def examples() -> dict[str, str]:
    """The sections of api_examples.md, by the entry that each follows."""
    return dict(sections("api_examples.md"))


def parameters(value: Any) -> list[str]:
    """The names that a user can pass to a function or a constructor."""
    if inspect.ismodule(value) or value.__name__ in MADE_BY_RUNTIME:
        return []
    if inspect.isclass(value) and issubclass(value, Enum | dict):  # A `TypedDict` is a result.
        return []
    return [name for name in inspect.signature(value).parameters if name not in ("self", "cls")]


def described(path: str, value: Any) -> str:
    """The prose of an entry, with its `Args` completed from api_parameters.md and in the order of the signature."""
    text, names = prose(value), parameters(value)
    own = re.search(r"\*\*Args\*\*\n\n.+(?:\n.+)*", text)
    items = {
        item[1]: item[0]
        for patterns, section in sections("api_parameters.md")
        if any(fnmatchcase(path, pattern) for pattern in patterns.split())
        for item in ITEM.finditer(section)
    } | {item[1]: item[0] for item in ITEM.finditer(own[0] if own else "")}
    if not (lines := [items[name] for name in names if name in items]):
        return text
    listed = "\n".join(["**Args**\n", *lines])
    if own:
        return text.replace(own[0], listed)
    before, raises, after = text.partition("\n\n**Raises**")
    return f"{before}\n\n{listed}{raises}{after}"


def shared_methods(client: type) -> str:
    """The methods of `Platform` that work on another client."""
    shared = [
        f"`{name}`"
        for name, one in members(client).items()
        if hasattr(import_module("aip").Platform, name)
        and f"aip.Platform.{name}" not in INTERNAL
        and getattr(one, "__annotations__", {}).get("return") != "NoReturn"
    ]
    return f"As on `aip.Platform`: {', '.join(shared)}."


def page() -> str:
    parts, shown = [HEAD.strip()], examples()
    for path, value in entries():
        owner, _, name = path.rpartition(".")
        level = "##" if owner in MODULES and owner not in RESULTS else "###"
        body = [f"```py\n{declaration(value)}\n```", described(path, value)]
        parts += [f"{level} `{path}`", *(reversed(body) if path in RESULTS else body), shown.get(path, "")]
        if name in CLIENTS:
            parts.append(shared_methods(value))
    return "\n\n".join(filter(None, parts)) + "\n"
