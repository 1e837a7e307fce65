"""Makes docs/reference/plan-keys.md from the declarations of the keys in `aip/orchestration/parse`."""

from __future__ import annotations

import re
from collections.abc import Mapping

from aip.orchestration.parse.agents import A2A_CONFIG
from aip.orchestration.parse.plan_file import PLAN
from aip.orchestration.parse.plan_schema import description_of
from aip.orchestration.parse.reader import Key, ValueType

HEAD = """\
# Plan keys

These are all keys of a plan. Editors show the same texts with the schema that `aip plan schema` prints.
[Plans](plans.md) explains how the keys work together, and has [an example of each](plans.md#every-key-in-one-plan).

A duration looks like `250ms`, `1h30m` or `7d`, and a size like `64Mi`. In a heading, `NAME` stands for a name that you choose.
"""
TOP = "The top level"


def tables() -> dict[str, Mapping[str, Key]]:
    """Return the keys of each map of a plan by its path. A map whose keys an earlier one has is left out."""
    found: dict[str, Mapping[str, Key]] = {}

    def add(path: str, declared: ValueType) -> None:
        if declared.item:
            add(f"{path}[]" if declared.schema["type"] == "array" else f"{path}.NAME", declared.item)
        elif declared.keys and not _heading_of(declared, found):
            found[path or TOP] = declared.keys
            for name, key in declared.keys.items():
                add(f"{path}.{name}".lstrip("."), key.type)

    add("", PLAN)
    add("The config of an A2A agent", A2A_CONFIG)
    return found


def _heading_of(declared: ValueType, found: Mapping[str, Mapping[str, Key]]) -> str:
    """Return the heading of the table that has the keys of a map or of its entries, or "" if there is none."""
    wanted = (declared.item or declared).keys.items()
    return next((path for path, keys in found.items() if wanted and wanted <= keys.items()), "")


def page() -> str:
    lines, found = [HEAD], tables()
    for path, keys in found.items():
        lines += [f"## {path}", "", "| key | value | meaning |", "|---|---|---|"]
        for name, key in keys.items():
            value = key.type.name
            if heading := _heading_of(key.type, found):
                anchor = re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))
                value = f"[{value}](#{anchor})"
            lines.append(
                f"| `{name}` | {value} | {'Required. ' if key.required else ''}{description_of(key)} |"
            )
        lines.append("")
    return "\n".join(lines)
