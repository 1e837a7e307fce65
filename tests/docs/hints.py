"""Reads the hints of errors and warnings from the source, and finds the names in them that the product lacks.

A hint is the value of anything named `hint`, `cure`, `remedy` or `advice`, also where a function takes it by position, or
the last text of a tuple. Commands,
environment variables and `key: value` are checked in every other text too, since many messages carry their own cure.
"""

from __future__ import annotations

import ast
import pkgutil
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import click
import jsonschema
import yaml

from aip import Context
from aip.cli.framework.command import resolve_aliases, resolve_verb
from aip.cli.main import aip
from aip.errors import UsageError
from aip.gateway.settings import GatewaySettings
from aip.governance.policy.rules_file import KEYS
from aip.orchestration.parse.plan_schema import plan_schema as schema_of_plans
from aip.storage.settings.file import sample

plan_schema = cache(schema_of_plans)
ROOT = Path(__file__).resolve().parents[2]
HOLE = "\N{HORIZONTAL ELLIPSIS}"  # This stands for a value that an f-string fills in.
HINT = re.compile(r"(?i)(^|_)(hint|cure|remedy|advice)s?($|_)")


class Text(NamedTuple):
    file: str
    line: int
    words: str
    is_hint: bool


@cache
def trees() -> dict[str, ast.Module]:
    files = [path for folder in ("aip", "actors") for path in (ROOT / folder).rglob("*.py")]
    return {
        name: ast.parse(path.read_bytes())
        for path in sorted(files)
        if not (name := str(path.relative_to(ROOT))).startswith("aip/actors/")
    }


@cache
def nodes() -> dict[str, list[ast.AST]]:
    return {file: [*ast.walk(tree)] for file, tree in trees().items()}


def _name(node: ast.AST) -> str:
    return getattr(node, "id", "") or getattr(node, "attr", "")


@cache
def texts() -> list[Text]:
    """Return every text of the source that is not a docstring."""
    everything = [node for found in nodes().values() for node in found]
    places = defaultdict(set)  # The positions at which functions and records of each name take a hint.
    for node in everything:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            names = [
                arg.arg for arg in (*node.args.posonlyargs, *node.args.args) if arg.arg not in ("self", "cls")
            ]
        elif isinstance(node, ast.ClassDef):
            names = [_name(field.target) for field in node.body if isinstance(field, ast.AnnAssign)]
        else:
            continue
        places[node.name] |= {at for at, name in enumerate(names) if HINT.search(name)}
    return [text for file, found in nodes().items() for text in _texts_of(file, found, places)]


def _texts_of(file: str, found: list[ast.AST], places: dict[str, set[int]]) -> Iterator[Text]:
    hints, skipped, assigned = list[ast.AST](), set[ast.AST](), defaultdict[str, list[ast.AST]](list)
    for node in found:
        match node:
            case ast.Expr(value=ast.Constant() as docstring):
                skipped.add(docstring)
            case ast.JoinedStr():
                skipped.update(node.values)
            case ast.keyword(arg=str(name)) if HINT.search(name):
                hints.append(node.value)
            case ast.Call():
                hints += [arg for at, arg in enumerate(node.args) if at in places.get(_name(node.func), ())]
            case ast.Tuple(elts=[*_, ast.Constant() | ast.JoinedStr() as last]) if len(node.elts) > 1:
                hints.append(last)  # Checks return a fault and its cure as a pair.
            case ast.FunctionDef() if HINT.search(node.name):
                hints += node.body
            case ast.Assign() | ast.AnnAssign() | ast.AugAssign() if node.value:
                for target in getattr(node, "targets", None) or [node.target]:
                    assigned[_name(target)].append(node.value)
                    if any(HINT.search(_name(part)) for part in ast.walk(target)):
                        hints.append(node.value)
    constants = {_name(part) for hint in hints for part in ast.walk(hint) if _name(part).isupper()}
    hints += [value for name in constants for value in assigned[name]]
    within = {part for hint in hints for part in ast.walk(hint)}
    for node in found:
        if node not in skipped and isinstance(node, ast.JoinedStr | ast.Constant):
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            words = "".join(str(part.value) if isinstance(part, ast.Constant) else HOLE for part in parts)
            if " " in words:
                yield Text(file, node.lineno, words, node in within)


