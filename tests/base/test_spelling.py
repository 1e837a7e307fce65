"""One tool under all its spellings: in kill orders, in `may`, in a model's tools and in the audit log."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from aip.base.formats.spelling import PUBLISHED_CHARS_MAX, identity, normal_name, shortened
from aip.base.ids import capability_name
from aip.errors import NotFound
from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import KillOrder, KillOrders, check_target, operations
from aip.models.input.model_tools import Reference, chosen
from aip.runtime.envelope import Envelope
from aip.runtime.guard.credential import Claims, Credential
from aip.storage.settings import Home

NAMES = st.from_regex(r"[A-Za-z0-9_./-]{1,128}", fullmatch=True)
LONG = "summarise_the_quarterly_reports.of_every_branch_office"


def is_stopped(target: str, capability: str) -> bool:
    orders = KillOrders()
    orders.apply(KillOrder(target, 1.0, "user:ada", "test"))
    message = Envelope("m", 0, "client/c", "front-desk.0a1b2c3d@0123456789ab/any", capability, b"")
    return orders.against(message) is not None


@given(NAMES | st.text(max_size=20))
def test_name_normalization_is_idempotent(name: str) -> None:
    assert normal_name(normal_name(name)) == normal_name(name)
    assert identity(normal_name(name)) == identity(name)
    assert len(shortened(name)) <= PUBLISHED_CHARS_MAX


@given(NAMES.filter(lambda name: name.strip("_./-") and not name.lower().lstrip("_./-").startswith("aip.")))
def test_an_order_on_a_tool_stops_it_under_its_own_name_and_as_a_capability(tool: str) -> None:
    spellings = (tool, capability_name(tool))
    assert all(
        is_stopped(check_target(f"capability:{one}"), other) for one in spellings for other in spellings
    )


@pytest.mark.parametrize(
    ("typed", "called", "stopped"),
    [
        ("getSum", "get-sum", True),
        ("3d-render", "3dRender", True),
        ("GitHub", "GitHub.listRepos", True),
        ("web_search", "web.search", True),
        ("front-desk_greet", "greet", True),
        (shortened(LONG.replace(".", "_")), LONG, True),
        ("back-office_greet", "greet", False),
        ("get", "get-sum", False),
        ("get-sum", "get-sums", False),
        ("删除_file", "读取_file", False),
    ],
)
def test_an_order_stops_its_tool_and_no_other(typed: str, called: str, stopped: bool) -> None:
    assert is_stopped(check_target(f"capability:{typed}"), called) is stopped


@pytest.mark.parametrize(
    ("stored", "called", "lifted_as"),
    [
        ("get_sum", "get-sum", "getSum"),
        ("from_", "from_", "from_"),
        ("web.search", "web.search", "web_search"),
    ],
)
def test_a_stored_order_holds_until_it_is_lifted_under_any_spelling(
    tmp_path: Path, stored: str, called: str, lifted_as: str
) -> None:
    home = Home(tmp_path)
    operations.fence_of(home).write(KillOrder(f"capability:{stored}", 1.0, "user:ada", "test"))
    assert is_stopped(f"capability:{stored}", called)
    with pytest.raises(NotFound):
        operations.lift_alone(home, f"capability:{lifted_as}2", "over", "ada", 2.0)
    operations.lift_alone(home, f"capability:{lifted_as}", "over", "ada", 2.0)
    assert not operations.fence_of(home).orders().standing


def test_no_spelling_makes_a_tool_a_capability_of_the_platform() -> None:
    assert normal_name("AIP.start") == "AIP.start"
    assert identity("aip_start") != identity("aip.start")


@pytest.mark.parametrize(
    ("pattern", "called", "allowed"),
    [
        ("tools.my-desk.get-sum", "get_sum", True),
        ("tools.my-desk.create_issue", "createIssue", True),
        ("tools.my-desk.web_search", "web.search", True),
        ("tools.my-desk.git_hub.*", "GitHub.listRepos", True),
        ("tools.my-desk.get.*", "get-sum", False),
        ("tools.my-desk.get-sum", "get_sums", False),
        ("tools.my_desk.get-sum", "get-sum", False),
    ],
)
def test_may_matches_a_tool_in_any_spelling_and_its_agent_exactly(
    pattern: str, called: str, allowed: bool
) -> None:
    narrowed = Credential(Claims("user:ada"), may=(frozenset({pattern}),))
    assert narrowed.allows({"tools.my-desk"}, called, by_agent=True) is allowed


def test_may_matches_a_connector_name_exactly() -> None:
    narrowed = Credential(Claims("user:ada"), may=(frozenset({"effects.my-api"}),))
    assert narrowed.allows_connector("my-api")
    assert not narrowed.allows_connector("my_api")


def test_a_tool_reference_may_use_the_servers_spelling() -> None:
    described = {"capabilities": {"get_sum": {}, "get_sums": {}}}
    assert chosen(Reference.parse("tools.desk.get-sum"), described) == [("tools.desk", "get_sum", {})]


async def test_a_refusal_is_logged_under_the_normal_name_with_the_spelling_that_was_sent() -> None:
    sent = []

    async def send(batch):
        sent.extend(note.detail for note in batch.notes)

    feed = AuditFeed("cell", send, lambda: 1.0)
    for capability in ("get-sum", "get_sum"):
        feed.note("message.refused", "tools.desk/1", {"capability": capability})
    await feed.flush()
    assert sent == [{"capability": "get_sum", "spelled": "get-sum"}, {"capability": "get_sum"}]
