"""The example `shop`: its agents alone, and every night the whole day with a cut line."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import aip.testing
from aip.governance.effects.configuration import parse_yaml

EXAMPLE = Path(__file__).parents[3] / "examples" / "shop"


@pytest.fixture(scope="module")
def agents() -> ModuleType:
    spec = importlib.util.spec_from_file_location("shop_agents", EXAMPLE / "agents.py")
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


async def test_headquarters_books_a_sale_once(agents: ModuleType) -> None:
    async with aip.testing.platform(agents.Stock, plan=EXAMPLE / "headquarters.yaml") as p:
        for number, key in ((0, "a"), (1, "b"), (0, "a")):
            await p.call("stock/berlin", "sold", number=number, fields={"idempotency_key": key})
        assert await p.call("stock/berlin", "report") == {"sales": 2, "in_order": True}


async def test_till_counts_sales_whose_delivery_is_deferred(agents: ModuleType) -> None:
    allowed = parse_yaml((EXAMPLE / "effects.yaml").read_bytes()).connectors["headquarters"]
    sold: list[int] = []

    def headquarters(sale: Any) -> Any:
        assert f"{sale['target'].partition('/')[0]}.{sale['capability']}" in allowed.allow  # type: ignore[union-attr]
        sold.append(sale["arguments"]["number"])
        return {"kept": True} if len(sold) > 3 else {"answer": len(sold)}

    async with aip.testing.platform(
        agents.Till, plan=EXAMPLE / "shop.yaml", effects={"headquarters": headquarters}
    ) as p:
        assert await p.call("till/1", "sell", sales=5) == 2
    assert sold == [0, 1, 2, 3, 4]


@pytest.mark.ray
@pytest.mark.apart
@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_every_sale_arrives_once_and_in_order_after_a_cut_and_kills() -> None:
    done = subprocess.run(
        ["timeout", "800", EXAMPLE / "run"],  # By SIGTERM, so that the script ends its platforms.
        env={**os.environ, "CUT_S": "15"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert '"told_later": 0' not in done.stdout
    report = json.loads(done.stdout[done.stdout.rindex("{") :])
    assert report == {"sales": 1000, "in_order": True}
