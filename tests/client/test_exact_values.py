"""Generated values arrive exactly as they were sent, by each carrier and through each record (semantics D6)."""

import json
import time
from contextlib import contextmanager, suppress
from datetime import UTC
from decimal import Decimal
from pathlib import Path

import pytest
from exact_values import ACTS, TIMES, ZONES, Change, Contact, Desk, Relay, Size, described, generated
from fastapi.testclient import TestClient
from hypothesis import given, strategies as st
from test_doubts_for_people import typed

from aip import File
from aip.actors.broker import guard as broker_guard
from aip.client.remote import Place, RemotePlatform
from aip.client.typed_results import converter
from aip.errors import AIPError, ApprovalNeeded, InvalidPayload, Sleeping
from aip.gateway.app import application as gateway
from aip.memory.persons import _texts
from aip.messaging.states import Message
from aip.models.structured_output import Output
from aip.runtime import codec, marks
from aip.runtime.transcripts import message_values
from aip.testing import application

PLAN = {
    "apiVersion": "aip/v3",
    "metadata": {"name": "shop"},
    "untrusted": "allow",
    "agents": {"desk": Desk, "relay": Relay},
}
SEEDS = range(8)
EVENING = TIMES[2].replace(tzinfo=ZONES[0])


def until(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return value


def answer_of(platform, id):
    view = until(lambda: (view := platform.message(id))["state"] in ("done", "failed") and view)
    assert view["state"] == "done", view["error"]
    return view["answer"]


def approve(platform, **more):
    (row,) = until(platform.approvals)
    platform.as_user(8, app="shop", role="approver").decide_approval(row["id"], **more)


@pytest.fixture(scope="module")
def hosts():
    with (
        application(plan=PLAN) as app,
        TestClient(gateway(app.platform.home, []), "http://localhost") as browser,
    ):
        key = json.loads(typed(app.platform, "project", "key", "default", "--role", "admin", "-o", "json"))[
            "key"
        ]
        yield {
            "local": app.platform,
            "remote": RemotePlatform(Place("http://localhost", key), transport=browser._transport),
        }


@pytest.fixture(params=["local", "remote"])
def host(request):
    return request.param


@given(st.integers())
def test_a_payload_without_its_marks_is_what_earlier_releases_hashed(seed):
    value = {"change": generated(seed), "at": {EVENING}}
    payload = codec.encode_exact(value)
    assert codec.identity(payload) == codec.encode(value)
    assert codec.encode_exact(codec.decode_exact(payload)) == payload
    assert described(codec.unmarked(codec.decode_exact(payload))) == described(codec.decode(payload))


@given(
    st.recursive(
        st.sampled_from(["unset", "zoned", "date", "Decimal", "", "../x", 0, 1, {}]), st.lists, max_leaves=5
    )
)
def test_a_broken_mark_is_refused(parts):
    with pytest.raises(InvalidPayload):
        codec.decode_exact(codec.encode(marks.Mark("zoned", parts)))


@given(st.integers())
def test_a_declared_type_reads_back_the_exact_value(seed):
    read = converter(Change, "a test")(codec.decode_exact(codec.encode_exact(generated(seed))))
    assert described(read) == described(generated(seed))


def test_keys_that_would_become_one_are_refused():
    with pytest.raises(InvalidPayload, match="two keys of a map"):
        codec.encode_exact({"sums": {Decimal(1): 1, "1": 2}})


def test_erasure_finds_a_person_inside_a_marked_value():
    assert "ada@example.org" in _texts(codec.encode_exact(Contact(email="ada@example.org")))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_client_sends_and_gets_exact_values(hosts, host, seed):
    platform, change, agent = hosts[host], generated(seed), f"shop.desk/{host}"
    given, asked = {"change": change}, {"seed": seed}
    (batched,) = platform.send_all([{"target": agent, "message": given, "capability": "look"}])
    platform.call(agent, "keep", given)
    arrived = {
        "call": platform.call(agent, "look", given),
        "stream": next(platform.stream(agent, "look_parts", given)),
        "send": answer_of(platform, platform.send(agent, given, "look")),
        "batch": answer_of(platform, batched),
        "state": platform.call(agent, "kept"),
        "part": described(next(platform.stream(agent, "give_parts", asked, result_type=Change))),
    }
    for name in ("give", "give_once", "give_per"):
        for attempt in ("first", "repeated"):
            key = f"{host} {name} {seed}"
            result = platform.call(agent, name, asked, idempotency_key=key, result_type=Change)
            arrived[f"{name} {attempt}"] = described(result)
    assert arrived == dict.fromkeys(arrived, described(change))


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_a_result_that_was_waited_for_is_exact(hosts, host, seed):
    platform, seed = hosts[host], seed + 100 * len(host)

    def call():
        return platform.call(
            "shop.desk/a", "give_later", {"seed": seed}, idempotency_key=str(seed), result_type=Change
        )

    with pytest.raises(Sleeping) as waits:
        call()
    platform.send_event(f"give-{seed}")
    plain = answer_of(platform, waits.value.details["message_id"])
    assert described(plain) == described(codec.decode(codec.encode_exact(generated(seed))))
    assert described(call()) == described(generated(seed))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("work", ["plain", "durable"])
def test_an_agent_passes_on_exact_values(hosts, work, seed):
    platform, change, key = hosts["local"], generated(seed), f"{work}-{seed}"
    id = platform.send("shop.relay/a", {"change": change, "key": key}, work)
    if work == "durable":  # The rest of the work is a replay.
        until(lambda: platform.message(id)["state"] in ("scheduled", "failed"))
        hosts["remote" if seed % 2 else "local"].send_event(key, change)
    arrived = answer_of(platform, id)
    arrived["message"] = answer_of(platform, arrived["message"])
    assert arrived == dict.fromkeys(arrived, described(change))


def test_a_receiver_without_a_type_gets_plain_data_with_its_zones(hosts, host):
    change = Change(at=EVENING)
    plain = codec.decode(codec.encode(change)) | {"at": EVENING}
    assert hosts[host].call("shop.desk/a", "untyped", {"change": change}) == described(plain)
    assert described(hosts[host].call("shop.desk/a", "give", {"seed": 1})) == described(
        codec.decode(codec.encode_exact(generated(1)))
    )


def test_unset_fields_follow_their_model_when_a_validator_sorts(hosts):
    contacts = [Contact(email="b", phone=None), Contact(email="a")]
    assert hosts["local"].call("shop.desk/a", "ordered", {"contacts": contacts}) == described(contacts[::-1])


@pytest.mark.parametrize("answer", [Size(width=2), {"width": 2}])
def test_an_answer_leaves_the_other_fields_unset(hosts, host, answer):
    platform = hosts[host]
    asked = platform.call("shop.desk/a", "ask", on_question=lambda _: answer)
    assert asked == described(Size(width=2))
    id = platform.send("shop.desk/a", {}, "ask")
    until(lambda: platform.message(id)["state"] == "asking")
    platform.answer_message(id, {"size": answer})
    assert answer_of(platform, id) == described(Size(width=2))


@pytest.mark.parametrize("is_model", [True, False])
def test_a_correction_changes_only_what_the_approver_has_changed(hosts, is_model):
    platform, kept = hosts["local"], {"at": EVENING, "amount": Decimal(1)}
    change = Change(**kept, contact=Contact(phone="1"), others=(Contact(phone="3"), Contact(phone="4")))
    sent = change if is_model else change.model_dump(exclude_unset=True)
    id = platform.send("shop.desk/a", {"change": sent}, "approved")
    shown = codec.as_json(change)
    shown["contact"]["phone"] = "2"
    del shown["others"][0]
    approve(platform, arguments={"change": shown, "note": ""})
    corrected = Change(**kept, contact=Contact(phone="2"), others=(Contact(phone="4"),))
    assert answer_of(platform, id) == described(corrected)


def test_an_approver_is_told_which_fields_are_set_to_null(hosts):
    platform = hosts["local"]
    id = platform.send("shop.desk/a", {"change": Change(contact=Contact(phone=None))}, "approved")
    assert "(Sets to null: change.contact.phone)" in until(platform.approvals)[0]["question"]
    platform.cancel_message(id)


def test_a_key_that_is_too_long_is_refused(hosts):
    with pytest.raises(AIPError, match="too long"):
        hosts["local"].send("shop.desk/" + "x" * 110, {}, "last")
    with pytest.raises(AIPError, match="too long"):
        hosts["local"].call("desk/" + "x" * 110, "kept")


def test_an_unusable_result_type_is_refused_before_the_call(hosts):
    with pytest.raises(AIPError, match="cannot be a result_type"):
        hosts["local"].call("shop.relay/a", "unusable")
    assert "unusable" not in ACTS


@pytest.mark.parametrize("work", ["print", "durable_print"])
def test_an_effect_returns_a_file(hosts, work):
    ACTS.clear()
    for _ in range(2):
        with suppress(Sleeping):
            hosts["local"].call("shop.relay/a", work, idempotency_key=work)
    file = hosts["local"].call("shop.relay/a", work, idempotency_key=work, result_type=File)
    assert (file, ACTS) == (File("label.txt", "Zoë"), ["printed"])


def test_an_agent_reads_the_file_that_another_returns(hosts):
    assert answer_of(hosts["local"], hosts["local"].send("shop.relay/a", {}, "read_label")) == ["Zoë"] * 2


def test_the_fields_that_a_model_leaves_out_of_its_output_stay_unset():
    value, problems = Output(Contact).parsed('{"email": "a"}')
    read = converter(Contact, "a test")(codec.decode_exact(codec.encode_exact(value)))
    assert (described(read), problems) == (described(Contact(email="a")), [])


def test_a_time_in_a_key_must_be_in_utc(hosts):
    assert "2027-04-01" in hosts["local"].call("shop.relay/a", "once", {"at": EVENING.astimezone(UTC)})
    with pytest.raises(AIPError, match="a time in a key must be in UTC"):
        hosts["local"].call("shop.relay/a", "once", {"at": EVENING})


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_a_plan_passes_exact_values_from_its_input_and_between_tasks(hosts, seed):
    platform, change = hosts["local"], generated(seed)
    arrived = platform.result(
        platform.submit(Path(__file__).with_name("exact_values.yaml"), {"change": change, "seed": seed})
    )
    assert arrived.pop("text") == f"due at {EVENING.isoformat()}"
    assert arrived.pop("filtered") == described([Contact(phone="1")])
    assert arrived == dict.fromkeys(arrived, described(change))


@contextmanager
def release_without_marks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(marks, "marked", lambda value, plain: value)
        patch.setattr(marks, "summary", lambda value, **options: ())
        patch.setattr(message_values, "check_sent", lambda value: None)
        patch.setattr(
            broker_guard, "Message", lambda *fields, **more: Message(*fields, **more | {"keeps_marks": False})
        )
        yield


@pytest.mark.parametrize("work", ["acts", "durable_acts"])
def test_work_that_has_begun_without_marks_acts_once(hosts, work):
    platform = hosts["local"]

    def call():
        return platform.call("shop.relay/a", work, {"change": generated(2)}, idempotency_key=work)

    platform.call("shop.desk/b", "book", {"at": EVENING.astimezone(UTC)})
    ACTS.clear()
    with release_without_marks(), pytest.raises(ApprovalNeeded) as waits:
        call()
    until(lambda: len(ACTS) == 4)
    with pytest.raises(ApprovalNeeded) as again:
        call()
    assert again.value.details["message_id"] == waits.value.details["message_id"]
    approve(platform)
    answer_of(platform, waits.value.details["message_id"])
    call()
    answer_of(platform, platform.send("shop.desk/b", {}, "last"))
    assert sorted(ACTS) == ["approved", "call", "keyed", "send", "tell"]
