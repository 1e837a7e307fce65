"""Reads and validates `AIP_HOME/aip.yaml`, the platform's settings file.

Each section has its own pydantic model. This example has the sections `kill` and `audit`:

    kill:
      reset_signers: 3
    audit: {keep_messages_mib: 4096}

    to read a section     section(home, "kill", KillSettings)
    to add a section      write a `Section` model whose fields each have a default and a description, and list it in `SECTIONS`.
                          `aip settings`, configs/aip.yaml and the tests then include it

Nothing in the file is ignored. An unknown section or setting is an error, which shows the line and the most similar known name.
A value out of range and a duplicate key are errors too. A wrong value in one section leaves the other sections readable. So a
mistake in `notify` does not reset the kill switch to its defaults. Defaults apply to a missing file and to omitted settings.
`sample` lists the defaults (configs/aip.yaml).

The code that reads a section decides when a change takes effect. Changes to `limits` apply at the next start, and all others
within a second (`actors/records/live_settings.py`).
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import yaml
from pydantic import BaseModel, ConfigDict, ValidationError

from ...base.formats.text_file import NotText, decoded, nearest, quoted_kind, stray_in
from ...errors import UsageError
from . import Home

FILE = "aip.yaml"
FILE_BYTES_MAX = 256 * 2**10  # The file is written by hand, so a larger one is probably the wrong file.
DEPTH_MAX = 20  # libyaml's loader recurses without a limit, so deep nesting would crash the process.
PROBLEMS_MAX = 100
# The import path of each section's model, so that a reader imports only the model that it needs.
SECTIONS: Mapping[str, str] = {
    "limits": "aip.storage.settings.limits:LimitSettings",
    "kill": "aip.governance.kill.settings:KillSettings",
    "notify": "aip.governance.notify.settings:NotifySettings",
    "audit": "aip.governance.audit.settings:AuditSettings",
    "retention": "aip.storage.settings.retention:RetentionSettings",
    "backups": "aip.storage.settings.backups:BackupSettings",
    "site": "aip.governance.kill.site:SiteSettings",
    "opa": "aip.governance.policy.opa_client:OpaSettings",
    "memory": "aip.memory.settings:MemorySettings",
    "at_rest": "aip.storage.at_rest.settings:AtRestSettings",
    "nodes": "aip.compute.attestation.settings:NodeSettings",
    "proxy": "aip.governance.effects.proxy:ProxySettings",
    "facilitator": "aip.protocols.x402.settings:FacilitatorSettings",
    "consensus": "aip.consensus.settings:ConsensusSettings",
}
# Sections that older versions read from separate files, such as kill.yaml.
ONCE_FILES = frozenset({"kill", "notify", "audit"})
# For each pydantic error type: a description of the expected value, and its Python types.
_PLAIN: Mapping[str, tuple[str, tuple[type, ...]]] = {
    "int_type": ("a whole number", (int,)),
    "float_type": ("a number", (int, float)),
    "bool_type": ("true or false", (bool,)),
}
KeyPath = tuple[str | int, ...]
Place = tuple[int, int]  # The 1-based line and column.
M = TypeVar("M", bound="Section")
B = TypeVar("B", bound=BaseModel)


class Section(BaseModel):
    """A section, or a part of one. Strict: neither `true` nor a text is taken for a number."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class SettingsInvalid(UsageError):
    """aip.yaml has errors. `details["problems"]` lists all of them, each with its place."""

    code = "settings.invalid"
    default_hint = "`aip settings sample` shows every setting"


