"""Reads every `__all__` of a release, with the signatures of its functions, constructors and methods, and their defaults.

`exported-COMMIT.json` is what it read, and is never written again. For a further commit, in a checkout of it:

    PYTHONPATH=. python THIS_FILE > exported-COMMIT.json
"""

from __future__ import annotations

import importlib
import inspect
import json
import re
from pathlib import Path
from typing import Any, is_typeddict

from surface import PROGRAMS, signature

# What the manuals offered beside `PROGRAMS` and outside of any `__all__`.
CLIENTS = {"aip.client": ["Place", "RemotePlatform"], "aip.client.chat": ["ChatAPI", "error_of"]}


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
        if base.__module__.partition(".")[0] in ("aip", "actors"):
            for name, member in vars(base).items():
                function = getattr(member, "__func__", member)
                if not name.startswith("_"):
                    found[name] = call_of(function) if inspect.isfunction(function) else None
    if inspect.isfunction(value.__init__) or hasattr(value, "__struct_fields__"):
        found["()"] = call_of(value)
    return found


def main() -> None:
    offered = {module: set(names) for module, names in (PROGRAMS | CLIENTS).items()}
    for path in [*Path("aip").rglob("*.py"), *Path("actors").rglob("*.py")]:
        name = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
        if re.search(r"^__all__\b", path.read_text(encoding="utf-8"), re.M):
            offered.setdefault(name, set()).update(importlib.import_module(name).__all__)
        if name.startswith(("aip.results", "aip.errors")):
            classes = inspect.getmembers(importlib.import_module(name), inspect.isclass)
            offered.setdefault(name, set()).update(
                key for key, one in classes if one.__module__ == name and key[0] != "_"
            )
    lines = []
    for name, names in sorted(offered.items()):
        if "." in name and not list(Path().glob(name.replace(".", "/") + "*")):  # Of a later release.
            continue
        module = importlib.import_module(name)
        assert Path(str(module.__file__)).is_relative_to(Path.cwd()), module
        lines += [
            f'"{name}:{one}":{json.dumps(shape_of(getattr(module, one)), separators=(",", ":"))}'
            for one in sorted(names)
            if hasattr(module, one)
        ]
    print("{\n" + ",\n".join(lines) + "\n}")


if __name__ == "__main__":
    main()
