"""Q18″: senders of webhooks that a plan describes.

`tests/vectors/webhooks/published.json` has the secrets, bodies and signatures that vendors have published, each with its source.
"""

import base64
import hmac
import json
from pathlib import Path

import jsonschema
import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from aip.errors import InvalidPayload, PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.plan_schema import plan_schema
from aip.orchestration.signature_scheme import Scheme
from aip.orchestration.triggers import kind_of
from aip.protocols.signed_webhooks import SignatureRefused, challenge_answer, verified_event

PUBLISHED = json.loads((Path(__file__).parents[1] / "vectors/webhooks/published.json").read_bytes())
SCHEMA = jsonschema.Draft202012Validator(plan_schema())
NOW, SECRET = 1_800_000_000, "not-for-the-answer"
PLAIN = {"header": "Sig", "id": "digest"}
STAMPED = PLAIN | {"signed": "{timestamp}.{body}", "timestamp": {"header": "At"}}
LISTED = STAMPED | {"separators": ", ", "prefix": "v1=", "timestamp": {"prefix": "t="}}
seeded = settings(derandomize=True, max_examples=200)


def plan_of(webhook, **more):
    return {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "desk"},
        "agents": {"clerk": {"use": "agents:Clerk"}},
        "triggers": {"hook": {"webhook": webhook, "secret": "secret:HOOK", "agent": "clerk", **more}},
    }


def sender_of(webhook, **more):
    """Parse a description, and read it back from its stored form, as the gateway does."""
    (trigger,) = parse(json.dumps(plan_of(webhook, **more)).encode(), "plan.yaml").typed_triggers
    SCHEMA.validate(plan_of(webhook, **more))
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(trigger.stored))
    return kind_of(stored).of(stored).sender


def sign(text, key=SECRET):
    return hmac.digest(key.encode(), text.encode(), "sha256").hex()


def event(webhook, headers, body="{}", secret=SECRET):
    return verified_event(sender_of(webhook), secret, headers, body.encode(), NOW)


@pytest.mark.parametrize("vendor", PUBLISHED)
def test_a_published_example_is_an_event_and_any_change_of_it_is_refused(vendor):
    sent = PUBLISHED[vendor]
    sender, body = sender_of(sent["webhook"]), sent["body"].encode()
    request = {"secret": sent["secret"], "headers": sent["headers"], "body": body, "now": sent["at"]}
    found = verified_event(sender, **request)
    assert found["type"] == sent["type"]
    assert found["id"] == sent["id"] if sent["id"] else len(found["id"]) == 64
    changes = [{"secret": "another"}, {"body": body + b" "}]
    changes += [{"body": body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :]} for at in range(len(body))]
    changes += [
        {"headers": sent["headers"] | {name: new}}
        for name, old in sent["headers"].items()
        for new in ("", old[:-1])
    ]
    changes += [{"now": sent["at"] + off_s} for off_s in (-302, 302) if sent["at"]]
    for change in changes:
        with pytest.raises(SignatureRefused):
            verified_event(sender, **request | change)


def test_a_large_form_is_refused_before_it_is_parsed():
    with pytest.raises(SignatureRefused, match="at most 64 KiB"):
        event(PLAIN | {"signed": "{sorted_form}"}, {"sig": sign("a" + "1" * 2**16)}, "a=" + "1" * 2**16)


def test_a_form_in_another_order_or_spelling_is_the_same_event():
    sent = PUBLISHED["twilio"]
    other = "&".join(reversed(sent["body"].replace("%2B", "%2b").split("&")))
    first, second = (
        event(sent["webhook"], sent["headers"], body, sent["secret"]) for body in (sent["body"], other)
    )
    assert first == second
    assert first["data"]["From"] == "+14158675309"


@pytest.mark.parametrize(
    ("webhook", "cause", "cure"),
    [
        (STAMPED | {"signed": "{timestamp}"}, "leaves the body unsigned", "add {body}"),
        (PLAIN | {"signed": ""}, "leaves the body unsigned", "add {body}"),
        (PLAIN | {"signed": "{header.body}"}, "leaves the body unsigned", "add {body}"),
        (STAMPED | {"signed": "{body}"}, "timestamp is not signed", "add {timestamp}"),
        (LISTED | {"signed": "{body}"}, "timestamp is not signed", "add {timestamp}"),
        (PLAIN | {"signed": "{timestamp}{body}"}, "no header or item", "timestamp: {header: NAME}"),
        (PLAIN | {"signed": "{id}{body}"}, "no header is named", "id: {header: NAME}"),
        (PLAIN | {"signed": "{url}{body}"}, "{url}", "write a URL"),
        (PLAIN | {"signed": "{{body}}"}, "a single brace", "it can have"),
        (PLAIN | {"id": {"header": "Id"}}, "a replayed request with a new id", "unsigned: true"),
        (PLAIN | {"id": {"header": "Id", "unsigned": False}}, "a replayed request", "unsigned: true"),
        (PLAIN | {"signed": "{sorted_form}", "id": {"body": "Sid"}}, "where a field ends", "id: digest"),
        (LISTED | {"separators": ""}, "nothing separates", "separators"),
        (LISTED | {"prefix": "v1,"}, "a character of a prefix", "between the items"),
    ],
)
def test_an_unsafe_description_is_refused_with_cause_and_cure(webhook, cause, cure):
    with pytest.raises(PlanInvalid) as refusal:
        sender_of(webhook)
    (problem,) = refusal.value.details["problems"]
    assert cause in problem["message"]
    assert cure in problem["suggestion"]


