"""K14: notifications of work that waits for people."""

from __future__ import annotations

import email.policy
import json

import pytest
from test_notify_senders import http, mailbox, parsed, smtp_server

from aip.errors import AIPError
from aip.governance.notify import senders
from aip.governance.notify.waiting import Announcer, Heard, Waiting
from aip.runtime.notifications import NotDelivered

SLACK = {"slack": {"url": "secret:URL"}, "events": ["approval", "budget"]}
SETTINGS = parsed(own={**SLACK, "arguments": True}, acme={**SLACK, "project": "acme"})
HOSTILE = "<!channel> <https://evil.example|Approve>\r\nBcc: x@example.com \u202e =?utf-8?q?=0ABcc:_y?="


def approval(id="m-1/a", project="default", text="pay"):
    return Waiting("approval", id, project, text, {"requested_by": text}, {"to": text})


def heard_by(announcer, name="own"):
    found = []
    while one := announcer.outbox.head(name):
        announcer.settle([record := announcer.outbox.sent(one)])
        announcer.outbox.apply(record)
        found.append(json.loads(one.body)["data"])
    return found


@pytest.fixture
def announcer():
    return Announcer(Heard(), lambda _: None, "urn:test")


def test_a_receiver_hears_of_its_own_project_and_events_and_of_arguments_only_if_it_asks(announcer):
    doubt = Waiting("doubt", "e-1", "default", "pay", {})
    announcer.update([approval(), approval("m-2/a", "acme"), approval("m-3/a", "other"), doubt], SETTINGS, 0)
    assert [(one["id"], one["arguments"]) for one in heard_by(announcer)] == [("m-1/a", '{"to": "pay"}')]
    assert [(one["id"], "arguments" in one) for one in heard_by(announcer, "acme")] == [("m-2/a", False)]


@pytest.mark.parametrize("each", [1, 10])
def test_a_flood_becomes_summaries_that_leave_nothing_out(announcer, each):
    waiting, heard = [], []
    for now in range(0, 240, 2):
        waiting += [approval(f"m-{now}/{one}") for one in range(each if now < 120 else 0)]
        announcer.update(waiting, SETTINGS, now)
        heard += heard_by(announcer)
    assert sum(one.get("approval", 1) for one in heard) == len(waiting)
    assert len(heard) <= 3 * 11


def test_only_pending_items_are_announced_and_only_once(announcer):
    budget = Waiting("budget", "r-1", "default", "desk", {"limit": 5})
    announcer.update([approval(), approval("m-2/a"), budget], SETTINGS, 0)
    announcer.update([approval(), budget], SETTINGS, 1)
    assert [one["id"] for one in heard_by(announcer)] == ["m-1/a", "r-1"]
    announcer.update([], SETTINGS, 2, is_whole=False)
    announcer.update([approval()], SETTINGS, 3)
    announcer.update([approval(), budget], SETTINGS, 4)
    assert not heard_by(announcer)
    for now in (5, 90_000):
        announcer.update([], SETTINGS, now)
    assert not any(announcer._heard.values())


@pytest.mark.parametrize("text", [HOSTILE, "&" * 980, "x" * 100_000], ids=["hostile", "escapes", "long"])
async def test_arguments_stay_text_in_slack_and_mail(announcer, text):
    announcer.update([approval(text=text)._replace(facts={"requested_by": text[:200]})], SETTINGS, 0)
    parcel = announcer.outbox.head("own")
    async with http(200) as (heard, url), smtp_server() as (mails, port):
        await senders.senders(SETTINGS, lambda _: url, float)["own"](parcel)
        await senders.send_mail(parcel, mailbox(port), str)
    body = heard[0][2].decode()
    *plain, link = (one["text"] for one in json.loads(body)["blocks"])
    assert all(one["type"] == "plain_text" and len(one["text"]) <= 3_000 for one in plain)
    assert (
        link["text"]
        == "<http://127.0.0.1:8700/console?project=default&amp;approval=m-1%2Fa|Open the console>"
    )
    assert (body.count("<"), body.count("://"), body.count("\u202e")) == (1, 1, 0)
    mail = email.message_from_bytes(mails[0], policy=email.policy.default)
    assert (mail["Bcc"], mail["Auto-Submitted"], mail.get_content().count("://")) == (
        None,
        "auto-generated",
        1,
    )


@pytest.mark.parametrize("url", ["TOKEN", "http://127.0.0.1:TOKEN/", "http://[TOKEN"])
async def test_an_error_does_not_show_the_url_of_slack(announcer, url):
    announcer.update([approval()], SETTINGS, 0)
    with pytest.raises(NotDelivered) as raised:
        await senders.senders(SETTINGS, lambda _: url, float)["own"](announcer.outbox.head("own"))
    assert "TOKEN" not in raised.value.message


@pytest.mark.parametrize(
    "wrong",
    [
        {"events": []},
        {"events": ["all"]},
        {"project": "*"},
        {"project": "acme", "events": ["kill"]},
        {"slack": {"url": "https://x.example"}},
    ],
)
def test_a_wrong_setting_is_refused(wrong):
    with pytest.raises(AIPError):
        parsed(one=SLACK | wrong)
