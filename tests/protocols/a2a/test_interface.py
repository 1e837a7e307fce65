"""Requests for the interface of an outside agent, and its answers, without a server."""

from __future__ import annotations

import contextlib
import json
from typing import Any

import pytest
from a2a.types import Message, Role
from hypothesis import given, strategies as st

from aip.protocols.a2a.interface import Interface, Unreadable, interfaces_of, read_card
from aip.protocols.a2a.parts import parts_of, read_artifacts

URL = "https://partner.example/rpc/?code=1"
ALL = [Interface(URL, binding, version) for binding in ("JSONRPC", "HTTP+JSON") for version in ("1.0", "0.3")]
NAMES = (
    *(
        "task",
        "message",
        "id",
        "contextId",
        "messageId",
        "role",
        "status",
        "state",
        "artifacts",
        "artifactId",
    ),
    *(
        "parts",
        "content",
        "data",
        "file",
        "bytes",
        "metadata",
        "url",
        "skills",
        "securitySchemes",
        "security",
    ),
)
answers = st.recursive(
    st.sampled_from([None, True, 10**400, 1.5, "", "agent", "completed", "\ud800"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(NAMES), inner, max_size=4),
    max_leaves=10,
)


def test_a_card_of_0_3_has_interfaces_and_those_of_1_0_come_first() -> None:
    assert interfaces_of(read_card({"url": URL})) == [Interface(URL, "JSONRPC", "0.3")]
    offered = [("GRPC", "1.0"), ("JSONRPC", "0.3.0"), ("JSONRPC", "2.0"), ("HTTP+JSON", "1.0.1")]
    card = {
        "supportedInterfaces": [{"url": URL, "protocolBinding": b, "protocolVersion": v} for b, v in offered]
    }
    assert interfaces_of(read_card(card)) == [
        Interface(URL, "HTTP+JSON", "1.0"),
        Interface(URL, "JSONRPC", "0.3"),
    ]


def test_each_request_has_the_url_and_the_tenant_of_the_card() -> None:
    rpc, rest = (Interface(URL, binding, "1.0", "acme") for binding in ("JSONRPC", "HTTP+JSON"))
    for request in (rpc.send(Message()), rpc.get("t"), rpc.cancel("t")):
        assert request.body is not None
        assert (request.url, request.body["params"]["tenant"]) == (URL, "acme")
    assert rest.get("a/b").url == "https://partner.example/rpc/acme/tasks/a%2Fb?code=1"
    assert rest.cancel("t").url == "https://partner.example/rpc/acme/tasks/t:cancel?code=1"


@pytest.mark.parametrize("interface", ALL)
def test_whole_numbers_are_sent_as_integers(interface: Interface) -> None:
    message = Message(message_id="m", role=Role.ROLE_USER, parts=parts_of({"ids": [7, 2**63 + 1]}))
    assert f'{{"ids": [7, {2**63 + 1}]}}' in json.dumps(interface.send(message).body)


def test_a_task_of_0_3_may_have_long_integers_no_kind_and_a_time_without_a_zone() -> None:
    status = {"state": "completed", "timestamp": "2025-04-02T16:59:25.331844"}
    artifact = {"artifactId": "a", "parts": [{"kind": "data", "data": {"id": 2**53 + 1}}]}
    found = {"id": "t", "contextId": "c", "status": status, "artifacts": [artifact]}
    task: Any = Interface(URL, "JSONRPC", "0.3").read_sent(found)
    assert read_artifacts(task.artifacts) == {"id": 2**53 + 1}


@given(answers)
def test_any_answer_is_read_or_unreadable(answer: Any) -> None:
    for read in (read_card, *(one.read_sent for one in ALL), *(one.read_task for one in ALL)):
        with contextlib.suppress(Unreadable):
            assert read(answer).IsInitialized()