@dataclass(frozen=True, slots=True)
class Problem:
    where: str
    message: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed settings file: its plain values, and the position of each key and value."""

    path: Path
    values: dict[str, Any] = field(default_factory=dict)
    keys: dict[KeyPath, Place] = field(default_factory=dict)
    places: dict[KeyPath, Place] = field(default_factory=dict)

    def where(self, path: KeyPath, *, key: bool = False) -> str:
        """Return FILE:LINE:COLUMN of a value or its key, or of its nearest ancestor that the file contains."""
        positions = self.keys if key else self.places
        while path and path not in positions:
            path = path[:-1]
        line, column = positions.get(path, (1, 1))
        return f"{self.path}:{line}:{column}"


def section(home: Home, name: str, model: type[M]) -> M:
    """Read the section `name` of aip.yaml, and validate it as `model`.

    Raises `SettingsInvalid` if the section has an error. Invalid YAML or an unknown section raises it too, since either could
    hide this section.
    """
    document = read(home)
    settings, problems = _validated(home, document, name, model)
    if settings is None:
        raise invalid(problems)
    return settings


def check(home: Home) -> dict[str, Section]:
    """Read all sections. Raises `SettingsInvalid` with the problems of all of them."""
    document = read(home)
    sections: dict[str, Section] = {}
    problems: list[Problem] = []
    for name in SECTIONS:
        settings, wrong = _validated(home, document, name, model_of(name))
        problems += wrong
        if settings is not None:
            sections[name] = settings
    if problems:
        raise invalid(problems)
    return sections


def flat(values: Mapping[str, Any], before: str = "") -> dict[str, Any]:
    """Flatten settings to dotted paths such as `triggers.spend_rate.level`. An empty map counts as a value."""
    flattened: dict[str, Any] = {}
    for key, value in values.items():
        flattened |= (
            flat(value, f"{before}{key}.") if isinstance(value, dict) and value else {f"{before}{key}": value}
        )
    return flattened


def model_of(name: str) -> type[Section]:
    module, _, kind = SECTIONS[name].partition(":")
    model: type[Section] = getattr(importlib.import_module(module), kind)
    return model


def invalid(problems: list[Problem]) -> SettingsInvalid:
    first = problems[0]
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    listed = [
        {"where": item.where, "message": item.message, "hint": item.hint} for item in problems[:PROBLEMS_MAX]
    ]
    rest = {"problems": listed} if more else {}
    return SettingsInvalid(f"{first.where}: {first.message}{more}", hint=first.hint, **rest)


# Parsing text into values with positions


def read(home: Home) -> Document:
    """Parse aip.yaml. Raises `SettingsInvalid` for invalid YAML, a duplicate key or an unknown section."""
    return _read(home.root / FILE, SECTIONS)


def read_other(path: Path, models: Mapping[str, type[Section]]) -> dict[str, Section]:
    """Read and validate the sections of another settings file. Raises `SettingsInvalid` with all its problems."""
    document = _read(path, models)
    found = {name: _validated(Home(path.parent), document, name, models[name]) for name in document.values}
    if problems := [problem for _, wrong in found.values() for problem in wrong]:
        raise invalid(problems)
    return {name: section for name, (section, _) in found.items() if section is not None}


def read_whole(path: Path, model: type[B], size_bytes_max: int) -> B:
    """Validate a whole YAML file, which may use aliases, as one model. Raises `SettingsInvalid` with all its problems."""
    document = _read(path, model.model_fields, size_bytes_max, aliases=True)
    try:
        return model.model_validate(document.values)
    except ValidationError as error:
        raise invalid(_problems(document, (), model, error)) from None


def _read(
    path: Path, sections: Collection[str], size_bytes_max: int = FILE_BYTES_MAX, *, aliases: bool = False
) -> Document:
    try:
        with path.open("rb") as file:
            text = file.read(size_bytes_max + 1)
    except FileNotFoundError:
        return Document(path)
    except OSError as error:
        raise invalid([Problem(str(path), f"cannot be read: {error.strerror}")]) from None
    if len(text) > size_bytes_max:
        raise invalid([Problem(str(path), f"has more than {size_bytes_max} bytes")])
    document = Document(path)
    problems = list(_fill(document, text, sections, aliases))
    if problems:
        raise invalid(problems)
    return document


def _fill(document: Document, data: bytes, sections: Collection[str], aliases: bool) -> Iterator[Problem]:
    try:
        text = decoded(data)
    except NotText as error:
        yield Problem(f"{document.path}:{error.line}:{error.column}", error.message, error.hint)
        return
    try:
        _refuse_unfit(document.path, text, aliases)
        loader = yaml.CSafeLoader(text)
        try:
            root = loader.get_single_node()
            if root is None or root.tag == "tag:yaml.org,2002:null":
                return
            if not isinstance(root, yaml.MappingNode):
                place = _at(document.path, root.start_mark)
                yield _stray(document.path, text, [root.start_mark]) or Problem(
                    place, "the file must be a map of sections"
                )
                return
            yield from _places(document, root, (), set())
            document.values.update(loader.construct_document(root))
        finally:
            loader.dispose()
    except yaml.MarkedYAMLError as error:
        marks = [mark for mark in (error.context_mark, error.problem_mark) if mark]
        place = _at(document.path, marks[-1] if marks else None)
        yield _stray(document.path, text, marks) or Problem(place, error.problem or "invalid YAML")
        return
    except (yaml.YAMLError, ValueError) as error:
        yield Problem(str(document.path), f"invalid YAML: {' '.join(str(error).split())[:200]}")
        return
    for name in document.values:
        if name not in sections:
            hint = nearest(str(name), sections) or f"the sections are {', '.join(sections)}"
            yield Problem(document.where((name,), key=True), f"there is no section `{name}`", hint)


def _stray(path: Path, text: str, marks: list[Any]) -> Problem | None:
    """Return a `Problem` if a YAML error's line has a look-alike character, such as a curly quote. `marks` locate the error."""
    lines = text.split("\n")
    # Check the error's line and the one before, since YAML reports a missing colon one line late. `mark.line` is 0-based.
    for line in sorted({line for mark in marks for line in (mark.line, mark.line + 1)}):
        if (odd := stray_in(lines, line)) is not None:
            return Problem(f"{path}:{line}:{odd.column}", f"here is {odd.message}", odd.hint)
    return None


