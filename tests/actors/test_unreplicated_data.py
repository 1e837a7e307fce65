"""A plan with `data:` is accepted on a home with replicas, and every way to submit it warns."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from test_conversations import gateway

from aip.cli.framework.session import Session
from aip.cli.submit import submit
from aip.client.deployment.build import prepare
from aip.client.deployment.unreplicated_data import data_warnings
from aip.client.local import Platform
from aip.client.remote import Place, RemotePlatform
from aip.gateway.service import Service
from aip.storage import stores
from aip.storage.settings import Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: books}
agents: {clerk: {use: "bookkeeping:Clerk", data: books}}
tasks: {enter: {agent: clerk, capability: enter}}
"""
CODE = """
import aip

class Clerk(aip.Agent):
    @aip.capability
    async def enter(self) -> None: ...
"""


async def test_command_line_python_and_rest_warn_where_the_home_has_replicas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    home, folder = Home(tmp_path / "books-home"), tmp_path / "plan"
    folder.mkdir()
    (folder / "bookkeeping.py").write_text(CODE)
    (plan := folder / "plan.yaml").write_text(PLAN)
    spec = await asyncio.to_thread(prepare, home, PLAN.encode(), "plan.yaml", folder, {})
    assert data_warnings(home, spec) == []
    home.state.mkdir(exist_ok=True)
    stores.GROUP.at(home).write_text("{}")
    (warning,) = data_warnings(home, spec)
    assert "`data: books` is not replicated" in warning
    assert "database server" in warning

    local: Any = Platform(home, None)
    vars(local).update(_spec_of=Mock(return_value=spec), submit_spec=Mock(return_value=spec.run))
    assert (local.submit(plan, {}), caplog.messages) == (spec.run, [warning])

    monkeypatch.setattr(Service, "prepared", AsyncMock(return_value=spec))
    monkeypatch.setattr(Service, "submit", AsyncMock(return_value=spec.run))
    async with gateway(tmp_path, monkeypatch) as (made, http):
        assert (await http.post("/v1/runs", json={"plan": PLAN})).json() == {"run": spec.run}
        stores.GROUP.at(made.site.home).write_text("{}")
        answer = (await http.post("/v1/runs", json={"plan": PLAN})).json()
    assert answer == {"run": spec.run, "warnings": [warning]}

    with RemotePlatform(Place("http://127.0.0.1", "key")) as remote:
        monkeypatch.setattr(remote, "_post", Mock(return_value=answer))
        monkeypatch.setattr(Session, "started_platform", lambda *_: nullcontext(remote))
        done = CliRunner().invoke(submit, [str(plan), "--detach"], obj=Session(home))
    assert (done.exit_code, done.stdout.strip()) == (0, spec.run)
    assert done.stderr.count(f"warning: {warning}") == 1
