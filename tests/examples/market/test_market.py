"""The example `market`: its agent alone, and every night a thousand calls that are sold on a real platform."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
from pathlib import Path

import pytest

import aip.testing
from aip.actors.launch.ray_head import free_port

EXAMPLE = Path(__file__).parents[3] / "examples" / "market"


async def test_the_translator_knows_latin() -> None:
    spec = importlib.util.spec_from_file_location("market_agents", EXAMPLE / "agents.py")
    assert spec
    assert spec.loader
    agents = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(agents)
    async with aip.testing.platform(agents.Translator, plan=EXAMPLE / "translator.yaml") as p:
        found = [await p.call("translator/beta", "translate", number=n) for n in (1, 4, 1000, 1999)]
    assert found == ["I", "IV", "M", "MCMXCIX"]


@pytest.mark.ray
@pytest.mark.apart
@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_buyer_and_seller_statements_agree_after_a_thousand_sales() -> None:
    done = subprocess.run(
        ["timeout", "800", EXAMPLE / "run"],  # By SIGTERM, so that the script ends its platforms.
        env={**os.environ, "PORT": str(free_port())},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert re.findall(r"default/translate +(\d+) +(-?[\d.]+)", done.stdout) == [
        ("1000", "-2.00"),
        ("1000", "2.00"),
    ]
    assert "3 accounts add up to 0" in done.stderr