def _refuse_unfit(path: Path, text: str, aliases: bool) -> None:
    """Raise `SettingsInvalid` for excessive nesting or forbidden aliases, before the loader sees them."""
    depth = 0
    for event in yaml.parse(text, Loader=yaml.CSafeLoader):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > DEPTH_MAX:
            raise invalid([Problem(_at(path, event.start_mark), f"nested deeper than {DEPTH_MAX}")])
        if isinstance(event, yaml.AliasEvent) and not aliases:
            raise invalid(
                [Problem(_at(path, event.start_mark), "aliases are not supported: write the value again")]
            )


def _places(document: Document, node: yaml.Node, path: KeyPath, seen: set[yaml.Node]) -> Iterator[Problem]:
    """Record the positions of all keys and values, and report duplicate keys. Aliases may be cyclic, and are not followed."""
    document.places[path] = (node.start_mark.line + 1, node.start_mark.column + 1)
    if node in seen:
        return
    seen.add(node)
    if isinstance(node, yaml.SequenceNode):
        for number, item in enumerate(node.value):
            yield from _places(document, item, (*path, number), seen)
    elif isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            inner = (*path, str(key.value))
            if inner in document.keys:
                line = document.keys[inner][0]
                message = f"`{key.value}` occurs twice"
                yield Problem(_at(document.path, key.start_mark), message, f"the first is in line {line}")
            else:
                document.keys[inner] = (key.start_mark.line + 1, key.start_mark.column + 1)
                yield from _places(document, value, inner, seen)


def _at(path: Path, mark: Any) -> str:
    return f"{path}:{mark.line + 1}:{mark.column + 1}" if mark else str(path)


# From values to a section -----------------------------------------------------------------------------------------------


