"""Rejects `aip up` options that apply only at startup and that the running platform does not satisfy."""

from __future__ import annotations

import os

from aip.errors import UsageError

from ..records.platform import PlatformRecord, autoscaler_file, nodes_of
from .ray_head import LaunchOptions


def refuse_unmet(running: PlatformRecord, options: LaunchOptions, has_other_idle_stop: bool) -> None:
    """Raise `UsageError` if `options` asks for something that the `running` platform lacks, such as a dashboard.

    Repeating the options of the original start is always accepted. `has_other_idle_stop` means that `--idle-stop` differs from
    the platform's value.
    """
    if options.nodes_max:
        lacks_nodes = not os.path.exists(autoscaler_file(running))
    else:
        lacks_nodes = len(nodes_of(running)) < options.nodes
    unmet = {
        "--address": bool(options.address) and not running.is_guest,
        "--dashboard": options.dashboard and not running.dashboard_url,
        "--nodes": lacks_nodes,
        "--idle-stop": has_other_idle_stop,
    }
    if names := [name for name, is_unmet in unmet.items() if is_unmet]:
        raise UsageError(
            f"a platform is running, and these options only apply when it starts: {', '.join(names)}",
            hint="end it first: aip down",
        )
