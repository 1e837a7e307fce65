"""Data files of a policy bundle, parsed as OPA parses them: `data.json`, and `data.yaml` or `data.yml`.

OPA turns YAML into JSON first (`util.Unmarshal`, which uses sigs.k8s.io/yaml over go-yaml v2), and so does `json_of_yaml`. Some
of the consequences may surprise:

    yes no on off y n    are true and false, as keys too, which then read "true" and "false"; quote a country code `no`
    017 0x1F 1_000       are numbers (15, 31, 1000); `08` is 8, `1e3` is 1000, `12:30` is a text
    2026-01-31           is a text

A duplicate key and a second document are refused, since OPA would silently lose data. Merge keys (`<<`), tags other than
`!!str`, and keys that are null or fractions are refused too.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import yaml

from .decision import BundleRejected

DATA_FILES = ("data.json", "data.yaml", "data.yml")
DATA_DEPTH_MAX = 64  # The same limit as for payloads. Deeper JSON could exhaust a recursive parser.
# This fits 100,000 blocked names. Such YAML takes about a second to parse, ten times as long as JSON.
YAML_BYTES_MAX = 4 * 2**20
# The maximum amount of text that YAML aliases may repeat, since a few lines can expand to gigabytes.
ALIASED_CHARS_MAX = 4 * 2**20

_WORDS = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), "null"),
    **dict.fromkeys(("y", "Y", "yes", "Yes", "YES", "true", "True", "TRUE", "on", "On", "ON"), "true"),
    **dict.fromkeys(("n", "N", "no", "No", "NO", "false", "False", "FALSE", "off", "Off", "OFF"), "false"),
}
_ENDLESS = re.compile(r"[-+]?\.(inf|Inf|INF)\Z|\.(nan|NaN|NAN)\Z")
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO]?[0-7]+|0[bB][01]+|0|[1-9][0-9]*)\Z")
_NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?\Z")


def parse(name: str, body: bytes) -> Any:
    """Parse a JSON or YAML data file. Raises `BundleRejected`."""
    if name.lower().endswith((".yaml", ".yml")):
        body = json_of_yaml(name, body)
    try:
        value = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise BundleRejected(f"{name} is not JSON: {error}") from error
    _check_depth(name, value, DATA_DEPTH_MAX)
    return value


def _check_depth(name: str, value: Any, left: int) -> None:
    if left == 0:
        raise BundleRejected(f"{name} is nested more than {DATA_DEPTH_MAX} deep")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_depth(name, item, left - 1)


@dataclass(slots=True)
class _OpenCollection:
    """A YAML map or list that is still being parsed. `parts` holds JSON texts; for a map, keys and values alternate."""

    is_map: bool
    anchor: str | None
    parts: list[str] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)

    def text(self) -> str:
        if not self.is_map:
            return f"[{','.join(self.parts)}]"
        pairs = zip(self.parts[::2], self.parts[1::2], strict=True)
        return f"{{{','.join(f'{key}:{value}' for key, value in pairs)}}}"


def json_of_yaml(name: str, body: bytes) -> bytes:
    """Convert YAML to the JSON that OPA would produce, with numbers formatted as in Go. Raises `BundleRejected`."""
    if len(body) > YAML_BYTES_MAX:
        raise BundleRejected(f"{name} is larger than {YAML_BYTES_MAX} bytes", hint="write it as data.json")
    body = body.removeprefix(b"\xef\xbb\xbf")
    try:
        json.loads(body)
    except ValueError, RecursionError:
        pass
    else:
        return body  # The YAML is already valid JSON, whose numbers OPA keeps as written.
    try:
        return _converted(name, body).encode()
    except yaml.MarkedYAMLError as error:
        raise _refused(name, error.problem_mark, f"not YAML: {error.problem}") from error
    except (yaml.YAMLError, ValueError) as error:
        raise BundleRejected(f"{name} is not YAML: {' '.join(str(error).split())[:200]}") from error


def _converted(name: str, body: bytes) -> str:
    """Convert YAML to JSON event by event, since libyaml's own loader recurses on deep nesting until the process crashes."""
    opened = [_OpenCollection(is_map=False, anchor=None)]  # This outermost list receives the file's value.
    anchors: dict[str, str] = {}
    aliased_chars = 0
    for event in yaml.parse(body, Loader=yaml.CSafeLoader):
        match event:
            case yaml.MappingStartEvent() | yaml.SequenceStartEvent():
                if event.tag:
                    raise _refused(name, event.start_mark, f"the tag {event.tag} is not supported")
                if len(opened) > DATA_DEPTH_MAX:
                    raise _refused(name, event.start_mark, f"nested more than {DATA_DEPTH_MAX} deep")
                opened.append(_OpenCollection(isinstance(event, yaml.MappingStartEvent), event.anchor))
                continue
            case yaml.MappingEndEvent() | yaml.SequenceEndEvent():
                done = opened.pop()
                anchor, text = done.anchor, done.text()
            case yaml.AliasEvent():
                if event.anchor not in anchors:
                    raise _refused(
                        name, event.start_mark, f"no anchor &{event.anchor} is defined before this alias"
                    )
                anchor, text = None, anchors[event.anchor]
                aliased_chars += len(text)
                if aliased_chars > ALIASED_CHARS_MAX:
                    raise _refused(name, event.start_mark, "aliases repeat too much: write it as data.json")
            case yaml.ScalarEvent():
                anchor, text = event.anchor, _scalar(name, event)
            case yaml.DocumentStartEvent() if opened[0].parts:
                raise _refused(
                    name, event.start_mark, "a second document begins here: OPA reads only the first"
                )
            case _:
                continue
        if anchor:
            anchors[anchor] = text
        parent = opened[-1]
        if parent.is_map and len(parent.parts) % 2 == 0:
            text = _key(name, event, text)
            if text in parent.keys:
                raise _refused(name, event.start_mark, f"the key {text} appears here for the second time")
            parent.keys.add(text)
        parent.parts.append(text)
    return opened[0].parts[0] if opened[0].parts else "null"


