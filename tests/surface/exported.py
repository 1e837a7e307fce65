"""Reads the names of `aip/public_api.py`, with the signatures of their functions, constructors and methods, and their defaults.

`exported.json` is what it read at commit 251e56f4. For a later release, run this in a checkout of it:

    PYTHONPATH=. python tests/surface/exported.py > exported.json
"""

from __future__ import annotations

import importlib
import inspect
import json
from typing import Any, is_typeddict

from surface import signature

from aip import public_api


def call_of(function: Any) -> dict[str, Any]:
    """The parameters of a function, and those of its defaults that are plain values."""
    defaults = {
        one.name: one.default
        for one in inspect.signature(function).parameters.values()
        if one.default is None or isinstance(one.default, bool | int | float | str)
    }
    return {"parameters": signature(function), "defaults": defaults}


def shape_of(value: Any) -> dict[str, Any]:
    """The members of a name: a call for each method, None for an attribute or key. `()` is the call of the name itself."""
    if is_typeddict(value):
        return dict.fromkeys(value.__annotations__)
    if not inspect.isclass(value):
        return {"()": call_of(value)} if inspect.isfunction(value) else {}
    found: dict[str, Any] = {}
    for base in reversed(value.__mro__):
        if base.__module__.partition(".")[0] == "aip":
            for name, member in vars(base).items():
                function = getattr(member, "__func__", member)
                if not name.startswith("_"):
                    found[name] = call_of(function) if inspect.isfunction(function) else None
    if inspect.isfunction(value.__init__) or hasattr(value, "__struct_fields__"):
        found["()"] = call_of(value)
    return found


def main() -> None:
    shapes = {
        f"{module}:{name}": shape_of(getattr(importlib.import_module(module), name))
        for module in sorted(public_api.MODULES)
        for name in sorted(public_api.names_of(module))
    }
    lines = [f'"{path}":{json.dumps(shape, separators=(",", ":"))}' for path, shape in shapes.items()]
    print("{\n" + ",\n".join(lines) + "\n}")


if __name__ == "__main__":
    main()
