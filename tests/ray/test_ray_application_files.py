"""An application's settings, database and logging on a real platform."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest
from ray_kit import until

from aip.client import Platform
from aip.errors import AgentFailed, UserError

pytestmark = pytest.mark.ray

SHOP = """
import logging.config, os, sqlite3, aip
from pathlib import Path

KEY, DATABASE = os.environ["SHOP_KEY"], os.environ["SHOP_DATABASE"]
logging.config.dictConfig({"version": 1, "root": {"handlers": ["file", "console"]}, "handlers": {
    "file": {"class": "logging.FileHandler", "filename": "shop.log"}, "console": {"class": "logging.StreamHandler"}}})

class Support(aip.Agent):
    @aip.capability
    def refund(self, beside_code: bool) -> int:
        with sqlite3.connect(Path(__file__).with_name(DATABASE) if beside_code else DATABASE) as database:
            database.execute("insert into refunds values (80)")
        return len(KEY)
"""
PLAN = """apiVersion: aip/v3
kind: Plan
metadata: {name: own-files}
env_file: .env
workdir: .
agents: {support: {use: "own_files_shop:Support"}}
"""


def test_agents_have_the_settings_database_and_log_of_their_application(
    platform: Platform, tmp_path: Path
) -> None:
    (tmp_path / "own_files_shop.py").write_text(SHOP)
    (tmp_path / ".env").write_text("SHOP_KEY=correct-horse\nSHOP_DATABASE=shop.db\n")
    (plan := tmp_path / "plan.yaml").write_text(PLAN)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("create table refunds(usd)")
        run = platform.submit(plan, {})
        assert platform.call("own-files.support/a", "refund", {"beside_code": False}) == 13
        with pytest.raises(AgentFailed, match="readonly") as failed:
            platform.call("own-files.support/a", "refund", {"beside_code": True})
        assert "workdir" in failed.value.hint
        assert database.execute("select * from refunds").fetchall() == [(80,)]
    assert until(lambda: sum("insert into refunds" in line["text"] for line in platform.logs(run))) == 1
    assert (tmp_path / "shop.log").read_text().count("insert into refunds") == 1

    with pytest.raises(UserError):  # The service runs already.
        platform.submit(plan, {})
    assert len(list(platform.home.code.glob("*/own_files_shop.py"))) == 1

    (tmp_path / ".env").write_text("SHOP_KEY=correct-horse-2\nSHOP_DATABASE=shop.db\n")
    platform.submit(plan, {}, update=True)
    assert platform.call("own-files.support/a", "refund", {"beside_code": False}) == 15
    for path in platform.home.root.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file() and path.parent.name != "secrets":
                assert b"correct-horse" not in path.read_bytes(), path
    platform.cancel(run)
