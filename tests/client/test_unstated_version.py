"""A class that gets `aip/v1` without anyone having chosen it is reported, in a deployment and in a test."""

import warnings

import pytest
from click.testing import CliRunner

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client.deployment import version_warning
from aip.testing import ScriptedModel, application, platform

CODE = """
import aip

class Unstated(aip.Agent):
    @aip.capability
    async def ping(self) -> str:
        return "pong"

class Older(Unstated, api_version="aip/v1"): ...
"""
PLAN = "apiVersion: aip/v1\nkind: Plan\nmetadata: {name: club}\nagents: {club: {use: 'unversioned:Unstated'}}"


class Unstated(aip.Agent):
    @aip.capability
    async def ping(self) -> str:
        return "pong"


class Stated(Unstated, api_version="aip/v2"): ...


async def warned(*things, action="always", **options):
    with warnings.catch_warnings(record=True, action=action) as shown:
        async with platform(*things, **options):
            pass
    return [one for one in shown if "aip/v1" in str(one.message)]


async def test_a_test_without_a_version_is_warned_at_its_own_line():
    (warning,) = await warned(Unstated, Stated, ScriptedModel("writer"))
    assert "given for Unstated, so the older rules" in str(warning.message)
    assert 'api_version="aip/v3"' in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.parametrize(("action", "count"), [("error", 1), ("ignore", 0)])
async def test_the_warning_can_be_hidden_and_never_fails_a_suite(action, count):
    assert len(await warned(Unstated, action=action)) == count


async def test_a_test_that_has_chosen_a_version_is_not_warned(tmp_path):
    (tmp_path / "unversioned.py").write_text(CODE)
    (tmp_path / "plan.yaml").write_text(PLAN)
    for options in ({"api_version": "aip/v1"}, {"api_version": "aip/v2"}, {"plan": tmp_path / "plan.yaml"}):
        assert await warned(Unstated, **options) == []
    assert await warned(Stated) == []


def test_a_deployment_is_warned_once_and_keeps_its_output(tmp_path, monkeypatch):
    (tmp_path / "deployed_without_plan.py").write_text(CODE)
    (tmp_path / "plan.yaml").write_text(PLAN.replace("unversioned", "deployed_without_plan"))
    monkeypatch.chdir(tmp_path)

    def called(kind, *more):
        words = ["agents", "call", f"deployed_without_plan:{kind}.ping", *more]
        result = CliRunner().invoke(command_line, words, obj=Session(home=running.platform.home))
        assert (result.exit_code, result.stdout.strip('"\n')) == (0, "pong")
        return result.stderr

    with application(plan=tmp_path / "plan.yaml") as running:
        assert called("Older") == called("Unstated", "-o", "json") == ""
        version_warning._warn_once.cache_clear()
        (line,) = called("Unstated").splitlines()
        assert line.startswith("warning: no plan or api_version is given for deployed_without_plan:Unstated")
        assert called("Unstated") == ""
