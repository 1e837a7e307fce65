"""Webhooks that the vendors' own packages have signed (`tests/vectors/webhooks`)."""

import hmac
import json
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import assume, given, settings, strategies as st

from aip.errors import InvalidPayload
from aip.orchestration.webhook_senders import SENDERS
from aip.protocols.signed_webhooks import SignatureRefused, verified_event

SIGNED = json.loads((Path(__file__).parents[1] / "vectors/webhooks/signed.json").read_bytes())
REQUESTS = SIGNED["requests"]


def event(name, secret=SIGNED["secret"], more="", later_s=0, headers=None):
    sent = REQUESTS[name]
    body = (sent["body"] + more).encode()
    return verified_event(
        SENDERS[name.split()[0]], secret, sent["headers"] | (headers or {}), body, SIGNED["at"] + later_s
    )


@pytest.mark.parametrize("name", REQUESTS)
def test_only_the_signed_body_under_the_secret_and_in_time_is_an_event(name):
    assert "Grüße" in str(event(name, later_s=300)["data"])
    late = [] if "github" in name else [{"later_s": 301}, {"later_s": -301}]
    for change in ({"more": " "}, {"secret": "another secret, long enough"}, *late):
        with pytest.raises(SignatureRefused):
            event(name, **change)


def test_an_id_comes_from_what_is_signed():
    ids = [event(name)["id"] for name in ("standard", "stripe", "slack", "slack mention")]
    assert ids == ["msg_1", "evt_1", "C1/17.1", "C1/17.1"]
    assert event("github", headers={"x-github-delivery": "replayed"}) == event("github")
    assert "token" not in event("slack")["data"]


@pytest.mark.parametrize(
    ("name", "header", "old"),
    [("stripe", "stripe-signature", "v1=00,"), ("standard", "webhook-signature", "v1,AA== ")],
)
def test_one_of_several_signatures_suffices_while_a_secret_is_rotated(name, header, old):
    assert event(name, headers={header: old + REQUESTS[name]["headers"][header]}) == event(name)


@settings(derandomize=True, max_examples=200)
@given(st.sampled_from([(name, key) for name, one in REQUESTS.items() for key in one["headers"]]), st.text())
def test_any_other_value_of_a_signed_header_is_refused(place, value):
    name, header = place
    assume(header != "x-github-event" and value != REQUESTS[name]["headers"][header])
    with pytest.raises(SignatureRefused):
        event(name, headers={header: value})


@settings(derandomize=True, max_examples=200)
@given(st.sampled_from([b"", b"payload=", b'{"a":', b"[" * 5_000]), st.binary())
def test_any_signed_body_is_an_event_or_invalid(beginning, rest):
    headers = {"x-hub-signature-256": "sha256=" + hmac.digest(b"s", beginning + rest, "sha256").hex()}
    with suppress(InvalidPayload):
        assert verified_event(SENDERS["github"], "s", headers, beginning + rest, 0)["id"]


PERSON, OWN = {"user": "UADA", "text": "Hi"}, {"user": "UBOT", "bot_id": "B1", "text": "Hello"}


def changed(before, **changes):
    return {"subtype": "message_changed", "previous_message": before, "message": before | changes}


@pytest.mark.parametrize(
    ("inner", "starts_work"),
    [
        (PERSON, True),
        (changed(PERSON, text="Hi!"), True),
        ({"subtype": "message_deleted", "previous_message": PERSON}, True),
        ({"user": "UOTHER", "bot_id": "B2", "app_id": "A2"}, True),
        (changed({"bot_id": "B2"}, attachments=[{"text": "Resolved"}]), True),
        ({"type": "member_joined_channel", "user": "UBOT"}, True),
        ({"type": "reaction_added", "user": "UADA", "item_user": "UBOT"}, True),
        ({"type": "team_join", "user": {"id": "UNEW"}}, True),
        (OWN, False),
        ({"subtype": "bot_message", "bot_id": "B1", "app_id": "A1"}, False),
        ({"user": "UADA", "bot_id": "B3", "bot_profile": {"app_id": "A1"}}, False),
        (changed(OWN, text="Hello, Ada"), False),
        ({"subtype": "message_deleted", "previous_message": OWN}, False),
        ({"type": "reaction_added", "user": "UBOT"}, False),
        (changed(PERSON, reply_count=1), False),
        (changed(PERSON, attachments=[{"from_url": "https://example.com"}]), False),
        ({"subtype": "message_replied", "message": PERSON}, False),
    ],
)
def test_slack_app_ignores_its_own_messages(inner, starts_work):
    installed = [{"user_id": "UBOT", "is_bot": True}, {"user_id": "UADA", "is_bot": False}]
    data = {"api_app_id": "A1", "authorizations": installed, "event": {"type": "message", **inner}}
    assert SENDERS["slack"].is_news({}, {"type": "message", "data": data}) == starts_work


@pytest.mark.parametrize(
    ("target", "sender", "starts_work"),
    [
        ("integration 7", "desk[bot]", False),
        ("integration 7", "ada", True),
        ("integration 8", "desk[bot]", True),
        ("repository 7", "desk[bot]", True),
    ],
)
def test_github_app_ignores_its_own_comments(target, sender, starts_work):
    names = "x-github-hook-installation-target-type", "x-github-hook-installation-target-id"
    data = {"comment": {"performed_via_github_app": {"id": 7, "slug": "desk"}}, "sender": {"login": sender}}
    headers = dict(zip(names, target.split(), strict=True))
    assert SENDERS["github"].is_news(headers, {"type": "issue_comment", "data": data}) == starts_work
