"""A webhook starts work unless it is a repeat, and its sender gets the answer that it expects."""

import base64
import hmac
import time
from urllib.parse import urlencode

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient
from test_embedded import typed

import aip
from aip.testing import application

SECRET, URL = b"made-up-secret", "https://example.com/hooks/desk/sms"
TWILIO = {
    "header": "X-Twilio-Signature",
    "algorithm": "sha1",
    "encoding": "base64",
    "signed": URL + "{sorted_form}",
    "id": "digest",
    "answer": {"content_type": "text/xml", "body": "<Response/>"},
}
TRIGGERS = {
    "by_body": {"webhook": "github"},
    "by_id": {"webhook": "github", "repeats": "same_id"},
    "sms": {"webhook": TWILIO},
    "form": {"webhook": {"header": "X-Hub-Signature-256", "prefix": "sha256=", "id": {"body": "event.id"}}},
}


class Sorter(aip.Agent):
    @aip.capability
    async def sort(self, event: dict) -> dict:
        return {"data": event["data"], "form": event["form"]} if "form" in event else event["data"]


@pytest.fixture(scope="module")
def desk():
    shared = {"secret": "secret:HOOK", "agent": "sorter"}
    triggers = {name: trigger | shared for name, trigger in TRIGGERS.items()}
    plan = {"metadata": {"name": "desk"}, "agents": {"sorter": Sorter}, "triggers": triggers}
    (web := Starlette()).mount("/", aip.routes())
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOOK", SECRET.decode())
        patch.setattr("aip.gateway.service.TELL_EVERY_S", 0.05)
        with application(plan=plan) as app, TestClient(web) as sender:
            yield app, sender


def deliver(sender, trigger, body, delivery="d1"):
    headers = {
        "X-GitHub-Event": "repository_dispatch",
        "X-GitHub-Delivery": delivery,
        "X-Hub-Signature-256": f"sha256={hmac.digest(SECRET, body, 'sha256').hex()}",
    }
    return sender.post(f"/hooks/desk/{trigger}", content=body, headers=headers)


def test_an_equal_body_is_dropped_in_sight_of_sender_and_operator(desk, caplog):
    app, sender = desk
    first, second = (deliver(sender, "by_body", b'{"action": "nightly"}', id) for id in ("d1", "d2"))
    assert first.json() == second.json()
    assert [answer.headers.get("AIP-Dropped") for answer in (first, second)] == [None, "same_body"]
    reason = "desk.by_body: a delivery started no work"
    assert reason in caplog.text
    assert "`repeats: same_id`" in caplog.text
    while reason not in typed(app.platform.home, "audit", "query", "--kind", "gateway.refused", "-o", "json"):
        time.sleep(0.2)


def test_a_plan_can_let_the_id_of_a_delivery_decide(desk, caplog):
    app, sender = desk
    answers = [deliver(sender, "by_id", b'{"action": "nightly"}', id) for id in ("d1", "d1", "d2")]
    assert [answer.headers.get("AIP-Dropped") for answer in answers] == [None, "same_id", None]
    first, again, second = (answer.json()["message"] for answer in answers)
    assert first == again != second
    assert app.wait_for(second)["answer"] == {"action": "nightly"}
    assert "started no work" not in caplog.text


def test_a_trigger_that_compares_ids_is_not_told_to(desk, caplog):
    answers = [deliver(desk[1], "by_id", b'{"action": "nameless"}', "") for _ in range(2)]
    assert answers[1].headers["AIP-Dropped"] == "same_body"
    assert "lacks the header X-GitHub-Delivery" in caplog.text
    assert "same_id" not in caplog.text


@pytest.mark.parametrize(
    "bodies",
    [
        [b'{"event": {"id": "a%s"}}' % end for end in (rb"\ud83d", rb"\ud83e", rb"\ufffd", b"\xed\xb0\x80")],
        [b"event.id=b%E9", b"event.id=b%E8"],
    ],
)
def test_ids_that_differ_only_in_broken_characters_are_separate_events(desk, bodies):
    dropped = [deliver(desk[1], "form", body).headers.get("AIP-Dropped") for body in bodies * 2]
    assert dropped == [None] * len(bodies) + ["same_id"] * len(bodies)


def test_twilio_gets_xml_also_for_a_repeat(desk):
    form = {"Add.On": "1", "Body": "Where is my parcel?", "MessageSid": "SM1"}
    signed = URL + "".join(name + value for name, value in form.items())
    headers = {"X-Twilio-Signature": base64.b64encode(hmac.digest(SECRET, signed.encode(), "sha1")).decode()}
    for dropped in (None, "same_body"):
        answer = desk[1].post("/hooks/desk/sms", content=urlencode(form), headers=headers)
        assert (answer.text, answer.headers["content-type"]) == ("<Response/>", "text/xml; charset=utf-8")
        assert answer.headers.get("AIP-Dropped") == dropped


@pytest.mark.parametrize(
    ("trigger", "body", "data"),
    [
        (
            "by_body",
            rb'{"cut": "a\ud83d", "\uDE00": "\ud83d\ud83d\ude00"}',
            {"cut": "a\ufffd", "\ufffd": "\ufffd😀"},
        ),
        ("by_body", rb'{"path": "C:\\ud83d"}', {"path": "C:\\ud83d"}),
        ("by_body", b'{"raw": "\xed\xa0\xbd"}', {"raw": "\ufffd"}),
        ("by_body", b'{"n": [18446744073709551615, 18446744073709551616]}', {"n": [2**64 - 1, str(2**64)]}),
        ("by_body", b'{"n": [-9223372036854775809, 1e999, 1.5]}', {"n": [str(-(2**63) - 1), "1e999", 1.5]}),
        ("by_body", b"payload=plain+words&to=ada", {"payload": "plain words", "to": "ada"}),
        ("by_body", b"payload=7&to=ada", {"payload": "7", "to": "ada"}),
        ("by_body", b"payload=%7B%22a%22%3A%22%5Cud83d%22%7D", {"a": "\ufffd"}),
        ("by_body", b"data%5Bid%5D=1&x-y=2", {"data[id]": "1", "x-y": "2"}),
        ("by_body", b"payload=%7B%22a%22%3A1%7D&From=x", {"data": {"a": 1}, "form": {"From": ["x"]}}),
        ("by_body", b"M=1&M=2&N=3", {"data": {"M": "2", "N": "3"}, "form": {"M": ["1", "2"]}}),
        ("form", b"event.id=e1", {"event.id": "e1"}),
    ],
)
def test_an_odd_body_with_a_right_signature_reaches_the_agent(desk, trigger, body, data):
    app, sender = desk
    assert app.wait_for(deliver(sender, trigger, body).json()["message"])["answer"] == data