def _validated(home: Home, document: Document, name: str, model: type[M]) -> tuple[M | None, list[Problem]]:
    old = home.root / f"{name}.yaml"
    if name in ONCE_FILES and old.exists():
        hint = f"move what it says under `{name}:` in {document.path}, and remove it"
        return None, [Problem(str(old), "this file is no longer read", hint)]
    value = document.values.get(name)
    try:
        return model.model_validate({} if value is None else value), []
    except ValidationError as error:
        return None, _problems(document, (name,), model, error)


def _problems(
    document: Document, start: KeyPath, model: type[BaseModel], error: ValidationError
) -> list[Problem]:
    shape = Shape(model)
    # Report unknown names before missing ones, since an unknown name is usually a misspelling of the missing one.
    details = sorted(error.errors(include_url=False), key=lambda detail: detail["type"] == "missing")
    return [_problem(document, start, shape, detail) for detail in details[:PROBLEMS_MAX]]


def _problem(document: Document, start: KeyPath, shape: Shape, error: Any) -> Problem:
    kind, inner = error["type"], tuple(error["loc"])
    path, dotted = (*start, *inner), ".".join(map(str, (*start, *inner)))
    if kind == "extra_forbidden":
        names = shape.at(inner[:-1]).get("properties", {})
        hint = nearest(str(inner[-1]), names) or f"there are {', '.join(names)}"
        around = ".".join(map(str, path[:-1]))
        return Problem(document.where(path, key=True), f"`{around}` has no setting `{inner[-1]}`", hint)
    if kind == "missing":
        return Problem(document.where(path, key=True), f"`{dotted}` is missing")
    place, schema = document.where(path), shape.at(inner)
    if kind in ("model_type", "dict_type"):
        return Problem(place, f"`{dotted}` must be a map")
    if kind in ("list_type", "tuple_type"):
        return Problem(place, f"`{dotted}` must be a list")
    if kind in _PLAIN and isinstance(error["input"], str):
        wanted, types = _PLAIN[kind]
        limits = f" ({bounds(schema)})" if bounds(schema) else ""
        hint = "remove the quotes around it" if quoted_kind(error["input"]) in types else ""
        return Problem(place, f"`{dotted}` is a text, and must be {wanted}{limits}", hint)
    if range_ := bounds(schema):
        # Only numbers are echoed, since a string may be a misplaced secret.
        is_number = isinstance(error["input"], int | float) and not isinstance(error["input"], bool)
        given = f" is {error['input']}; it" if is_number else ""
        return Problem(place, f"`{dotted}`{given} must be {range_}")
    message = error["msg"].removeprefix("Value error, ")
    return Problem(place, f"`{dotted}`: {message[:1].lower()}{message[1:]}")


class Shape:
    """Looks up parts of a model's JSON Schema by the path of a value."""

    def __init__(self, model: type[BaseModel]) -> None:
        self._whole = model.model_json_schema()

    def at(self, path: KeyPath) -> dict[str, Any]:
        """Return the schema of the value at this path, or an empty schema if there is none."""
        here = self.resolved(self._whole)
        for part in path:
            inner = here.get("properties", {}).get(part) or here.get("additionalProperties")
            inner = inner or here.get("items")
            here = self.resolved(inner) if isinstance(inner, dict) else {}
        return here

    def resolved(self, schema: dict[str, Any]) -> dict[str, Any]:
        """Resolve a schema's references, and reduce `X | None` to X. Keys beside a reference override its target's."""
        merged = dict(schema)
        while "$ref" in merged or "anyOf" in merged:
            if "$ref" in merged:
                inner = self._whole["$defs"][merged.pop("$ref").rpartition("/")[2]]
            else:
                inner = next(branch for branch in merged.pop("anyOf") if branch.get("type") != "null")
            merged = {**inner, **merged}
        return merged


