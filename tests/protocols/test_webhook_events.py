"""One request starts one piece of work (semantics Q18′). The payloads have the senders' documented forms, with own values."""

import hmac
import json
from urllib.parse import urlencode

import pytest
from hypothesis import given, settings, strategies as st

from aip.errors import PlanInvalid
from aip.migrations.plan_rewriter import upgraded
from aip.orchestration.parse import check, parse
from aip.orchestration.triggers import WebhookTrigger
from aip.orchestration.webhook_senders import SENDERS
from aip.protocols.signed_webhooks import verified_event

NOW, TS = 1_800_000_000, "1799999000.000100"
POST = {"type": "message", "user": "UADA", "text": "pleas refund A17", "ts": TS}


def plan_text(sender, written, version="v3"):
    return f"""
apiVersion: aip/{version}
kind: Plan
metadata: {{name: desk}}
untrusted: approval
agents: {{clerk: {{use: "agents:Clerk"}}}}
triggers:
  hook: {{webhook: {sender}, secret: "secret:HOOK", agent: clerk, role: user, {written}}}
""".encode()


def trigger_of(text):
    return parse(text, "plan.yaml").typed_triggers[0]


def signed(body, type=""):
    """Return the headers of all three senders, and the body."""
    data = (body if isinstance(body, str) else json.dumps(body)).encode()

    def digest(before):
        return hmac.digest(b"secret", before.encode() + data, "sha256").hex()

    return {
        "x-github-event": type,
        "x-hub-signature-256": f"sha256={digest('')}",
        "x-slack-request-timestamp": str(NOW),
        "x-slack-signature": "v0=" + digest(f"v0:{NOW}:"),
        "stripe-signature": f"t={NOW},v1=" + digest(f"{NOW}."),
    }, data


def slack(number, **event):
    inner = {"type": "message", "channel": "C1", "channel_type": "channel", "ts": f"1799999001.{number:06}"}
    outer = {"type": "event_callback", "team_id": "T1", "api_app_id": "A1", "event_id": f"Ev{number}"}
    return signed(outer | {"authorizations": [{"user_id": "UBOT", "is_bot": True}], "event": inner | event})


def github(type, action=None, **more):
    body = {"repository": {"full_name": "acme/shop"}, "sender": {"login": "ada", "type": "User"}, **more}
    return signed(body | ({"action": action} if action else {}), type)


def stripe(number, type="invoice.paid", livemode=True, account=None, **changed):
    body = {
        "id": f"evt_{number}",
        "object": "event",
        "type": type,
        "created": NOW + number,
        "livemode": livemode,
    }
    data = {"object": {"id": "in_1", "object": "invoice", "amount_paid": 8_000, **changed}}
    return signed(body | {"data": data} | ({"account": account} if account else {}))


def thin(type):
    return signed({"id": "evt_9", "object": "v2.core.event", "type": type, "livemode": True})


CORRECTED = POST | {"text": "please refund A17", "edited": {"user": "UADA", "ts": "1799999009.000000"}}
ASKED = slack(1, **POST)
EDIT = slack(2, subtype="message_changed", hidden=True, message=CORRECTED, previous_message=POST)
DELETION = slack(3, subtype="message_deleted", hidden=True, deleted_ts=TS, previous_message=CORRECTED)
MENTION = slack(4, **POST | {"type": "app_mention"})
EDITED_MENTION = slack(5, **CORRECTED | {"type": "app_mention"})
OLD_MENTION = slack(6, **CORRECTED | {"type": "app_mention", "ts": "1790000000.000100"})
REPLY = slack(7, user="UBOB", text="A18 too", thread_ts=TS)
COUNTED = slack(8, subtype="message_replied", hidden=True, message=POST | {"thread_ts": TS, "reply_count": 1})
BROADCAST = slack(9, subtype="thread_broadcast", user="UBOB", text="A19", thread_ts=TS, root=POST)
TOMBSTONE = slack(
    10, subtype="message_changed", message={"subtype": "tombstone", "ts": TS}, previous_message=POST
)
JOINED = slack(11, subtype="channel_join", user="UBOB", text="<@UBOB> has joined the channel")
DIRECT = slack(12, user="UADA", text="Hi", channel="D1", channel_type="im")
FILE = slack(13, subtype="file_share", user="UADA", text="The receipt", files=[{"id": "F1"}])
OTHER_BOT = slack(14, subtype="bot_message", bot_id="B2", text="Disk full")
OWN = slack(15, user="UBOT", bot_id="B1", app_id="A1", text="Refunded.")
EDIT_AT_SAME_TIME = slack(16, subtype="message_changed", ts=TS, message=CORRECTED, previous_message=POST)
LIMITED = signed(
    {"type": "app_rate_limited", "team_id": "T1", "minute_rate_limited": NOW, "api_app_id": "A1"}
)
COMMAND = signed(urlencode({"command": "/refund", "text": "A17", "user_id": "UADA", "trigger_id": "1.2.a"}))
BUTTON = signed(urlencode({"payload": json.dumps({"type": "block_actions", "actions": [{"action_ts": TS}]})}))

