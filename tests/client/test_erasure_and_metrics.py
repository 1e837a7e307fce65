"""The Python clients erase a person and give metrics, as `aip erase` and `aip metrics` do."""

import uuid

import pytest
from embedded_workers import until
from prometheus_client.parser import text_string_to_metric_families

import aip
from aip.client import Place
from aip.client.end_user_view import for_end_user
from aip.errors import Denied, PlatformUnavailable, Unavailable, UsageError
from aip.testing import ScriptedModel, application, tool_call


class Support(aip.LLMAgent):
    model = "writer"


class Till(Support):
    @aip.capability(effect=True)
    def pay(self, item: str) -> None:
        """Pay for an item."""
        raise TimeoutError


PLAN = {
    "metadata": {"name": "shop"},
    "models": {"writer": {"base_url": "http://127.0.0.1:1/v1", "model": "none"}},
    "agents": {"support": Support, "till": Till},
}


def test_an_erasure_without_a_platform_fails_and_does_not_look_complete(tmp_path):
    with aip.connect(tmp_path, lazy=True) as platform, pytest.raises(PlatformUnavailable):
        platform.erase(7, app="shop")


@pytest.mark.parametrize(("id", "app"), [(7, None), ("7", None), ("user:", None), (None, "shop"), (7, "")])
def test_an_id_that_names_nobody_is_refused(id, app, tmp_path):
    with aip.connect(tmp_path, lazy=True) as platform, pytest.raises(UsageError):
        platform.erase(id, app=app)


async def test_a_client_of_a_gateway_says_where_these_work():
    async with aip.AsyncPlatform(Place("http://127.0.0.1:1", "key"), lazy=True) as platform:
        for request in platform.erase(7, app="shop"), platform.prometheus_text():
            with pytest.raises(Unavailable, match="only on the platform's own machine"):
                await request


def test_an_end_user_is_not_told_who_has_refused_a_tool_or_why():
    event = {"type": "tool_result", "result": "refused: user:app/shop/1 denied this: a fraud"}
    assert for_end_user(event)["result"] == "refused: this was not carried out"


def test_a_persons_effect_in_doubt_keeps_its_details_and_is_reported():
    with application(ScriptedModel("writer", tool_call("pay", item="lamp")), plan=PLAN) as agents:
        platform = agents.platform
        platform.as_user(7, app="shop").chat.send("A lamp, please.", agent="shop.till")
        [doubt] = until(lambda: platform.approvals(all=True, kinds=["doubt"]))
        report = platform.erase(7, app="shop")
        assert report["dry_run"]
        assert f"aip effects resolve {doubt['id']}" in [kept["remedy"] for kept in report["kept"]]
        assert platform.approvals(all=True, kinds=["doubt"])[0]["arguments"] == {"item": "lamp"}


class TestWithAPlatform:
    @pytest.fixture(scope="class")
    @staticmethod
    def agents():
        with application(ScriptedModel("writer", *["Hello."] * 4), plan=PLAN) as agents:
            yield agents

    def talk(self, agents, id):
        chat = agents.platform.as_user(id, app="shop").chat
        agents.wait_for(chat.send("My street is Elm Row.", agent="shop.support")["turn"])
        return chat

    async def test_an_erasure_removes_one_users_data_and_a_dry_run_none(self, agents):
        ada, bob = self.talk(agents, id := uuid.uuid4()), self.talk(agents, 8)
        report = agents.platform.erase(id, app="shop", dry_run=True)
        assert (report["erased"], len(ada.conversations())) == ({}, 1)
        async with aip.AsyncPlatform(lazy=True) as platform:
            report = await platform.erase(id, app="shop", reason="account deleted")
        assert (report["person"], report["kept"]) == (f"user:app/shop/{id}", [])
        assert report["erased"].keys() >= {"messages", "transcripts"}
        assert (len(ada.conversations()), len(bob.conversations())) == (0, 1)

    def test_a_namesake_stops_an_erasure_and_is_reported_as_kept(self, agents):
        lower, _ = self.talk(agents, "ab"), self.talk(agents, "aB")
        with pytest.raises(Denied, match="user:app/shop/aB") as refused:
            agents.platform.erase("ab", app="shop")
        assert "namesakes=True" in refused.value.hint
        assert lower.conversations()
        report = agents.platform.erase("user:app/shop/ab", namesakes=True)
        assert "user:app/shop/aB" in report["kept"][0]["what"]
        assert not lower.conversations()

    async def test_prometheus_parses_the_metrics_of_both_clients(self, agents):
        async with aip.AsyncPlatform(lazy=True) as platform:
            texts = agents.platform.prometheus_text(), await platform.prometheus_text()
        for text in texts:
            assert text.endswith("\n")
            assert "aip_agents" in " ".join(family.name for family in text_string_to_metric_families(text))