def _key(name: str, event: yaml.Event, text: str) -> str:
    if isinstance(event, yaml.ScalarEvent) and event.value == "<<" and event.implicit[0]:
        raise _refused(
            name, event.start_mark, "merge keys (<<) are not supported: write out the merged entries"
        )
    if text.startswith('"'):
        return text
    if text in ("true", "false") or (isinstance(event, yaml.ScalarEvent) and _whole(event.value)):
        return f'"{text}"'
    raise _refused(name, event.start_mark, f"{text[:40]} cannot be a key: write it in quotes")


def _scalar(name: str, event: yaml.ScalarEvent) -> str:
    tag, value = event.tag, event.value
    if tag not in (None, "!", "tag:yaml.org,2002:str"):
        raise _refused(name, event.start_mark, f"the tag {tag} is not supported: write the value without it")
    if tag or not event.implicit[0]:
        return json.dumps(value, ensure_ascii=False)
    if value in _WORDS:
        return _WORDS[value]
    if _ENDLESS.match(value):
        raise _refused(name, event.start_mark, f"JSON has no number {value}")
    return _number(value) or json.dumps(value, ensure_ascii=False)


def _number(value: str) -> str:
    """Parse a scalar as a number like go-yaml v2 (`resolve.go`) and format it like Go's `encoding/json`.

    Returns "" if go-yaml would read it as a string.
    """
    if integer := _whole(value):
        return integer
    digits = value.replace("_", "")
    if not _NUMBER.match(digits) or value[0] == "_":
        return ""
    try:
        # go-yaml strips underscores, except from a number like `.5`, where they are valid only between digits.
        number = float(value if value[0] == "." else digits)
    except ValueError:
        return ""
    if abs(number) == float("inf"):
        return ""
    if number and not 1e-6 <= abs(number) < 1e21:
        return repr(number).replace("e-0", "e-")
    return f"{Decimal(repr(number)):f}".removesuffix(".0")


def _whole(value: str) -> str:
    digits = value.replace("_", "")
    if not _INTEGER.match(digits) or value[0] == "_":
        return ""
    number = int(digits, 8 if re.match(r"[-+]?0[0-7]", digits) else 0)
    return str(number) if -(2**63) <= number < 2**64 else ""  # Go reads a larger integer as a float.


def _refused(name: str, mark: Any, problem: str) -> BundleRejected:
    place = f"{name}:{mark.line + 1}:{mark.column + 1}" if mark else name
    return BundleRejected(f"{place}: {problem}")
