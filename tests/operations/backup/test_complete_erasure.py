"""U5: an erasure is complete, or says what it has kept, and no key loses its protection. The host is embedded."""

import importlib
import json
import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from test_restored_work import typed

import aip
from aip.agent.effects import TRANSACTIONS
from aip.agent.transactions import erase_receipts, receipt_id, receipts_sql
from aip.errors import AlreadyDone, UsageError

SHOP = Path(__file__).parent / "erased_shop"
STREET, TILL = f"Elm-Road-{os.getpid()}", "shop.till/any"
MOVE = {"street": STREET}


def sql(statement):
    with closing(sqlite3.connect("shop.db")) as db, db:
        return db.execute(statement).fetchall()


@pytest.fixture(autouse=True)
def database(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(SHOP)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_DATABASE", str(tmp_path / "shop.db"))
    sql("CREATE TABLE acts (name text)")
    sql(receipts_sql())


def opened(home="home"):
    return aip.embed(SHOP / "plan.yaml", home=home)


def user(platform, id):
    """Return a stand-in for a client whose calls are made by a customer's chat."""
    chat = platform.as_user(id, app="shop").chat

    def call(*call, idempotency_key=""):
        turn = chat.send(json.dumps([*call, idempotency_key]), agent="shop.desk")
        *_, end = chat.events(turn["conversation"], turn["turn"])
        return json.loads(end["answer"])

    return SimpleNamespace(call=call)


def files_with_her_street():
    return [
        str(path) for path in Path().rglob("*") if path.is_file() and STREET.encode() in path.read_bytes()
    ]


def test_nothing_is_left_and_no_repeat_acts_again_even_after_a_restore():
    with opened() as platform:
        user(platform, 8).call("shop.order/8", "write", {"street": "Oak Lane"}, idempotency_key="0")
        user(platform, 8).call(TILL, "fee", {"street": "Oak Lane"})
    typed("home", "backup", "backup")
    with opened() as platform:
        ada = user(platform, 4711)
        ada.call("shop.order/A17", "write", MOVE, idempotency_key="1")
        platform.call("shop.profile/4711", "write", MOVE)
        ada.call("shop.notes/hers", "hear", MOVE | {"saves": True})
        for capability in ("ship", "charge", "fee", "welcome", "sample"):
            assert STREET in ada.call(TILL, capability, MOVE, idempotency_key=capability)
        assert platform.business_key("till.welcome", STREET)["has_result"]
        assert len(platform.erase(4711, app="shop", dry_run=True)["states"]) == 3
        assert platform.call("shop.order/A17", "read") == STREET

        report = platform.erase(4711, app="shop")
        assert (report["kept"], report["erased"]["states"], report["erased"]["receipts"]) == ([], 3, 2)
        assert [platform.call(f"shop.order/{key}", "read") for key in ("A17", 8)] == ["", "Oak Lane"]
        assert platform.erase(4711, app="shop")["kept"] == []
    assert files_with_her_street() == []
    assert STREET not in str(typed("home", "audit", "query", "--limit", 10_000))
    typed("home", "audit", "verify")

    typed("restored", "restore", "backup")
    with opened("restored") as platform:
        # The ledger has lost this result, so the transaction reads its receipt.
        assert user(platform, 4711).call(TILL, "ship", MOVE) is None
        for capability in ("welcome", "sample"):
            assert user(platform, 4711).call(TILL, capability, MOVE) == {"error": AlreadyDone.code}
    with opened() as platform:
        for capability in ("ship", "fee"):
            assert user(platform, 4711).call(TILL, capability, MOVE) is None
        for capability in ("welcome", "sample"):
            with pytest.raises(AlreadyDone):
                platform.call(TILL, capability, MOVE)
        assert "Oak Lane" in user(platform, 8).call(TILL, "fee", {"street": "Oak Lane"})
    assert len(sql("SELECT name FROM acts")) == 6


def test_what_may_be_hers_is_listed_with_its_place_until_its_remedy_is_applied():
    with opened() as platform:
        ada, bob = user(platform, 4711), user(platform, 8)
        bob.call("shop.order/4711", "write", {"street": "Oak Lane"})
        ada.call("shop.notes/all", "hear", MOVE | {"saves": False})
        bob.call("shop.notes/all", "hear", {"street": "Oak Lane", "saves": True})
        ada.call(TILL, "sample", MOVE)
        (platform.home.data("", "books") / "books.txt").write_text("")
        sql("ALTER TABLE aip_receipts RENAME TO away")

        receipts, notes, order, folder = platform.erase(4711, app="shop")["kept"]
        assert [kept["places"] for kept in (receipts, notes, order, folder)] == [
            ["table:aip_receipts"],
            ["state/checkpoint-0"],
            ["state/checkpoint-0"],
            ["data/default/books"],
        ]
        assert ("others have written" in notes["what"], "key is their id" in order["what"]) == (True, True)
        assert platform.erase(4711, app="shop")["kept"] == [receipts, notes, order, folder]

    # The audit key is destroyed by now, and the next start has not imported the agents.
    sql("ALTER TABLE away RENAME TO aip_receipts")
    with opened() as platform:
        report = typed("home", *notes["remedy"].partition(": aip ")[2].split(), "--yes", code=4)
        assert (report["kept"], report["erased"]["receipts"]) == ([order, folder], 1)
        assert platform.call("shop.order/4711", "read") == "Oak Lane"
    assert files_with_her_street() == []


def test_her_declared_agent_loses_what_others_have_caused_there():
    hers, his, oak = "shop.account/4711", "shop.account/8", {"street": "Oak Lane"}
    with opened() as platform:
        for agent, number, move in ((hers, 1, MOVE), (his, 2, oak)):
            platform.call(agent, "bill", move | {"number": number})
            for capability in ("ship", "fee", "sample", "note"):
                platform.call(agent, capability, move)
        platform.call("shop.profile/4711", "move", MOVE, idempotency_key="1")
        platform.call("shop.order/B2", "write", oak)  # This release's work for no person is not listed.
        done, later = platform.send(hers, MOVE, "charge"), platform.call(hers, "defer", MOVE)
        while platform.message(done)["state"] != "done":
            time.sleep(0.05)
        dry = platform.erase(4711, app="shop", dry_run=True)["kept"]

        report = platform.erase(4711, app="shop")
        waiting, memory = report["kept"]
        assert (report["kept"], report["erased"]["receipts"]) == (dry, 2)
        assert later in waiting["what"]
        assert memory["places"] == ["memory/default/4711"]
        platform.cancel_message(later)
        platform.call("memory/4711", "forget", {"ids": [1]})
        assert platform.erase(4711, app="shop")["kept"] == []
        assert files_with_her_street() == []

        assert [platform.call(hers, capability, MOVE) for capability in ("ship", "fee")] == [None, None]
        for capability, arguments in (("bill", MOVE | {"number": 1}), ("sample", MOVE)):
            with pytest.raises(AlreadyDone):
                platform.call(hers, capability, arguments)
        for capability, arguments in (("bill", oak | {"number": 2}), ("ship", oak), ("sample", oak)):
            assert "Oak Lane" in platform.call(his, capability, arguments)
    assert len(sql("SELECT name FROM acts")) == 9


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
async def test_no_byte_of_a_blanked_receipt_stays_in_the_files_of_sqlite(journal_mode, monkeypatch):
    ship = importlib.import_module("erased_shop").ship
    monkeypatch.setattr("aip.agent.transactions.TRANSACTIONS", {ship: TRANSACTIONS[ship]})
    ids = [receipt_id(TILL, str(number)) for number in range(300)]
    # An open connection keeps the write-ahead log, and so many rows split pages.
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript(f"PRAGMA journal_mode = {journal_mode}; PRAGMA secure_delete = OFF")
        rows = [(id, ("Oak Lane" if number % 2 else STREET).encode()) for number, id in enumerate(ids)]
        db.executemany("INSERT INTO aip_receipts VALUES (?, '', ?, CURRENT_TIMESTAMP)", rows)
        db.commit()
        assert await erase_receipts(dict.fromkeys(ids[::2], "")) == (150, ids[::2])
        assert files_with_her_street() == []
    assert sql("SELECT count(*), sum(length(result) > 0) FROM aip_receipts") == [(300, 150)]


@pytest.mark.parametrize("pattern", ["{key}", "user:ada"])
def test_an_owner_that_is_no_person_by_key_is_refused(pattern):
    with pytest.raises(UsageError, match="belongs_to"):
        type("Profile", (aip.Agent,), {"belongs_to": pattern})