ISSUE = {"issue": {"number": 7, "body": "refund A17"}}
ISSUE_STORY = [github("issues", action, **ISSUE) for action in ("opened", "labeled", "edited", "closed")]
COMMENT = {**ISSUE, "comment": {"id": 3, "body": "refund A17"}}
COMMENT_STORY = [github("issue_comment", action, **COMMENT) for action in ("created", "edited", "deleted")]
PULL_STORY = [github("pull_request", action, number=8) for action in ("opened", "synchronize", "closed")]
RELEASE_STORY = [
    github("release", action, release={"id": 2}) for action in ("created", "published", "released")
]
PUSH, PING = github("push", ref="refs/heads/main"), github("ping", zen="Made up.", hook_id=1)
PAID, TESTED = stripe(1), stripe(2, livemode=False)

# The sender, the trigger's settings, the requests, and the indexes of those that start work: by default, and upgraded.
STORIES = [
    ("slack", "events: [message]", [ASKED, EDIT, DELETION, TOMBSTONE], [0], [0]),
    ("slack", "", [ASKED, ASKED, MENTION, EDIT, EDITED_MENTION, DELETION], [0], [0]),
    ("slack", "events: ['message.*']", [ASKED, EDIT, JOINED, DIRECT], [0, 3], [0, 3]),
    ("slack", "events: [app_mention]", [ASKED, EDITED_MENTION, OLD_MENTION], [1], [1]),
    ("slack", "events: [message, message.message_changed]", [ASKED, EDIT, EDIT, DELETION], [0, 1], [0, 1]),
    ("slack", "events: [message, message.message_changed]", [ASKED, EDIT_AT_SAME_TIME], [0, 1], [0, 1]),
    ("slack", "events: [message.message_deleted]", [ASKED, EDIT, DELETION], [2], [2]),
    ("slack", "events: [message]", [REPLY, COUNTED, BROADCAST, FILE], [0, 2, 3], [0, 2, 3]),
    ("slack", "events: [message]", [OTHER_BOT, OWN], [0], [0]),
    ("slack", "", [JOINED, LIMITED], [], [0, 1]),
    ("slack", "events: [message.channel_join, app_rate_limited]", [JOINED, LIMITED, ASKED], [0, 1], [0, 1]),
    ("slack", "events: [message.im]", [ASKED, DIRECT], [1], [1]),
    ("slack", "events: [message.channels]", [ASKED, DIRECT, EDIT, FILE], [0, 3], [0, 3]),
    ("slack", "events: [/refund, block_actions]", [COMMAND, BUTTON, ASKED], [0, 1], [0, 1]),
    ("github", "events: [issues.opened]", ISSUE_STORY * 2, [0], [0]),
    ("github", "events: [issues]", ISSUE_STORY, [0], [0, 1, 2, 3]),
    ("github", "events: [issues], prompt: Go.", ISSUE_STORY, [0], [0, 1, 3]),
    ("github", "events: [issues], follow_ups: drop", ISSUE_STORY, [0], [0]),
    ("github", "events: ['issues.*'], prompt: Go.", ISSUE_STORY, [0, 1, 2, 3], [0, 1, 2, 3]),
    ("github", "events: ['*.closed']", ISSUE_STORY + PULL_STORY, [3, 6], [3, 6]),
    ("github", "prompt: Go.", [*COMMENT_STORY, PUSH, PING], [0, 3], [0, 3]),
    ("github", "events: [pull_request, pull_request.synchronize]", PULL_STORY, [0, 1], [0, 1, 2]),
    ("github", "events: [release.published]", RELEASE_STORY, [1], [1]),
    ("github", "events: [repository_dispatch.deploy]", [github("repository_dispatch", "deploy")], [0], [0]),
    ("github", "events: [+issues.archived]", [*ISSUE_STORY, github("issues", "archived")], [4], [4]),
    ("stripe", "events: ['invoice.*']", [PAID, PAID, stripe(3, "charge.succeeded")], [0], [0]),
    ("stripe", "", [PAID, TESTED], [0], [0, 1]),
    ("stripe", "mode: test", [PAID, TESTED], [1], [1]),
    ("stripe", "mode: both", [PAID, TESTED], [0, 1], [0, 1]),
    (
        "stripe",
        "",
        [PAID, stripe(4), stripe(5, id="in_2"), stripe(6, account="acct_2")],
        [0, 2, 3],
        [0, 2, 3],
    ),
    ("stripe", "", [stripe(7, "invoice.updated"), stripe(8, "invoice.updated")], [0, 1], [0, 1]),
    ("stripe", "", [thin("v2.core.event_destination.ping"), thin("v2.core.account.created")], [1], [1]),
]