# Commands and flags


def _flags(command: click.Command) -> set[str]:
    return {
        "-h",
        "--help",
        *(flag for option in command.params for flag in (*option.opts, *option.secondary_opts)),
    }


def _below(command: click.Command) -> Iterator[click.Command]:
    yield command
    for inner in getattr(command, "commands", {}).values():
        yield from _below(inner)


@cache
def all_flags() -> set[str]:
    return {flag for command in _below(aip) for flag in _flags(command)}


def wrong_commands(words: str, is_hint: bool) -> Iterator[str]:
    """Yield each command that does not exist, and each flag that its command lacks."""
    for found in re.finditer(
        r"`aip ([^`]*)|(?:^|(?<=[\s(]))aip ([^`;,()|\n]*)" if is_hint else "`aip ([^`]*)()", words
    ):
        typed, command = (found[1] or found[2] or "").partition(" -- ")[0].partition(" | ")[0].split(), aip
        while typed and isinstance(command, click.Group) and re.fullmatch("[a-z][a-z-]*", typed[0]):
            try:
                typed = (resolve_aliases if command is aip else resolve_verb)(command.commands, typed)
                if typed[0] != "--help":
                    command = command.commands[typed.pop(0)]
            except KeyError, UsageError:
                yield found[0].strip("` ")
                break
        else:
            known = {flag for inner in _below(command) for flag in _flags(inner)} | _flags(aip)
            flags = re.findall(r"(?<!\S)--?[a-z][a-z0-9-]*", " ".join(typed))
            yield from (f"aip {command.name} {flag}" for flag in flags if flag not in known)
    if is_hint:
        yield from (
            flag for flag in re.findall(r"(?<![\w-])--[a-z][a-z0-9-]*", words) if flag not in all_flags()
        )


# Keys and settings


@cache
def plan_keys() -> dict[str, list[dict[str, Any]]]:
    """Return the schemas of the plan's keys by name, at whatever depth."""
    keys, waiting = defaultdict(list), [plan_schema()]
    while waiting:
        if isinstance(part := waiting.pop(), dict):
            for name, schema in part.get("properties", {}).items():
                keys[name] += [schema] if isinstance(schema, dict) else []
        waiting += [
            inner
            for inner in (part.values() if isinstance(part, dict) else part)
            if isinstance(inner, dict | list)
        ]
    return dict(keys)


@cache
def sections() -> dict[str, Any]:
    """Return the sections of aip.yaml with all their settings."""
    return yaml.safe_load(re.sub(r"(?m)^#(?! \S)", "", sample()))


@cache
def file_keys() -> dict[str, str]:
    """Return the keys and types of the other settings files, which are the fields of classes that refuse unknown ones."""
    classes = [node for found in nodes().values() for node in found if isinstance(node, ast.ClassDef)]
    strict = {"BaseModel"} | {
        node.name for node in classes if any(k.arg == "forbid_unknown_fields" for k in node.keywords)
    }
    while more := {node.name for node in classes if strict & {*map(_name, node.bases)}} - strict:
        strict |= more
    fields = (field for node in classes if node.name in strict for field in node.body)
    keys = dict.fromkeys((*KEYS, *sections()), "")
    for field in (field for field in fields if isinstance(field, ast.AnnAssign)):
        keys[_name(field.target)] = f"{keys.get(_name(field.target), '')} {ast.unparse(field.annotation)}"
    return keys