def bounds(schema: Mapping[str, Any]) -> str:
    """Describe the allowed values, such as `1 to 16` or `one of a, b`. Return "" if there is no limit."""
    if options := schema.get("enum"):
        return f"one of {', '.join(map(str, options))}"
    low, high = schema.get("minimum"), schema.get("maximum")
    if low is not None and high is not None:
        return f"{number(low)} to {number(high)}"
    parts = [
        f"{words} {number(schema[key])}"
        for key, words in (
            ("exclusiveMinimum", "more than"),
            ("minimum", "at least"),
            ("exclusiveMaximum", "less than"),
            ("maximum", "at most"),
        )
        if key in schema
    ]
    return ", ".join(parts)


def number(value: float) -> str:
    return str(int(value)) if value == int(value) else str(value)


# The sample -------------------------------------------------------------------------------------------------------------


COMMENT_COLUMN = 40
HEAD = """\
# Every setting of a platform, with its default. Copy this file to AIP_HOME/aip.yaml (~/.aip/aip.yaml), remove the `#` from
# the lines that you change and from their section, and run `aip settings check`.
# A name ends in its unit: _s are seconds, _bytes_max bytes. `aip settings show` prints the settings in force.
"""


def sample() -> str:
    """Return a commented-out settings file with every default, as in configs/aip.yaml and `aip settings sample`.

    It is generated from the models that read aip.yaml. Removing the leading `#` from a setting's line gives its default, or an
    example if it has no default.
    """
    return (
        "\n".join([HEAD, *(line for name in SECTIONS for line in (*_section(name), ""))]).rstrip("\n") + "\n"
    )


def _section(name: str) -> Iterator[str]:
    shape = Shape(model_of(name))
    whole = shape.at(())
    yield "# " + " ".join(whole["description"].split())
    yield f"#{name}:"
    yield from _settings(shape, whole, {}, 1)
    if "additionalProperties" in whole and (examples := whole.get("examples")):
        yield from _entries(shape, whole, examples[0], 1)


def _settings(shape: Shape, schema: dict[str, Any], given: dict[str, Any], depth: int) -> Iterator[str]:
    """Yield the sample lines for the settings of a map. The example values in `given` override the defaults."""
    for key, property_ in schema["properties"].items():
        sub = shape.resolved(property_)
        value = given.get(key, next(iter(sub.get("examples", ())), sub.get("default", {})))
        if "properties" in sub:
            if key in given or ("default" in property_ and property_["default"] is not None):
                yield _line(depth, f"{key}:", sub.get("description", ""))
                yield from _settings(shape, sub, given.get(key, {}), depth + 1)
        elif isinstance(inner := sub.get("additionalProperties"), dict) and "$ref" in inner and value:
            yield _line(depth, f"{key}:", sub["description"])
            yield from _entries(shape, sub, value, depth + 1)
        else:
            range_ = bounds(sub)
            yield _line(
                depth, f"{key}: {_written(value)}", sub["description"] + (f" [{range_}]" if range_ else "")
            )


def _entries(shape: Shape, schema: dict[str, Any], examples: dict[str, Any], depth: int) -> Iterator[str]:
    """Yield the sample lines for a map whose keys the user chooses."""
    inner = shape.resolved(schema["additionalProperties"])
    for name, example in examples.items():
        yield _line(depth, f"{name}:", inner["description"])
        yield from _settings(shape, inner, example, depth + 1)


def _line(depth: int, text: str, meaning: str) -> str:
    line = f"#{'  ' * depth}{text}"
    return f"{line:<{COMMENT_COLUMN}}  # {' '.join(meaning.split())}" if meaning else line


def _written(value: Any) -> str:
    """Format a value as YAML, without unnecessary quotes."""
    if isinstance(value, float) and value == int(value):
        return str(int(value))
    if isinstance(value, str) and value and value.replace("-", "").replace(".", "").isalnum():
        return value
    return "" if value is None else json.dumps(value, ensure_ascii=False)