def started(trigger, requests):
    """Return the indexes of the requests that the gateway passes on, and that are new to the broker."""
    first = {}
    for index, (headers, body) in enumerate(requests):
        event = verified_event(trigger.sender, "secret", headers, body, NOW)
        if trigger.sender.is_news(headers, event) and not trigger.why_unwanted(event):
            first.setdefault(trigger.occurrence_of(event), index)
    return [*first.values()]


def refusals(text):
    return [problem for problem in check(parse(text, "plan.yaml"), {}) if problem.code == "check.trigger"]


@pytest.mark.parametrize(("sender", "written", "requests", "by_default", "after_upgrade"), STORIES)
def test_each_kind_of_event_gives_the_stated_work(sender, written, requests, by_default, after_upgrade):
    text, former = plan_text(sender, written), plan_text(sender, written, "v1")
    assert not refusals(text)
    assert started(trigger_of(text), requests) == by_default
    assert started(trigger_of(upgraded(former, "plan.yaml").text), requests) == after_upgrade


@pytest.mark.parametrize(
    ("sender", "name", "hint"),
    [
        ("github", "issues.open", "`issues.opened`"),
        ("github", "issue", "`issues`"),
        ("github", "Issues", "`issues`"),
        ("github", "push.created", "write +"),
        ("github", "synchronize", "`pull_request.synchronize`"),
        ("github", "ping", "remove it"),
        ("slack", "message_changed", "`message.message_changed`"),
        ("slack", "message.channel", "`message.channels`"),
        ("slack", "url_verification", "remove it"),
        ("stripe", "invoice", "`invoice.*`"),
        ("stripe", "invoice.payed", "`invoice.paid`"),
        ("stripe", "invoice_paid", "`invoice.paid`"),
    ],
)
def test_a_filter_that_can_never_match_is_refused(sender, name, hint):
    (problem,) = refusals(plan_text(sender, f"events: [{name}]"))
    assert (problem.line, name in problem.message, hint in problem.suggestion) == (8, True, True)


def test_a_name_that_may_be_new_is_refused_only_by_default_and_without_its_mark():
    written = "mode: live, events: [capital.financing_offer.created]"
    assert refusals(plan_text("stripe", written))
    assert not refusals(plan_text("stripe", written.replace("[", "[+")))
    assert not refusals(plan_text("standard", "events: [anything]"))


@pytest.mark.parametrize(
    ("sender", "written"),
    [("github", "mode: live"), ("stripe", "follow_ups: take"), ("stripe", "mode: real")],
)
def test_a_setting_that_the_sender_lacks_is_refused(sender, written):
    with pytest.raises(PlanInvalid, match=written.partition(":")[0]):
        parse(plan_text(sender, written), "plan.yaml")


KEYS = st.sampled_from(
    ["event", "type", "subtype", "action", "ts", "edited", "channel_type", "data", "object", "id", "livemode"]
)
WORDS = st.sampled_from(["message", "app_mention", "message_changed", "invoice.paid", TS])
BODIES = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | WORDS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=5),
)


@settings(derandomize=True, max_examples=150)
@given(st.sampled_from(["slack", "github", "stripe"]), st.dictionaries(KEYS, BODIES))
def test_any_signed_body_starts_work_at_most_once(sender, body):
    assert started(WebhookTrigger("hook", {}, webhook=sender), [signed(body, "issues")] * 2) in ([], [0])


@settings(derandomize=True, max_examples=60)
@given(st.sampled_from(["slack", "github", "stripe"]), st.data())
def test_listed_event_name_is_valid_and_an_extended_name_is_not(sender, data):
    name = data.draw(st.sampled_from(sorted(SENDERS[sender].event_names)))
    assert SENDERS[sender].fault_of(name) is None
    assert SENDERS[sender].fault_of(name + data.draw(st.text("qz[!", min_size=1)))
