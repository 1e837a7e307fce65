"""Runs a snippet of the architecture guide from the README.md beside this file, unchanged, and prints what it found.

    python examples/guide/run.py              "Single Node": its `results`
    python examples/guide/run.py node1        the part of "Multi-Node Cluster" for that node; node3 prints its `card`

The snippets await at the top level, as a notebook does; they are compiled for that and run after the names of `prelude.py`.
`scripts/cluster/guide` runs the three nodes on hosts of their own.
"""

import ast
import asyncio
import inspect
import json
import sys
from pathlib import Path
from typing import Any

GUIDE = Path(__file__).resolve().with_name("README.md")
SINGLE, MULTI = "## Single Node", "## Multi-Node Cluster"
NODE = "# Node "


def snippet(guide: str, heading: str = SINGLE) -> str:
    """The first python block under the heading, character by character."""
    _, found, rest = guide.partition(f"{heading}\n\n```python\n")
    if not found:
        raise LookupError(f"{GUIDE} has no python block under {heading!r}")
    return rest.partition("```")[0]


def part(whole: str, node: str) -> str:
    """The lines for one node, such as `node1`, which begin with a comment that names it."""
    parts = whole.split(NODE)[1:]
    return next(f"{NODE}{one}" for one in parts if one.startswith(f"{node.removeprefix('node')}:"))


async def run(source: str, names: dict[str, Any]) -> dict[str, Any]:
    """The names after `source` was run with a copy of `names`."""
    space = dict(names)
    code = compile(source, str(GUIDE), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    # Code that awaits at its top level evaluates to a coroutine; its names are set as it runs.
    value = eval(code, space)  # noqa: S307 - our own document, which this program exists to run
    if inspect.isawaitable(value):
        await value
    return space


def main(node: str = "") -> None:
    import prelude

    import agent_infrastructure_platform as platform

    names = {name: getattr(prelude, name) for name in ("agent", "capabilities", "plan", "MyAgent")}
    guide = GUIDE.read_text(encoding="utf-8")
    if not node:
        print(json.dumps(asyncio.run(run(snippet(guide), names))["results"]))
        return
    names |= {"ANPProtocol": platform.ANPProtocol, "A2AProtocol": platform.A2AProtocol}
    space = asyncio.run(run(part(snippet(guide, MULTI), node), names))
    print(json.dumps(space.get("card")))


if __name__ == "__main__":
    main(*sys.argv[1:2])