@cache
def python_names() -> set[str]:
    """Return the names of the functions without an underscore in front, and of their parameters."""
    everything = (node for found in nodes().values() for node in found)
    functions = [node for node in everything if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return {
        name
        for node in functions
        if node.name == "__init__" or not node.name.startswith("_")
        for name in (node.name, *(arg.arg for arg in (*node.args.args, *node.args.kwonlyargs)))
    }


@cache
def variables() -> set[str]:
    """Return the environment variables whose names stand alone in the source, as they do where they are read."""
    everything = (node for found in nodes().values() for node in found)
    return {
        node.value
        for node in everything
        if isinstance(node, ast.Constant) and str(node.value).startswith("AIP_")
    }


def _has_path(root: dict[str, Any], schema: Any, path: list[str]) -> bool:
    if not path or not isinstance(schema, dict):
        return bool(schema) and not path
    if "$ref" in schema:
        return _has_path(root, root["$defs"][schema["$ref"].rpartition("/")[2]], path)
    inner = schema.get("properties", {}).get(path[0]) or schema.get("additionalProperties")
    return _has_path(root, inner, path[1:]) or any(
        _has_path(root, form, path) for key in ("anyOf", "oneOf", "allOf") for form in schema.get(key, ())
    )


def _exists(dotted: str, words: str) -> bool:
    """Return whether a dotted name exists. One that begins with no name of the product is an example, and passes."""
    first, second, *_ = path = dotted.split(".")
    if path[-1] in ("yaml", "json", "py", "rego", "com"):
        return True
    if first == "ctx":
        return hasattr(Context, second)
    if first == "aip":
        # An adapter is looked up in the source, since its framework is slow to import.
        defined = (getattr(node, "name", "") for node in nodes().get(f"{'/'.join(path[:-1])}.py", ()))
        if f"{'/'.join(path)}.py" in trees() or path[-1] in defined:
            return True
        try:
            return bool(pkgutil.resolve_name(dotted))
        except ImportError, AttributeError:
            return False
    if first == "memory":
        return second in file_keys()
    if first in ("limits", "defaults", "metadata", "agents", "models", "triggers", "schedules", *sections()):
        schema = GatewaySettings.model_json_schema() if "gateway.yaml" in words else plan_schema()
        return _has_path(schema, schema, path) or second in (sections().get(first) or ())
    return True


def _takes(key: str, written: str) -> bool:
    """Return whether some plan key of this name takes a value that is written as one word, or as a map."""
    if not re.fullmatch(r"[a-z0-9_.]+|\{.+\}", written) or re.search(f"[A-Z]|{HOLE}", written):
        return True
    value, shared = yaml.safe_load(re.sub(r"\bon:", '"on":', written)), {"$defs": plan_schema()["$defs"]}
    errors = (
        jsonschema.Draft202012Validator(schema | shared).iter_errors(value) for schema in plan_keys()[key]
    )
    return any(all(error.validator == "required" for error in found) for found in errors)


def wrong_names(words: str, is_hint: bool) -> Iterator[str]:
    """Yield each key, value, setting, variable and Python name that does not exist."""
    yield from (name for name in re.findall(r"\bAIP_[A-Z_]*[A-Z]\b", words) if name not in variables())
    for key, value in re.findall(r"`(?:\w+\.)*([a-z_]+): ([^`]*)`", words):
        types = file_keys().get(key, "")
        is_of_file = (
            key in sections() or repr(value) in types or (value in ("true", "false") and "bool" in types)
        )
        if not (is_of_file or (_takes(key, value) if key in plan_keys() else key in file_keys())):
            yield f"{key}: {value}"
    for owner, key in re.findall(r"\b(model|task|trigger|schedule)'s `([a-z_.]+)`", words):
        if not _has_path(plan_schema(), plan_schema(), [f"{owner}s", "NAME", *key.split(".")]):
            yield f"{owner}'s `{key}`"
    if not is_hint:
        return
    words = re.sub(
        r"under the logger \S+|\{\w+\}|(?<=: )\w+`", "", words
    )  # Loggers, placeholders and values are no keys.
    yield from (
        name
        for name in re.findall(r"(?<![\w./@-])[a-z_]+(?:\.[A-Za-z_]+)+", words)
        if not _exists(name, words)
    )
    for name, after in re.findall(r"(?<![\w./-])([a-z]+(?:_[a-z0-9]+)+)\b(=|\(|[./]\w)?", words):
        # A plan writes `timeout`, and only Python and the stored settings call it `timeout_s`.
        is_stored_form = not after and name.removesuffix("_s") in plan_keys()
        is_known = name in file_keys() or name in python_names() or after[:1] in (".", "/")
        if name not in plan_keys() and (is_stored_form or not is_known):
            yield name


def faults(words: str, *, is_hint: bool = True) -> list[str]:
    return [*wrong_commands(words, is_hint), *wrong_names(words, is_hint)]
