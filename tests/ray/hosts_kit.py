"""Starts and kills a platform on either host. As a program, this module is one worker of an application that embeds it."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import aip
from aip.actors.launch import launcher
from aip.actors.records.processes import process_costs
from aip.storage.settings import Home


class Application:
    """A worker in a process of its own, which evaluates Python expressions for the test."""

    def __init__(self, home: Home, plan: Path) -> None:
        self.home, self.plan = home, plan
        self.process: Any = None

    def start(self) -> Application:
        command = [sys.executable, "-P", __file__, str(self.home.root), str(self.plan)]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, cwd=self.plan.parent, text=True, **pipes)
        assert self.evaluate("'ray' in sys.modules") is False
        return self

    def evaluate(self, expression: str) -> Any:
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def kill_process(self, name: str) -> None:
        """End one of the platform's processes, as its supervisor would."""
        assert self.evaluate(f"EMBEDDED[platform.record.platform_id].kill_unadopted({name!r})")

    def stop(self) -> None:
        self.process.stdin.close()
        assert self.process.wait() == 0

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


class OnRay:
    def __init__(self, home: Home, plan: Path) -> None:
        self.home, self.plan = home, plan

    def start(self) -> OnRay:
        with aip.connect(self.home, start=True) as platform:
            if not platform.runs():
                list(platform.watch(platform.submit(self.plan, {})))
        return self

    def stop(self) -> None:
        launcher.stop(self.home, drain_s=20.0)

    def kill(self) -> None:
        from ray_kit import kill9, until

        for cost in process_costs(self.home):
            with suppress(ProcessLookupError):
                kill9(cost.pid)
        until(lambda: not process_costs(self.home))


if __name__ == "__main__":
    from aip.actors.base.host import EMBEDDED  # noqa: F401 - the expressions use it

    platform = aip.embed(sys.argv[2], home=sys.argv[1]).open()
    for line in sys.stdin:
        print(json.dumps(eval(line)), flush=True)
