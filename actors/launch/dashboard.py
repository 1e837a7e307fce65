"""Runs Ray's dashboard without its usage module, so that starting a head sends nothing to other hosts.

Even with usage statistics off, that module asks the metadata addresses of three clouds, and reports to Ray's makers that the
statistics are off. No setting of Ray prevents it, and `ray start --head` runs the module also without a dashboard.

Source: usage_stats_head.py and services.py of Ray 2.61.
"""

from __future__ import annotations

import runpy
from typing import Any

MODULE = "aip.actors.launch.dashboard"
RAY_MODULE = "ray.dashboard.dashboard"
RAY_PROGRAM = "dashboard/dashboard.py"


def keep_private(_ray_params: Any, _head: bool) -> None:
    """Make `ray start` run this module in place of its dashboard's program (RAY_START_HOOK)."""
    from ray._private import services

    start_process = services.start_ray_process

    def start(command: list[str], *arguments: Any, **options: Any) -> Any:
        if command[1:] and command[1].endswith(RAY_PROGRAM):
            command = [command[0], "-P", "-m", MODULE, *command[2:]]
        return start_process(command, *arguments, **options)

    services.start_ray_process = start


def main() -> None:
    from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead

    async def run(_module: object) -> None:
        """Do nothing. The module's routes stay, since the dashboard's page calls them."""

    UsageStatsHead.run = run
    runpy.run_module(RAY_MODULE, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
