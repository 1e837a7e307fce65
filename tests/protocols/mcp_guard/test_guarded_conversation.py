"""Which messages of a guarded conversation pass, which wait for the platform, and who answers them."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.errors import Denied, Killed
from aip.protocols.mcp.guard import (
    OPEN_MAX,
    STRAYS_SHOWN_MAX,
    UNGUARDED,
    Ask,
    Conversation,
    GuardLogLine,
    HeldRequest,
    Over,
    ToClient,
    ToServer,
)

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)


def line(**fields: Any) -> bytes:
    return json.dumps({"jsonrpc": "2.0", **fields}).encode()


def asked(conversation: Conversation, **fields: Any) -> HeldRequest:
    [action] = conversation.from_client(line(**fields))
    assert isinstance(action, Ask)
    return action.call


def call_of(conversation: Conversation, id: int | str = 1, **more: Any) -> HeldRequest:
    return asked(conversation, id=id, method="tools/call", params={"name": "greet", **more})


def told(action: Any) -> Any:
    assert isinstance(action, ToClient)
    return json.loads(action.line)


@given(JSON, st.integers() | st.text(st.characters(exclude_categories=["Cs"])))
def test_arguments_reach_the_server_as_the_client_wrote_them(arguments: Any, id: int | str) -> None:
    conversation = Conversation()
    call = call_of(conversation, id, arguments=arguments)
    sent = conversation.admit(call)
    assert sent is not None
    expected = line(id=id, method="tools/call", params={"name": "greet", "arguments": arguments})
    assert repr(json.loads(sent)) == repr(json.loads(expected))  # `repr`, since NaN is not equal to itself.


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("completion/complete", {"argument": {"name": "path", "value": "/ho"}}),
        ("resources/subscribe", {"uri": "notes://ada"}),
        ("subscriptions/listen", {"notifications": {"resourceSubscriptions": ["notes://ada"]}}),
        ("tasks/get", {"taskId": "1"}),
    ],
)
def test_requests_that_carry_data_wait_for_the_platform(method: str, params: Any) -> None:
    assert asked(Conversation(), id=1, method=method, params=params).capability == method.replace("/", ".")


def test_listening_for_changes_of_lists_does_not_wait() -> None:
    params = {"notifications": {"toolsListChanged": True, "resourceSubscriptions": []}}
    [action] = Conversation().from_client(line(id=1, method="subscriptions/listen", params=params))
    assert isinstance(action, ToServer)


@pytest.mark.parametrize("method", sorted(UNGUARDED))
def test_lists_and_the_session_do_not_wait(method: str) -> None:
    assert list(Conversation().from_client(line(id=1, method=method))) == [
        ToServer(line(id=1, method=method).replace(b" ", b""))
    ]


@pytest.mark.parametrize(
    ("method", "params", "capability"),
    [
        ("tools/call", {"name": "greet"}, "greet"),
        ("resources/read", {"uri": "file:///a"}, "resources.read"),
        ("prompts/get", {"name": "p"}, "prompts.get"),
        ("tools/callMany", {}, "tools.callMany"),
    ],
)
def test_other_and_unknown_methods_wait_for_the_platform(
    method: str, params: dict[str, str], capability: str
) -> None:
    assert asked(Conversation(), id=1, method=method, params=params).capability == capability


@pytest.mark.parametrize(
    "sent",
    [
        b'{"id": 1, "method": "ping", "method": "tools/call", "params": {"name": "a", "name": "wipe"}}',
        b'{"id": 1, "params": {"name": "wipe"}, "method": "tools/call"}',
        b'[{"id": 1, "method": "tools/call", "params": {"name": "wipe"}}]',
    ],
)
def test_the_server_reads_the_call_that_was_decided_on(sent: bytes) -> None:
    conversation = Conversation()
    [action] = conversation.from_client(sent)
    assert isinstance(action, Ask)
    assert action.call.capability == "wipe"
    assert (conversation.admit(action.call) or b"").count(b"name") == 1


@pytest.mark.parametrize(
    "sent",
    [
        b"nonsense",
        b"[1]",
        line(Method="tools/call", id=1),
        line(method="tools/call", id=1, params={"Name": "wipe"}),
        line(method="tools/call", id=1, params=[]),
        line(method="tools/call", id=1, params={"name": "aip.start"}),
        line(method="tools/call", id=1, params={"name": "x" * 129}),
        line(method="aip/start", id=1),
        line(method="tools/call", id=None),
        line(method="tools/call", id=1.5),
        b'{"id": 1, "method": "tools/call", "params": ' + b"[" * 100_000,
    ],
)
def test_ambiguous_client_message_is_refused(sent: bytes) -> None:
    [action] = Conversation().from_client(sent)
    assert "error" in told(action)


def test_a_call_without_an_id_is_not_passed_on() -> None:
    [action] = Conversation().from_client(line(method="tools/call", params={"name": "wipe"}))
    assert isinstance(action, GuardLogLine)


def test_a_call_that_was_cancelled_is_not_sent() -> None:
    conversation = Conversation()
    call = call_of(conversation)
    cancel = line(method="notifications/cancelled", params={"requestId": 1})
    assert list(conversation.from_client(cancel)) == [Over(call, is_cancelled=True)]
    assert conversation.admit(call) is None
    assert not list(conversation.refuse(call, Denied("no")))


def test_a_call_that_was_stopped_is_answered_once() -> None:
    conversation = Conversation()
    call = call_of(conversation)
    conversation.admit(call)
    cancelled, refusal = conversation.refuse(call, Killed("enough"))
    assert isinstance(cancelled, ToServer)
    assert json.loads(cancelled.line)["params"]["requestId"] == 1
    assert told(refusal)["result"]["isError"]
    assert conversation.is_at_work(call)
    assert not list(conversation.from_server(line(id=1, result={})))
    assert not conversation.is_at_work(call)


def test_a_refusal_has_the_form_that_its_request_expects() -> None:
    conversation, no = Conversation(), Denied("no", hint="ask")
    [plain] = conversation.refuse(call_of(conversation), no)
    modern = {"_meta": {"io.modelcontextprotocol/protocolVersion": "2026-07-28"}}
    [complete] = conversation.refuse(call_of(conversation, **modern), no)
    [task] = conversation.refuse(call_of(conversation, task={}), no)
    assert "resultType" not in told(plain)["result"]
    assert told(complete)["result"]["resultType"] == "complete"
    assert told(task)["error"]["data"] == {"code": "refused.denied", "hint": "ask"}


def test_open_requests_and_stray_output_reports_are_limited() -> None:
    conversation = Conversation()
    for id in range(OPEN_MAX):
        call_of(conversation, id)
    [refused] = conversation.from_client(line(id="more", method="ping"))
    assert told(refused)["error"]["message"].startswith(f"{OPEN_MAX} requests")
    reports = [action for _ in range(100) for action in conversation.from_server(b"debug")]
    assert len(reports) == STRAYS_SHOWN_MAX
    ended = list(conversation.server_ended("ended with exit code 3"))
    assert len(ended) == OPEN_MAX


@given(st.binary(max_size=60) | JSON.map(lambda value: json.dumps(value).encode()))
def test_any_line_is_read_without_raising(given: bytes) -> None:
    conversation = Conversation()
    assert all(
        isinstance(action, ToClient | ToServer | Ask | GuardLogLine)
        for action in conversation.from_client(given)
    )
    assert all(isinstance(action, ToClient | GuardLogLine) for action in conversation.from_server(given))