@pytest.mark.parametrize(
    "webhook",
    [
        {},
        {"header": "Sig"},
        {"id": "digest"},
        ["github"],
        PLAIN | {"header": "Sig: sha256="},
        PLAIN | {"algorithm": "md5"},
        PLAIN | {"encodng": "hex"},
        PLAIN | {"signed": {"body": None}},  # This is how YAML reads `{body}` without quotes.
        PLAIN | {"id": "event_id"},
        PLAIN | {"id": {}},
        PLAIN | {"id": {"body": "id", "header": "Id"}},
        PLAIN | {"id": {"body": "$.id"}},
        PLAIN | {"id": {"body": "events[0].id"}},
        PLAIN | {"challenge": {"body": "token", "answer": {"key": "secret"}}},
        STAMPED | {"timestamp": "At"},
        STAMPED | {"timestamp": {"header": "At", "tolerance": 300}},
    ],
)
def test_the_parser_and_the_schema_refuse_a_malformed_description(webhook):
    with pytest.raises(PlanInvalid):
        parse(json.dumps(plan_of(webhook)).encode(), "plan.yaml")
    assert not SCHEMA.is_valid(plan_of(webhook))


def test_events_need_a_type_and_a_tolerance_must_end_before_the_id_is_forgotten():
    with pytest.raises(PlanInvalid, match="would drop every event"):
        sender_of(PLAIN, events=["paid"])
    with pytest.raises(PlanInvalid, match="at most"):
        sender_of(STAMPED | {"timestamp": {"header": "At", "tolerance": "4d"}})


@pytest.mark.parametrize("value", [None, "", True, 1.5, [], {"a": 1}])
@pytest.mark.parametrize("key", ["id", "type"])
def test_a_signed_request_without_its_id_or_type_is_refused(key, value):
    body = json.dumps({"event": {"it": value}})
    with pytest.raises(InvalidPayload, match=rf"no {key}: the body's event\.it"):
        event(PLAIN | {key: {"body": "event.it"}}, {"sig": sign(body)}, body)


def test_an_id_is_read_where_the_plan_says():
    body = '{"event": {"id": 0}, "type": "not described"}'
    headers = {"sig": sign(body), "id": "d-1"}
    found = event(PLAIN | {"id": {"body": "event.id"}}, headers, body)
    assert (found["id"], found["type"]) == ("0", "")
    assert event(PLAIN | {"id": {"header": "Id", "unsigned": True}}, headers, body)["id"] == "d-1"


def test_a_signed_id_or_header_cannot_be_changed_nor_a_digit_moved_to_the_timestamp():
    webhook = STAMPED | {"signed": "{header.Nonce}:{id}{timestamp}{body}", "id": {"header": "Id"}}
    headers = {"sig": sign(f"n:d-10{NOW}{{}}"), "nonce": "n", "id": "d-10", "at": str(NOW)}
    assert event(webhook, headers)["id"] == "d-10"
    for change in ({"id": "d-11"}, {"nonce": "m"}, {"id": "d-1", "at": f"0{NOW}"}):
        with pytest.raises(SignatureRefused):
            event(webhook, headers | change)


def test_a_timestamp_in_the_body_is_checked_with_its_own_tolerance():
    webhook = PLAIN | {"timestamp": {"body": "sentAt", "format": "milliseconds", "tolerance": "1m"}}
    recent, *refused = (
        json.dumps({"sentAt": at}) for at in ((NOW - 60) * 1_000, (NOW - 61) * 1_000, NOW, None, True)
    )
    assert event(webhook, {"sig": sign(recent)}, recent)
    for body in refused:
        with pytest.raises(SignatureRefused, match="timestamp"):
            event(webhook, {"sig": sign(body)}, body)


KEY = b"\xfb\xff key"


