"""`aip.testing.application(database=URL)`, and erasure and metrics in the Python clients of a database."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from database_machines import EMBED, PLAN as SHOP
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from tutorial_model import stand_in

import aip
from aip.errors import Denied, NotFound, UsageError
from aip.testing import application, temporary_schema

paid: list[int] = []


class Till(aip.Agent):
    @aip.capability
    def pay(self, invoice: int) -> None:
        paid.append(invoice)


PLAN = {"metadata": {"name": "shop"}, "agents": {"till": Till}}


def schemas(database):
    with psycopg.connect(database.url) as connection:
        return connection.execute("SELECT nspname FROM pg_namespace WHERE nspname ~ '^aip'").fetchall()


async def test_only_the_message_of_a_committed_transaction_is_delivered(database, monkeypatch, tmp_path):
    # The application's own settings name the real state, which the test must not touch.
    monkeypatch.setenv("AIP_DATABASE_URL", database.url)
    named = {"database_key": database.key, "database_schema": "aip_real", "lazy": True}
    client, async_client = aip.connect(tmp_path, **named), aip.AsyncPlatform(tmp_path, **named)
    url, before = database.url.replace("://", "+psycopg://"), schemas(database)
    engine = create_engine(url)
    with application(plan=PLAN, database=url) as agents, Session(engine) as session:
        rolled_back = client.in_transaction(session).send("shop.till/a", {"invoice": -1})
        session.rollback()
        committed = client.in_transaction(session).send("shop.till/a", {"invoice": 1})
        session.commit()
        agents.wait_for(committed)
        with pytest.raises(NotFound):
            agents.wait_for(rolled_back)
        agents.skip("3d")
        async with await psycopg.AsyncConnection.connect(database.url) as connection:
            await async_client.in_transaction(connection).send("shop.till/a", {"invoice": -2})
            await connection.rollback()
            committed = await async_client.in_transaction(connection).send("shop.till/a", {"invoice": 2})
        await asyncio.to_thread(agents.wait_for, committed)
        assert paid == [1, 2]
        client.in_transaction(session).send("shop.misspelt/a", {"invoice": 3})
        session.commit()
        with pytest.raises(UsageError, match=r"refused a message of a transaction .*not_found"):
            agents.wait_for_inbox()
    assert schemas(database) == before
    engine.dispose()
    client.close()


def test_a_policy_binds_and_an_open_transaction_only_delays_the_schemas_end(database, monkeypatch, tmp_path):
    policy, at_exit, before = tmp_path / "rules.yaml", [], schemas(database)
    policy.write_text("base: laptop\nrules: [{name: closed, capability: shop.till.pay, then: deny}]")
    monkeypatch.setattr(
        temporary_schema, "atexit", type("Exit", (), {"register": lambda *call: at_exit.append(call)})
    )
    with psycopg.connect(database.url) as connection:
        with application(plan=PLAN, database=database.url, policy=policy) as agents:
            with pytest.raises(Denied, match="closed"):
                agents.platform.call("shop.till/a", "pay", {"invoice": 4})
            agents.platform.in_transaction(connection).send("shop.till/a", {"invoice": 4})
        assert schemas(database) != before
    [(drop, left)] = at_exit
    drop(left)
    assert schemas(database) == before


@pytest.mark.parametrize("url", ["", " ", 5, "sqlite:///shop.db"])
def test_a_wrong_url_is_refused_and_never_stands_for_the_real_database(url, database, monkeypatch):
    monkeypatch.setenv("AIP_DATABASE_URL", database.url)
    with pytest.raises(UsageError), application(plan=PLAN, database=url):
        pass


def test_a_worker_on_another_machine_erases_a_person_and_has_the_metrics(machines):
    with stand_in() as url:
        models = f"models: {{writer: {{base_url: '{url}', model: stand-in}}}}\n"
        support = "import aip\nclass Support(aip.LLMAgent):\n    model = 'writer'"
        machines.code(plan=SHOP.replace("till:Till", "support:Support") + models, support=support)
        chats = f"{EMBED}; chat = lambda id: platform.as_user(id, app='shop').chat"
        holder, other = machines.start("a", program=chats), machines.start("b", program=chats)
        for id in (7, 8):
            assert "conversation" in holder.ask(f"(turn := chat({id}).send('my secret', agent='shop.till'))")
            assert "stand-in" in holder.ask(f"[*chat({id}).events(turn['conversation'], turn['turn'])]")
    assert other.ask("(report := platform.erase(7, app='shop'))['kept']") == "[]"
    assert other.ask("report['erased']['messages'] > 0") == "True"
    assert holder.ask("[len(chat(id).conversations()) for id in (7, 8)]") == "[0, 1]"
    assert "# TYPE aip_" in other.ask("platform.prometheus_text()")


@pytest.mark.nightly
def test_the_guides_test_of_a_transaction_passes(database, tmp_path):
    guide = (Path(__file__).parents[2] / "docs/guides/testing.md").read_text()
    (tmp_path / "test_orders.py").write_text(
        re.search(r"(?s)`test_orders.py`:\s+```python\n(.*?)```", guide)[1]
    )
    command = [sys.executable, "-m", "pytest", "-q", "test_orders.py"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"TEST_DATABASE_URL": database.url}, check=True)
