"""The process of `releases.py` that has a release's `aip`: `python -P on_release.py FOLDER`, with the seeds as JSON on stdin."""

from __future__ import annotations

import dataclasses
import importlib
import json
import sys
from pathlib import Path
from types import ModuleType

# The modules that the drivers import, by their names in b1c29a8d.
MOVED = {
    "aip.runtime.approval": "aip.runtime.guard.approval",
    "aip.runtime.checkpoint": "aip.runtime.state.checkpoint",
    "aip.runtime.step_log": "aip.runtime.transcripts.step_log",
}


def main(release: Path) -> None:
    sys.path[:0] = [str(release), str(Path(__file__).resolve().parents[2])]
    if not Path(str(importlib.import_module("aip").__file__)).is_relative_to(release):
        sys.exit(f"aip was not imported from {release}")
    if not (release / "aip/runtime/state").exists():
        for former, name in MOVED.items():
            sys.modules[name] = importlib.import_module(former)
        sys.modules["aip.runtime.waits"] = ModuleType("aip.runtime.waits")
    if not (release / "aip/runtime/state/memory_checkpoints.py").exists():
        checkpoint = importlib.import_module("aip.runtime.state.checkpoint")
        sys.modules["aip.runtime.state.memory_checkpoints"] = checkpoint
    if (release / "aip/simulation").exists():  # Until c647e968, the simulator was a part of the package.
        for name in ("simulation.clock", "simulation.invariants", "simulation.simulate"):
            sys.modules[name] = importlib.import_module(f"aip.{name}")
    simulate, asked = importlib.import_module("simulation.programs").simulate, json.load(sys.stdin)
    for seed in asked["seeds"]:
        result = simulate(seed, family=asked["family"], shrinks=asked["shrinks"], closures_only=True)
        told = {field.name: getattr(result, field.name) for field in dataclasses.fields(result)}
        told["violations"] = [dataclasses.asdict(one) for one in result.violations]
        print(json.dumps(told | {"tail": result.tail if asked["shrinks"] else result.tail[:1]}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