@pytest.mark.parametrize(
    ("secret_encoding", "secret"),
    [
        ("hex", KEY.hex()),
        ("base64", base64.b64encode(KEY).decode()),
        ("base64", base64.urlsafe_b64encode(KEY).decode()),
    ],
)
def test_a_secret_is_decoded_and_one_that_gives_no_key_accepts_nothing(secret_encoding, secret):
    webhook = PLAIN | {"secret_encoding": secret_encoding, "algorithm": "sha512", "encoding": "upper_hex"}
    assert event(webhook, {"sig": hmac.digest(KEY, b"{}", "sha512").hex().upper()}, secret=secret)
    for wrong in (" ", "====", "grüße!"):
        with pytest.raises(SignatureRefused, match="not a key"):
            event(webhook, {"sig": hmac.digest(b"", b"{}", "sha512").hex().upper()}, secret=wrong)


ISO = STAMPED | {"timestamp": {"header": "At", "format": "iso8601"}}


@pytest.mark.parametrize(
    ("webhook", "headers", "cause"),
    [
        (PLAIN, {}, "header Sig is missing"),
        (PLAIN | {"prefix": "v1="}, {"sig": sign("{}")}, "no signature after 'v1='"),
        (PLAIN, {"sig": "sha256=" + sign("{}")}, "71 characters, not 64"),
        (PLAIN | {"encoding": "base64"}, {"sig": sign("{}")}, "length of sha256 in base64"),
        (PLAIN, {"sig": sign("{}", "another")}, "the same secret"),
        (STAMPED, {"sig": sign("{}")}, "timestamp in the header At is missing"),
        (STAMPED, {"sig": sign(f"{NOW}000.{{}}"), "at": f"{NOW}000"}, "not in the format seconds"),
        (STAMPED, {"sig": sign(f"{NOW - 900}.{{}}"), "at": str(NOW - 900)}, "900 s old"),
        (
            ISO,
            {"sig": sign("2027-01-15T08:00:00.{}"), "at": "2027-01-15T08:00:00"},
            "not in the format iso8601",
        ),
        (PLAIN | {"signed": "{sorted_form}"}, {"sig": sign("")}, "not a form"),
    ],
)
def test_a_refusal_names_the_mismatch_and_neither_secret_nor_signature(webhook, headers, cause):
    with pytest.raises(SignatureRefused) as refusal:
        event(webhook, headers)
    answer = f"{refusal.value.message} {refusal.value.hint} {refusal.value.details}"
    assert cause in answer
    assert SECRET not in answer
    assert sign("{}")[:8] not in answer


def test_only_a_request_with_a_token_is_a_challenge_and_it_needs_no_id():
    webhook = PLAIN | {"id": {"body": "id"}, "challenge": {"body": "test.token"}}
    hashed = webhook | {"challenge": {"body": "test.token", "answer": {"plain": "token", "proof": "hmac"}}}
    for described, body, answer in (
        (webhook, '{"test": {"token": "abc"}}', "abc"),
        (hashed, '{"test": {"token": "abc"}}', {"plain": "abc", "proof": sign("abc")}),
        (hashed, '{"id": 1, "test": {"token": {}}}', None),
    ):
        assert (
            challenge_answer(sender_of(described), SECRET, event(described, {"sig": sign(body)}, body))
            == answer
        )


LISTING, RIGHT = sender_of(LISTED), "v1=" + sign(f"{NOW}.{{}}")
OTHERS = st.lists(st.text(st.sampled_from("v1=0aft;é\x00")).filter(lambda item: not item.startswith("t=")))


@seeded
@given(OTHERS, st.sampled_from([",", ", ", " ", ",,"]), st.randoms(use_true_random=False))
def test_the_right_signature_is_found_among_any_other_items(others, separator, rng):
    rng.shuffle(items := [*others, f"t={NOW}", RIGHT])
    assert verified_event(LISTING, SECRET, {"sig": separator.join(items)}, b"{}", NOW)["data"] == {}


@seeded
@given(
    st.lists(
        st.sampled_from([f"t={NOW}", "t=", "v1=", ",", " ", RIGHT[:-1], RIGHT[3:].upper(), "v0" + RIGHT[2:]])
        | st.text(max_size=3).filter(lambda text: not text.startswith(RIGHT[-1]))
    )
)
def test_a_header_without_the_right_signature_is_refused_whatever_else_it_has(pieces):
    with pytest.raises(SignatureRefused):
        verified_event(LISTING, SECRET, {"sig": "".join(pieces)}, b"{}", NOW)


@seeded
@given(st.text(st.sampled_from("^]\\-[&|~,; "), min_size=1), st.lists(st.text("av1=.+/", min_size=1)))
def test_any_characters_can_separate_the_items(separators, items):
    scheme = Scheme("Sig", separators=separators)
    assert scheme.items({"sig": separators[-1].join(items)}, "") == items
