"""Reads the public surface of AIP: commands, routes, keys, codes, metrics and audit kinds.

`surface.json` is what it read at commit 251e56f4, and `test_surface.py` compares that with today's. For a later release, run this
in a checkout of it:

    PYTHONPATH=. python tests/surface/surface.py > surface.json
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import pkgutil
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from click.testing import CliRunner

ROOT = Path(__file__).parents[2]

# The first words of what the audit log calls its entries.
AUDIT_SUBJECTS = [
    "agent",
    "artifacts",
    "audit",
    "bank",
    "border",
    "budget",
    "cell",
    "clock",
    "consensus",
    "council",
    "credential",
    "effect",
    "gate",
    "gateway",
    "home",
    "keys",
    "kill",
    "lease",
    "message",
    "node",
    "notify",
    "policy",
    "process",
    "project",
    "registry",
    "role",
    "run",
    "schedule",
    "settings",
    "site",
    "speaker",
    "supervisor",
    "tell",
    "upgrade",
    "webhook",
]

NO_METRICS = {
    "aip_guest_turn",
    "aip_is_new_share",
    "aip_message",
    "aip_query",
    "aip_reins",
    "aip_schema_steps",
    "aip_starting_tool",
    "aip_test_",
    "aip_top",
    "aip_turn",
    "aip_turn_limits",
}


def signature(function: Any) -> list[list[Any]]:
    """Name, kind and whether it may be left out, of each parameter."""
    return [
        [one.name, one.kind.name, one.default is not one.empty or one.kind.name.startswith("VAR_")]
        for one in inspect.signature(function).parameters.values()
    ]


def commands() -> dict[str, dict[str, Any]]:
    """Options and arguments of every command, by its path."""
    from aip.cli.main import aip

    found: dict[str, dict[str, Any]] = {}

    def walk(path: str, command: click.Command) -> None:
        options = [one for one in command.params if isinstance(one, click.Option)]
        found[path] = {
            "options": sorted(word for one in options for word in (*one.opts, *one.secondary_opts)),
            "arguments": [
                [one.name, one.required, one.nargs]
                for one in command.params
                if isinstance(one, click.Argument)
            ],
            "choices": {
                one.opts[0]: sorted(map(str, one.type.choices))
                for one in options
                if isinstance(one.type, click.Choice)
            },
        }
        if isinstance(command, click.Group):
            for name, inner in command.commands.items():
                walk(f"{path} {name}", inner)

    walk("aip", aip)
    return found


def printed(*words: str) -> str:
    from aip.cli.main import aip

    with tempfile.TemporaryDirectory() as home:
        done = CliRunner().invoke(aip, list(words), env={"AIP_HOME": home})
    assert done.exit_code == 0, done.output
    return done.stdout


def plan_keys() -> list[str]:
    """Where the JSON Schema of plans allows which key, without the names of its definitions."""
    schema = json.loads(printed("plan", "schema"))
    found = set()

    def walk(node: Any, path: str, seen: tuple[str, ...]) -> None:
        if isinstance(node, list):
            for one in node:
                walk(one, path, seen)
        elif isinstance(node, dict):
            reference = node.get("$ref", "")
            if reference and reference not in seen:
                target: Any = schema
                for part in reference.removeprefix("#/").split("/"):
                    target = target[part]
                walk(target, path, (*seen, reference))
            for key, inner in node.get("properties", {}).items():
                found.add(f"{path}.{key}".lstrip("."))
                walk(inner, f"{path}.{key}", seen)
            for key in ("anyOf", "oneOf", "allOf"):
                walk(node.get(key), path, seen)
            for key in ("items", "additionalProperties"):
                walk(node.get(key), f"{path}.*", seen)
            for inner in node.get("patternProperties", {}).values():
                walk(inner, f"{path}.*", seen)

    walk(schema, "", ())
    return sorted(found)


def settings() -> list[str]:
    """The keys of aip.yaml."""
    return sorted(row["setting"] for row in json.loads(printed("settings", "show", "-o", "json")))


def modules(package: str) -> Iterator[Any]:
    """Every module of a package, imported."""
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        if not found.name.endswith("__main__"):
            yield importlib.import_module(found.name)


def routes() -> list[str]:
    """Each path of the gateway, with a method that it takes."""
    from aip.storage.settings import Home

    application = next(one.application for one in modules("aip.gateway") if hasattr(one, "application"))

    def walk(these: Any, prefix: str) -> Iterator[str]:
        for route in these:
            if inner := getattr(route, "routes", None):
                yield from walk(inner, prefix + route.path)
            else:
                for method in route.methods or ():
                    yield f"{method} {prefix}{route.path}"

    with tempfile.TemporaryDirectory() as home:
        return sorted(walk(application(Home(Path(home))).routes, ""))


def errors() -> dict[str, list[Any]]:
    """Whether a retry can help, and the exit code of a command that ends with it, by the error's code."""
    from aip.cli.main import aip
    from aip.errors import AIPError, ErrorRecord, from_record

    def exit_code(code: str) -> int:
        def fail() -> None:
            raise from_record(ErrorRecord(code, "it failed"))

        aip.add_command(click.Command("fail", callback=fail))
        try:
            return CliRunner().invoke(aip, ["fail"]).exit_code
        finally:
            del aip.commands["fail"]

    list(modules("aip"))
    return {
        code: [one.retryable, exit_code(code)]
        for code, one in sorted(AIPError.by_code.items())
        if one.__module__.partition(".")[0] == "aip"
    }


def words() -> set[str]:
    """Every string of the product's source, also those between the fields of an f-string."""
    found = set()
    for folder in ("aip", "actors"):
        for path in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, ast.Constant) and isinstance(node.value, str):
                    found.add(node.value)
    return found


def main() -> None:
    said, codes = words(), errors()
    kind = re.compile(rf"({'|'.join(AUDIT_SUBJECTS)})\.[a-z_]*[a-z]")
    files = re.compile(r".*\.(json|jsonl|yaml|py|key|vkey|crt|log|lock|checkpoint|segment|logs|question)")
    surface = {
        "commands": commands(),
        "exit_codes": sorted({exit_code for _, exit_code in codes.values()}),
        "routes": routes(),
        "plan_keys": plan_keys(),
        "settings": settings(),
        "errors": codes,
        "metrics": sorted(one for one in said if re.fullmatch(r"aip_[a-z_]+", one) and one not in NO_METRICS),
        "audit_kinds": sorted(
            one for one in said if kind.fullmatch(one) and one not in codes and not files.fullmatch(one)
        ),
    }
    json.dump(surface, sys.stdout, indent=1, ensure_ascii=False)


if __name__ == "__main__":
    main()
