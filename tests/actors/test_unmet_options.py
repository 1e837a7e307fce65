"""Options of `aip up` for a platform that is running already."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.launch.unmet_options import refuse_unmet
from aip.actors.records.platform import PlatformRecord
from aip.errors import UsageError


def test_start_options_are_refused_unless_the_running_platform_matches(tmp_path: Path) -> None:
    plain = PlatformRecord("p", "127.0.0.1:1", "", 1, 0.0, str(tmp_path))
    refuse_unmet(plain, LaunchOptions(), False)
    with pytest.raises(UsageError, match="when it starts: --dashboard, --nodes, --idle-stop"):
        refuse_unmet(plain, LaunchOptions(dashboard=True, nodes=1), True)
    with pytest.raises(UsageError, match="when it starts: --address, --nodes"):
        refuse_unmet(plain, LaunchOptions("auto", nodes_max=3), False)
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "pid").write_text("2")
    refuse_unmet(replace(plain, dashboard_url="http://here"), LaunchOptions(dashboard=True, nodes=1), False)
    refuse_unmet(replace(plain, host_node_id="ab"), LaunchOptions("auto"), False)
