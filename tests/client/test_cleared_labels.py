"""An approval names where untrusted text came from, and a person can clear an agent's label (G5)."""

import json

import pytest
from click.testing import CliRunner

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import NotFound
from aip.testing import application

SHARED: list[int] = []


class Fraud(aip.Agent):
    @aip.capability
    async def score(self, keeps: str, ctx: aip.Context) -> list[str]:
        if keeps == "attribute":
            self.calls = getattr(self, "calls", 0) + 1
        elif keeps == "checkpoint":
            await ctx.checkpoint("seen")
        elif keeps == "module":
            SHARED.append(1)
        return list(await ctx.data_labels())


class Claim(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context, keeps: str = "", label: str = "untrusted") -> int:
        if keeps:
            await ctx.data_labels(label)
        await ctx.call("fraud", "score", {"keeps": keeps})
        return await ctx.effect("transfer", abs, 10)


PLAN = {"apiVersion": "aip/v3", "metadata": {"name": "office"}, "agents": {"fraud": Fraud, "claim": Claim}}


def typed(app, *words):
    return CliRunner().invoke(command_line, words, obj=Session(home=app.platform.home))


def question(app, key, **arguments):
    """Send a claim that will be held, and return what its approver reads."""
    app.wait_for(id := app.platform.send(f"office.claim/{key}", arguments), "held")
    (text,) = (row["question"] for row in app.platform.approvals() if row["id"].startswith(id))
    return text


def is_paid(app, key):
    return app.wait_for(app.platform.send(f"office.claim/{key}", {}))["answer"] == 10


@pytest.mark.parametrize("keeps", ["attribute", "checkpoint"])
def test_a_cleared_agent_passes_no_label_on_until_it_gets_it_again(keeps):
    with application(plan=PLAN) as app:
        for round in "12":
            assert "came from the agent claim)" in question(app, f"hook{round}", keeps=keeps)
            assert "came from the state of the agent fraud)" in question(app, f"clean{round}")
            assert typed(app, "agents", "clear-label", "office.fraud/any").exit_code == 2
            assert (
                "any has the label"
                in typed(app, "agents", "clear-label", "office.fraud/any", "--dry-run").output
            )
            cleared = typed(
                app, "agents", "clear-label", "office.fraud/any", "--yes", "--reason", "a counter"
            )
            assert "no longer has the label untrusted" in cleared.output
            assert is_paid(app, f"later{round}")
        assert not app.platform.clear_label("office.fraud/any")
        assert app.platform.clear_label("office.claim/clean1")
        entries = json.loads(
            typed(app, "audit", "query", "--kind", "agent.label_cleared", "-o", "json").stdout
        )
        assert sorted(entry["detail"]["reason"] for entry in entries) == ["", "a counter", "a counter"]
        for unknown in "ofice", "office.frod/any":
            with pytest.raises(NotFound):
                app.platform.clear_label(unknown)


def test_a_label_of_the_whole_service_is_cleared_there_first():
    with application(plan=PLAN) as app:
        platform = app.platform
        platform.call("office.claim/a", "settle", {"keeps": "module", "label": "pii"})
        with pytest.raises(aip.UsageError, match="as a whole"):
            platform.clear_label("office.fraud/any", "pii")
        assert [platform.clear_label(name, "pii") for name in ("office", "office.fraud/any")] == [True, True]
        assert platform.call("office.fraud/any", "score", {"keeps": ""}) == []
