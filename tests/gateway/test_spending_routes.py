"""`/v1/spending`: admins see their project's, other members their own."""

from __future__ import annotations

import time

import httpx2
import pytest
from test_console import home, http, new_key  # noqa: F401

from aip.governance.projects import Role
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.runtime.spending import Charge
from aip.runtime.transcripts.step_log import FORM, RECORD_KIND, EntryRecord, OpenRecord, encode_record
from aip.runtime.transcripts.transcript import Work
from aip.storage.settings import Home

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def spent(home: Home) -> None:
    journal, now = Journal(DiskStorage(home.state / "steps", "a test"), form=FORM), time.time()
    for tenant, person, usd_micro in (("", "user:ada", 1), ("", "user:bob", 20), ("acme", "user:ada", 300)):
        work = Work(id=f"w-{usd_micro}", agent="a@p/any", capability="ask", tenant=tenant, person=person)
        charged = EntryRecord(work.id, b"", "running", now, Charge("large", 0, 0, usd_micro))
        for record in (OpenRecord(work, 1, 0, now, now), charged):
            journal.append(RECORD_KIND, encode_record(record))
    journal.close()


@pytest.mark.parametrize(
    ("role", "query", "usd_micro"),
    [
        (Role.ADMIN, "", 21),
        (Role.ADMIN, "person=user:bob", 20),
        (Role.ADMIN, "model=small", 0),
        (Role.OPERATOR, "", 1),
        (Role.VIEWER, "person=user:ada&days=92", 1),
    ],
)
async def test_spending_is_filtered_by_role(
    http: httpx2.AsyncClient, home: Home, role: Role, query: str, usd_micro: int
) -> None:
    found = (await http.get(f"/v1/spending?{query}", headers=new_key(home, role))).json()
    assert found["total"]["usd_micro"] == usd_micro
    for rows in ("days", "people", "models"):
        assert sum(row["usd_micro"] for row in found[rows]) == usd_micro


@pytest.mark.parametrize(
    ("query", "scopes", "code"),
    [
        ("person=user:bob", (), "refused.role"),
        ("person=", (), "refused.role"),
        ("", ("mcp",), "refused.role"),
        ("days=93", (), "user.usage"),
        ("days=week", (), "user.usage"),
    ],
)
async def test_invalid_or_unauthorized_spending_queries_are_refused(
    http: httpx2.AsyncClient, home: Home, query: str, scopes: tuple[str, ...], code: str
) -> None:
    answer = await http.get(f"/v1/spending?{query}", headers=new_key(home, Role.OPERATOR, scopes=scopes))
    assert answer.json()["code"] == code
