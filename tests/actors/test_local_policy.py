"""The policy of one process, without the process: a folder of versions, messages, and what becomes of them."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from aip.actors.guard import local_policy
from aip.actors.guard.local_policy import LocalPolicy
from aip.base.ids import key_of, sender_of, well_known
from aip.base.principals import AS_SENT
from aip.errors import ApprovalNeeded, Denied, PlatformUnavailable, UsageError, to_record
from aip.governance.effects.gateway import Proposal
from aip.governance.effects.request_auth import Stamp, stamp_of
from aip.governance.kill.fence import Lineage
from aip.governance.kill.orders import LEVEL_RULES
from aip.governance.policy import approval, followers, rollout
from aip.governance.policy.approval import refuse_unanswerable
from aip.governance.policy.bundle import from_files
from aip.governance.policy.decision import Decision
from aip.governance.policy.enforcement import PolicyDenied
from aip.governance.policy.input import Level
from aip.governance.projects import Role
from aip.runtime import codec
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.guard.credential import Claims, attributes_of
from aip.runtime.waits import approval_in
from aip.storage.settings import Home

CALL = Envelope(
    "m-1", Kind.CALL, "asker@0123456789ab/a", "greeter@0123456789ab/b", "greet", b"", run="r-1", budget="r-1/t"
)  # fmt: skip
YES = '{"allow": true}'


def decision(value: str, revision: str = "r1") -> dict[str, bytes]:
    """A bundle whose decision is this Rego term."""
    return {
        "aip/rules.rego": f"package aip\n\ndecision := {value}\n".encode(),
        ".manifest": json.dumps({"revision": revision, "roots": ["aip"]}).encode(),
    }


def bring(home: Home, files: dict[str, bytes]) -> None:
    """Into force, as `aip policy reload` does it, but without the load gate."""
    place = rollout.folder(home)
    versions = rollout.load_versions(place).stage(rollout.save_bundle(place, from_files(files))).activate()
    rollout.save_versions(place, versions)


class Notes:
    def __init__(self) -> None:
        self.told: list[tuple[str, dict[str, Any]]] = []

    def __call__(self, kind: str, subject: str, detail: Any) -> None:
        self.told.append((kind, dict(detail)))

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.told]


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_policy, "LOOK_EVERY_S", 0.001)
    monkeypatch.setattr(local_policy, "BEAT_S", 0.001)


@pytest.fixture
def notes() -> Notes:
    return Notes()


@pytest.fixture
def policy(home: Home, notes: Notes) -> Iterator[LocalPolicy]:
    one = LocalPolicy(home, notes, lambda _: "cell")
    yield one
    one.close()


async def serving(policy: LocalPolicy, home: Home, value: str, revision: str = "r1") -> LocalPolicy:
    """This decision is in force."""
    bring(home, decision(value, revision))
    return await taken(policy, revision)


async def taken(policy: LocalPolicy, revision: str) -> LocalPolicy:
    following = asyncio.ensure_future(policy.follow())
    async with asyncio.timeout(60):
        while policy.revision != revision:
            await asyncio.sleep(0.001)
    following.cancel()
    return policy


def passes(policy: LocalPolicy, now: float = 0.0, **changes: Any) -> bool:
    return policy.check.peek(msgspec.structs.replace(CALL, **changes), now) is None


# Which policy is in force ---------------------------------------------------------------------------------------------


def test_every_message_is_refused_before_the_first_policy(policy: LocalPolicy) -> None:
    refusal = policy.check.peek(CALL, 0.0)
    assert refusal is not None
    assert "no policy is in force" in refusal.message


async def test_a_process_waits_for_the_first_policy_of_a_new_home(policy: LocalPolicy, home: Home) -> None:
    opening = asyncio.ensure_future(policy.open())
    await asyncio.sleep(0.01)
    assert not opening.done()
    bring(home, decision(YES))
    await asyncio.wait_for(opening, 60)
    assert passes(policy)


async def test_a_process_that_decides_looks_for_a_new_policy_before_its_heartbeat(
    policy: LocalPolicy, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serving(policy, home, YES)
    monkeypatch.setattr(local_policy, "BEAT_S", 1e9)
    bring(home, decision(YES, "r2"))
    taking = asyncio.ensure_future(taken(policy, "r2"))
    assert not (await asyncio.wait([taking], timeout=0.05))[0]
    assert passes(policy)
    await taking


async def test_opening_fails_if_no_policy_comes_into_force(
    policy: LocalPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_policy, "FIRST_S", 0.0)
    with pytest.raises(PlatformUnavailable, match="no policy came into force"):
        await policy.open()


async def test_a_new_policy_applies_to_the_next_message(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, YES)
    assert passes(policy)
    assert passes(policy)
    await serving(policy, home, '{"allow": false}', "r2")
    assert not passes(policy)


async def test_a_process_confirms_a_policy_only_when_it_decides_by_it(
    policy: LocalPolicy, home: Home
) -> None:
    """N3."""
    bring(home, decision(YES))
    await policy.open()
    assert followers.behind(home, 1) == []
    bring(home, decision('{"allow": false}', "r2"))
    assert followers.behind(home, 2) == [f"pid-{os.getpid()}"]
    following = asyncio.ensure_future(policy.follow())
    assert await asyncio.to_thread(followers.wait_for, home, 2) == []
    assert policy.revision == "r2"
    following.cancel()
    await asyncio.wait([following])
    assert followers.behind(home, 3) == []


async def test_an_invalid_policy_version_is_audited_and_the_previous_one_stays(
    policy: LocalPolicy, home: Home, notes: Notes
) -> None:
    await serving(policy, home, YES)
    bring(home, decision("no_such_function(1)", "r2"))
    await policy._look()
    assert (policy.revision, notes.kinds) == ("r1", ["policy.not_taken"])
    assert passes(policy)
    await serving(policy, home, '{"allow": false}', "r3")
    assert not passes(policy)


# What is decided once -------------------------------------------------------------------------------------------------


@pytest.fixture
def asked(policy: LocalPolicy, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The inputs that reached the policy in force."""
    inputs: list[Any] = []
    decide = policy._serving.decide

    def noted(input: Any, *, id: str) -> Decision:
        inputs.append(input)
        return decide(input, id=id)

    monkeypatch.setattr(policy._serving, "decide", noted)
    return inputs


async def test_decisions_are_cached_per_agent_type(policy: LocalPolicy, home: Home, asked: list[Any]) -> None:
    await serving(policy, home, YES)
    for number in range(5):
        assert passes(policy, id=f"m-{number}", sender=f"asker@0123456789ab/{number}")
    assert len(asked) == 1


async def test_decisions_are_cached_per_address_when_rules_read_addresses(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": endswith(input.subject.address, "/a")}')
    assert [passes(policy, sender=f"asker@0123456789ab/{key}") for key in "abab"] == [
        True,
        False,
        True,
        False,
    ]


async def test_only_addresses_that_rules_read_are_in_the_cache_key(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": startswith(input.subject.address, "asker@")}')
    for key in "abc":
        assert passes(policy, recipient=f"greeter@0123456789ab/{key}")
    assert len(asked) == 1
    assert passes(policy, sender="asker@0123456789ab/other")
    assert len(asked) == 2


@pytest.mark.parametrize(
    ("rule", "decided"), [("true", 1), ('input.tags.attempt != ""', 3)], ids=["not read", "read"]
)
async def test_attempts_are_told_apart_only_where_rules_read_tags(
    policy: LocalPolicy, home: Home, asked: list[Any], rule: str, decided: int
) -> None:
    await serving(policy, home, f'{{"allow": {rule}}}')
    labels = [(("attempt", f"r-1/t/0/1.{number}"), ("data", "pii")) for number in range(3)]
    assert all(passes(policy, labels=one) for one in labels)
    assert len(asked) == decided
    for number, one in enumerate(labels):
        assert (await policy.rule(effect(number, labels=one))).allow
    assert len(asked) == 2 * decided


def effect(number: int, connector: str = "sink", request: Any = None, **changes: Any) -> Proposal:
    fields = {"agent": f"clerk@0123456789ab/{number}", "run": "r-1", "key": str(number), **changes}
    stamp = Stamp(
        cell="c", generation=1, incarnation=1, envelope="m", epoch=0, at=0.0, nonce="", connector=connector, deadline=0.0,
        **fields,
    )  # fmt: skip
    return Proposal(connector, "http", request or {"method": "POST"}, "", stamp.key, stamp)


async def test_effects_with_the_same_policy_input_are_decided_once(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, YES)
    rulings = [await policy.rule(effect(number)) for number in range(3)]
    assert [(ruling.allow, ruling.revision, ruling.id) for ruling in rulings] == [
        (True, "r1", f"m/{number}") for number in range(3)
    ]
    assert len(asked) == 1
    others = [
        effect(1, connector="mail"), effect(1, request={"method": "GET"}), effect(1, run="r-2"), effect(1, tenant="acme"),
        effect(1, labels=(("data", "secret"),)), effect(1, agent="other@0123456789ab/1"),
    ]  # fmt: skip
    for count, other in enumerate(others, 2):
        await policy.rule(other)
        assert len(asked) == count
    await serving(policy, home, '{"allow": false}', "r2")
    assert not (await policy.rule(effect(1))).allow


@pytest.mark.parametrize(
    ("left", "allowed"), [((), True), ((("usd_micro", 1_000),), True), ((("usd_micro", 500),), False)]
)
async def test_effect_policies_see_the_remaining_budget(
    policy: LocalPolicy, home: Home, left: Any, allowed: bool
) -> None:
    await serving(policy, home, '{"allow": object.get(input.budget, "usd_micro", 1000) >= 1000}')
    assert (await policy.rule(effect(1, left=left))).allow is allowed


async def test_effect_policies_see_the_callers_names(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, '{"allow": "writer" in input.subject.names}')
    assert (await policy.rule(effect(1, names=("llm-agent", "writer")))).allow
    assert not (await policy.rule(effect(1, names=("llm-agent", "critic")))).allow


async def test_an_external_policy_is_asked_about_every_locally_allowed_effect(
    policy: LocalPolicy, home: Home
) -> None:
    told: list[Any] = []
    duties = ({"kind": "label", "labels": ["seen"]}, {"kind": "dance"}, {"kind": "notice", "text": "x"})

    async def other(input: Any) -> Decision:
        told.append(input)
        return Decision(len(told) < 3, (), duties, "theirs", f"d-{len(told)}")

    await serving(policy, home, '{"allow": input.capability == "post"}')
    await policy.rule(effect(1))  # And remembered, until somebody else has a say.
    policy.ask_also(other)
    rulings = [await policy.rule(effect(1)) for _ in range(3)]
    assert [ruling.allow for ruling in rulings] == [True, True, False]
    assert [ruling.named()["opa_decision"] for ruling in rulings] == ["d-1", "d-2", "d-3"]
    assert [ruling.obligations for ruling in rulings] == [({"kind": "dance"},)] * 2 + [()]
    assert all(input.rates["effect"] and input.now_s for input in told)
    assert told[1].session.labels == ("seen",)
    assert not (await policy.rule(effect(1, request={"method": "GET"}))).allow
    assert len(told) == 3, "what is denied here is asked nobody else"
    policy.ask_also(None)
    assert (await policy.rule(effect(1))).allow


@pytest.mark.parametrize("named", ["user:ADA@example.org", "user:Ada@example.org"])
@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_central_rule_applies_in_the_stored_and_in_the_sent_spelling_of_an_address(
    policy: LocalPolicy, home: Home, named: str, is_granted: bool
) -> None:
    async def other(input: Any) -> Decision:
        return Decision((input.principal.id == named) == is_granted, (), (), "theirs", "d")

    await serving(policy, home, YES)
    policy.ask_also(other)
    sent = attributes_of({AS_SENT: "user:Ada@example.org"})
    for person, allow in (("user:ADA@example.org", is_granted), ("user:bob@example.org", not is_granted)):
        credential = policy.credentials.issue(Claims(person, (), sent, expires_at=2e10))
        assert (await policy.rule(effect(1, credential=credential))).allow == allow


@pytest.mark.parametrize("capability", ["search_knowledge", "open_page", "list_documents"])
async def test_a_policy_on_the_search_covers_the_other_ways_to_read_knowledge(
    policy: LocalPolicy, home: Home, capability: str
) -> None:
    await serving(policy, home, '{"allow": input.capability != "search_knowledge"}')
    assert not passes(policy, recipient="knowledge-handbook.0a1b2c3d@0123456789ab/any", capability=capability)
    assert passes(policy, capability="open_page")


async def test_an_effect_with_a_label_obligation_is_decided_and_labelled_every_time(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": true, "obligations": [{"kind": "label", "labels": ["seen"]}]}')
    for _ in range(2):
        assert (await policy.rule(effect(1))).allow
    assert len(asked) == 2
    assert asked[1].session.labels == ("seen",)


@pytest.mark.parametrize(
    "changes",
    [
        {"kind": Kind.TELL},
        {"sender": "run/r-1"},
        {"recipient": "other@0123456789ab/b"},
        {"capability": "pay"},
        {"run": "r-2"},
        {"tenant": "acme"},
        {"labels": (("data", "secret"),)},
    ],
    ids=lambda changes: next(iter(changes)),
)
async def test_a_message_that_differs_in_anything_rules_may_read_is_decided_anew(
    policy: LocalPolicy, home: Home, asked: list[Any], changes: dict[str, Any]
) -> None:
    await serving(policy, home, YES)
    assert passes(policy)
    assert passes(policy, **changes)
    assert len(asked) == 2
    assert asked[0] != asked[1]


# What a decision obliges to -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("duty", "met"),
    [
        ('{"kind": "notice", "text": "x"}', True),
        ('{"kind": "record_before"}', True),
        ('{"kind": "isolation", "at_least": "cell"}', True),
        ('{"kind": "dance"}', False),
        ('{"no": "kind"}', False),
    ],
)
async def test_an_obligation_that_this_version_does_not_know_refuses_every_time(
    policy: LocalPolicy, home: Home, duty: str, met: bool
) -> None:
    await serving(policy, home, f'{{"allow": true, "obligations": [{duty}]}}')
    assert [passes(policy) for _ in range(3)] == [met] * 3


async def test_a_label_obligation_labels_each_session_despite_caching(
    policy: LocalPolicy, home: Home
) -> None:
    await serving(policy, home, '{"allow": true, "obligations": [{"kind": "label", "labels": ["secret"]}]}')
    for run in ("r-1", "r-2"):
        assert passes(policy, run=run)
        assert policy.labels.store.seen(run) == ("secret",)
    assert policy.labels.store.seen("r-3") == ()


async def test_a_new_session_label_invalidates_cached_decisions(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, '{"allow": count(input.session.labels) == 0}')
    assert passes(policy)
    policy.labels.add_to("r-1", ("secret",))
    assert not passes(policy)
    assert passes(policy, run="r-2")


async def test_unreadable_session_labels_refuse_the_message(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, YES)
    policy.labels.add_to("r-1", ("secret",))
    (home.state / "sessions" / "labels.jsonl").write_text("not a fact\n" * 9)
    LocalPolicy(home, Notes(), lambda _: "cell").labels.store._words[0] += 1
    assert not passes(policy)


# Facts that change ----------------------------------------------------------------------------------------------------


async def test_an_agent_that_sends_too_much_is_refused_until_the_next_second(
    policy: LocalPolicy, home: Home
) -> None:
    await serving(policy, home, '{"allow": object.get(input.rates, input.kind, 0) <= 5}')
    assert [passes(policy, 1.5) for _ in range(7)] == [True] * 5 + [False] * 2
    assert passes(policy, 1.5, sender="asker@0123456789ab/other")
    assert passes(policy, 1.5, kind=Kind.TELL)
    assert passes(policy, 2.0)


async def test_rates_are_bucketed_so_that_decisions_stay_cached(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": object.get(input.rates, input.kind, 0) <= 5000}')
    assert all(passes(policy) for _ in range(5_000))
    assert [input.rates["call"] for input in asked] == [
        1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000
    ]  # fmt: skip


async def test_inputs_that_no_rule_reads_do_not_invalidate_the_cache(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, YES)
    assert all(passes(policy, float(second)) for second in range(50))
    assert len(asked) == 1


@pytest.mark.parametrize(
    ("left", "allowed"), [(None, True), (2_000, True), (1_000, True), (999, False), (-1, False)]
)
async def test_policy_input_has_the_remaining_budget(home: Home, left: int | None, allowed: bool) -> None:
    accounts = {} if left is None else {"r-1/t": {"usd_micro": left}}
    policy = LocalPolicy(home, Notes(), lambda _: "cell", budget=lambda account: accounts.get(account, {}))
    await serving(policy, home, '{"allow": object.get(input.budget, "usd_micro", 1000) >= 1000}')
    assert passes(policy) is allowed
    assert passes(policy, budget="")
    policy.close()


async def test_policy_input_has_the_senders_reputation_with_the_person(home: Home) -> None:
    placement = Placement(Membership(1))
    policy = LocalPolicy(home, Notes(), lambda _: "cell", known=placement.known)
    await serving(policy, home, '{"allow": input.reputation >= 0.5}')
    assert passes(policy)
    placement.rate({"asker@0123456789ab/a": {policy.credentials.owner: 0.45, "": 0.9}})
    assert not passes(policy)
    assert passes(policy, sender="asker@0123456789ab/b")
    ada = policy.credentials.issue(Claims("user:ada", expires_at=9.0))
    assert passes(policy, credential=ada)
    placement.rate({})
    assert passes(policy)
    policy.close()


async def test_agents_of_equal_reputation_share_a_cached_decision(home: Home) -> None:
    placement = Placement(Membership(1))
    policy = LocalPolicy(home, Notes(), lambda _: "cell", known=placement.known)
    await serving(policy, home, '{"allow": input.reputation >= 0.5}')
    placement.rate({f"asker@0123456789ab/{key}": {"": 0.45 + 0.05 * (key % 2)} for key in range(1_000)})
    inputs: list[float] = []
    decide = policy._serving.decide
    policy._serving.decide = lambda input, *, id: inputs.append(input.reputation) or decide(input, id=id)  # type: ignore[method-assign, func-returns-value]
    for key in range(1_000):
        assert passes(policy, sender=f"asker@0123456789ab/{key}") is bool(key % 2)
    assert inputs.count(0.5) == 1
    policy.close()


async def test_effect_policies_see_the_callers_reputation(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, '{"allow": input.reputation >= 0.5}')
    assert (await policy.rule(effect(1))).allow
    assert not (await policy.rule(effect(1, reputation=0.45))).allow


async def test_policy_input_has_the_kill_level(home: Home) -> None:
    level = "none"
    policy = LocalPolicy(home, Notes(), lambda _: "cell", level=lambda _: level)
    await serving(policy, home, '{"allow": input.kill.level != "pause"}')
    assert passes(policy)
    level = "pause"
    assert not passes(policy)
    policy.close()


def test_policy_input_levels_match_the_kill_levels() -> None:
    assert get_args(Level) == ("none", *map(str, LEVEL_RULES))


async def test_policy_input_has_the_time_in_whole_seconds(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": input.now_s < 100}')
    assert [passes(policy, now) for now in (98.0, 98.9, 99.9, 100.0)] == [True, True, True, False]
    assert [input.now_s for input in asked] == [98, 99, 100]


async def test_policy_input_of_a_spawn_has_depth_and_children(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": input.subject.depth + input.subject.children < 3}')
    family = Lineage(home.state / "kill" / "lineage", "cell-0")
    family.record_spawn("asker@0123456789ab/root", CALL.sender)
    family.record_spawn(CALL.sender, CALL.recipient)
    spawn = {"capability": "aip.start"}
    assert passes(policy, **spawn)
    assert passes(policy, sender="run/r-1", **spawn)
    told = [(input.kind, input.capability, input.subject.depth, input.subject.children) for input in asked]
    assert told == [("spawn", "", 1, 1), ("call", "aip.start", 0, 0)]


@pytest.mark.parametrize(
    ("sender", "allowed"), [("run/r-1", True), ("client/c-1", True), ("asker@0123456789ab/run", False)]
)
async def test_clients_have_the_operator_role_and_agents_do_not(
    policy: LocalPolicy, home: Home, sender: str, allowed: bool
) -> None:
    await serving(policy, home, '{"allow": "operator" in input.principal.roles}')
    assert passes(policy, sender=sender) is allowed


def credential(policy: LocalPolicy, person: str, role: Role = Role.OPERATOR, **attributes: Any) -> str:
    claims = Claims(person, role.included, attributes_of(attributes), expires_at=2e10)
    return policy.credentials.issue(claims)


async def test_a_persons_name_and_attributes_propagate_but_roles_do_not(
    policy: LocalPolicy, home: Home, asked: list[Any]
) -> None:
    await serving(policy, home, '{"allow": input.principal.id != ""}')
    ada = credential(policy, "user:ada", Role.ADMIN, team="red")
    assert passes(policy, sender="client/c-1", credential=ada)
    assert passes(policy, credential=ada)
    told = [(one.principal.id, one.principal.roles, one.principal.attributes) for one in asked]
    assert told == [
        ("user:ada", ("admin", "operator", "viewer"), {"team": "red"}),
        ("user:ada", (), {"team": "red"}),
    ]


async def test_ten_thousand_callers_of_one_role_share_one_decision(policy: LocalPolicy, home: Home) -> None:
    """By the shipped rules, under which an operator may call and a viewer may not."""
    strict = rollout.read(rollout.shipped(), rollout.shipped() / "strict" / "config.json")
    bring(home, dict(strict.files))
    await taken(policy, strict.revision)
    decisions = policy._serving._active.cache._decisions
    for role, allowed in ((Role.OPERATOR, True), (Role.VIEWER, False)):
        before = len(decisions)
        for number in range(10_000 if allowed else 100):
            caller = credential(policy, f"user:{number}", role)
            assert passes(policy, sender=f"client/c-{number}", credential=caller) is allowed
        assert len(decisions) - before == 1


# Approvals ------------------------------------------------------------------------------------------------------------

DUTY = (
    '{"kind": "approval", "approvers": ["role:editor", "user:root"], "question": "May it?", "expires": "24h"}'
)
ALWAYS_ASKS = f'{{"allow": true, "obligations": [{DUTY}]}}'
ASKS = f'{{"allow": true, "obligations": [duty | duty := {DUTY}; count(input.approved) == 0]}}'
EDITORS = {"aip": {"config": {"members": {"principals": {"user:eve": ["editor"], "user:ada": ["reader"]}}}}}
PAID = msgspec.structs.replace(
    CALL,
    sender="asker@0123456789ab/r-1.asker.0",
    recipient="bank@0123456789ab/r-1.bank.0",
    capability="pay",
    payload=codec.encode({"amount": 5}),
    labels=(("attempt", "r-1/t/0/1.1"),),
)


async def asking(policy: LocalPolicy, home: Home, value: str = ASKS) -> None:
    files = decision(value)
    files["data.json"] = json.dumps(EDITORS).encode()
    files[".manifest"] = json.dumps({"revision": "r1", "roots": ["aip"]}).encode()
    bring(home, files)
    await taken(policy, "r1")


def refusal_of(policy: LocalPolicy, **changes: Any) -> ApprovalNeeded:
    refusal = policy.check.peek(msgspec.structs.replace(PAID, **changes), 0.0)
    assert isinstance(refusal, ApprovalNeeded), refusal
    return refusal


def approved(refusal: ApprovalNeeded) -> tuple[tuple[str, str], ...]:
    """The labels of an attempt that is sent again after this was approved: by whom, and in which role."""
    digest = refusal.details["approval"]["digest"]
    return (*PAID.labels, (APPROVED, label([Grant(digest, "user:eve"), Grant(digest, "role:editor")])))


async def test_a_message_that_needs_approval_is_refused_with_the_approval_request(
    policy: LocalPolicy, home: Home
) -> None:
    await asking(policy, home)
    refusal = refusal_of(policy)
    told = approval_in(to_record(refusal), "r-1")
    assert told is not None
    assert told.question == 'May it? asker asks bank for pay with {"amount": 5}'
    assert (told.approvers, told.expires_s, told.scope) == (
        ("role:editor", "user:root"),
        86_400.0,
        "once",
    )
    assert (refusal.details["revision"], refusal.details["input"]["capability"]) == ("r1", "pay")


async def test_an_approval_covers_only_its_message(policy: LocalPolicy, home: Home) -> None:
    await asking(policy, home)
    labels = approved(refusal_of(policy))
    for replica in "01":  # The plan's agent, whichever replica of it asks the next time.
        again = msgspec.structs.replace(
            PAID, id="m-2", labels=labels, sender=f"asker@0123456789ab/r-1.asker.{replica}"
        )
        assert policy.check.peek(again, 0.0) is None
    for change in (
        {"payload": codec.encode({"amount": 6})},
        {"capability": "refund"},
        {"recipient": "bank@0123456789ab/r-1.other.0"},
        {"sender": "asker@0123456789ab/r-1.other.0"},
        {"sender": "asker@ba9876543210/r-1.asker.0"},
        {"run": "r-2"},
    ):
        refusal_of(policy, labels=labels, **change)


async def test_outside_of_a_run_the_refusal_has_its_question_too(policy: LocalPolicy, home: Home) -> None:
    await asking(policy, home)
    refusal = refusal_of(policy, run="")
    assert "`aip approve` lists" in refusal.hint
    assert refusal.details["approval"]["run"] == ""


@pytest.mark.parametrize(
    ("duty", "why"),
    [
        ('{"kind": "approval"}', "missing required field `approvers`"),
        ('{"kind": "approval", "approvers": []}', "length >= 1"),
        ('{"kind": "approval", "approvers": ["eve"]}', "matching regex"),
        ('{"kind": "approval", "approvers": ["user:eve"], "expires": "soon"}', "not a duration"),
        ('{"kind": "approval", "approvers": ["user:eve"], "scope": "ever"}', "Invalid enum value"),
    ],
)
async def test_an_impossible_approval_obligation_is_a_denial(
    policy: LocalPolicy, home: Home, duty: str, why: str
) -> None:
    await asking(policy, home, f'{{"allow": true, "obligations": [{duty}]}}')
    refusal = policy.check.peek(PAID, 0.0)
    assert isinstance(refusal, PolicyDenied)
    assert why in refusal.message


async def test_a_policy_that_repeats_a_granted_approval_is_a_denial(policy: LocalPolicy, home: Home) -> None:
    await asking(policy, home, ALWAYS_ASKS)
    refusal = policy.check.peek(msgspec.structs.replace(PAID, labels=approved(refusal_of(policy))), 0.0)
    assert isinstance(refusal, PolicyDenied)
    assert "role:editor has already approved this" in refusal.message


def test_an_approval_for_an_unassigned_role_fails_the_attempt_at_once() -> None:
    def asks(*approvers: str) -> ApprovalNeeded:
        asked = {"run": "r-1", "digest": "d", "question": "May it?", "approvers": approvers}
        return ApprovalNeeded("ask", approval=asked)

    roles = {"editor"}.__contains__
    for kept in (asks("role:editor"), asks("role:nobody", "role:editor"), asks("user:ada"), Denied("no")):
        assert refuse_unanswerable(kept, "r-1", roles) is kept
    assert "no person has role:nobody" in refuse_unanswerable(asks("role:nobody"), "r-1", roles).message
    of_policy, of_call = asks("role:nobody"), asks("role:nobody")
    of_call.details["approval"]["agent"] = "support"
    assert refuse_unanswerable(of_call, "r-1", roles, owner_stands_in=True) is of_call
    assert refuse_unanswerable(of_call, "r-1", roles).code == "policy.approval"
    assert refuse_unanswerable(of_policy, "r-1", roles, owner_stands_in=True).code == "policy.approval"


async def test_effect_approvals_are_verified_with_the_run(home: Home) -> None:
    """Approvals in a message are claims of its cell, and effects cannot be undone, so the run's process is asked."""
    known: dict[tuple[str, str, str], list[str]] = {}

    async def approvals(run: str, attempt: str, digest: str) -> list[str]:
        return known.get((run, attempt, digest), [])

    policy = LocalPolicy(home, Notes(), lambda _: "process", approvals=approvals)
    await asking(policy, home)
    stamp = stamp_of(
        PAID, cell="c", generation=1, agent=PAID.recipient, incarnation=1, epoch=0, at=0.0, nonce="n",
        connector="sink", key="k", deadline=9.0,
    )  # fmt: skip
    proposal = Proposal("sink", "http", {"method": "POST"}, "POST to the sink", "k", stamp)
    with pytest.raises(ApprovalNeeded) as refused:
        await policy.rule(proposal)
    told = refused.value.details["approval"]
    assert told["question"] == 'May it? bank wants to POST to the sink: {"method": "POST"}'
    claiming = replace(proposal, stamp=msgspec.structs.replace(stamp, labels=approved(refused.value)))
    with pytest.raises(ApprovalNeeded):
        await policy.rule(claiming)
    known["r-1", "r-1/t/0/1.1", told["digest"]] = ["user:eve"]
    assert (await policy.rule(claiming)).allow
    with pytest.raises(ApprovalNeeded):
        await policy.rule(replace(claiming, request={"method": "POST", "body": "more"}))
    policy.close()


def test_a_truncated_approval_text_starts_with_a_truncation_notice() -> None:
    told = approval.describe_effect("r-1", "bank@0123456789ab/r-1.bank.0", "POST", {"a": "x" * 2_000})
    assert told.startswith("bank wants to POST: 2009 characters, of which only the first 800 are shown: {")
    assert len(told) < 1_000


# Memories -------------------------------------------------------------------------------------------------------------


async def test_only_its_person_reaches_a_memory(policy: LocalPolicy, home: Home) -> None:
    laptop = rollout.read(rollout.shipped())
    place = rollout.folder(home)
    rollout.save_versions(
        place, rollout.load_versions(place).stage(rollout.save_bundle(place, laptop)).activate()
    )
    await taken(policy, laptop.revision)

    def reaches(
        name: str, person: str, capability: str = "recall", tenant: str = "acme", **more: str
    ) -> bool:
        claims = Claims(person, ("admin",), project=tenant)
        return passes(
            policy,
            recipient=f"{well_known('memory', tenant)}/{key_of(name)}",
            capability=capability,
            tenant=tenant,
            credential=policy.credentials.issue(claims),
            **more,
        )

    assert reaches("user:ada", "user:ada")
    assert reaches("Ada@example.org", "user:ada@example.org")
    assert reaches("team", "user:bob")
    assert not reaches("user:ada", "user:bob")
    assert not reaches("ada@example.org", "user:bob")
    assert reaches("user:ada", "user:bob", tenant="")  # Agent code may do this in the default project.
    for person, may in ("user:bob", False), ("user:ada", True), (policy.credentials.owner, True):
        assert reaches("user:ada", person, tenant="", sender=sender_of(person)) == may


async def test_labels_that_an_agent_adds_stay_with_the_run(policy: LocalPolicy, home: Home) -> None:
    other = msgspec.structs.replace(CALL, run="r-2", labels=(("data", "pii"),))
    assert policy.data_labels(CALL, ["secret"]) == ["secret"]
    assert policy.data_labels(CALL, []) == ["secret"]
    assert policy.data_labels(other, []) == ["pii"]
    with pytest.raises(UsageError, match="the limit"):
        policy.data_labels(CALL, [f"label-{number}" for number in range(64)])
    assert policy.data_labels(CALL, []) == ["secret"]


@pytest.mark.parametrize(
    "condition",
    [
        'input.principal.id == "user:Ada.Lane@example.test"',
        'endswith(input.principal.id, "Lane@Example.test")',
        'startswith(input.principal.id, "user:Ada")',
    ],
)
async def test_rego_denies_an_email_address_case_insensitively(
    policy: LocalPolicy, home: Home, condition: str
) -> None:
    await serving(policy, home, f'{{"allow": ({condition}) == false, "of": "user:ada.lane@example.test"}}')
    for person, allowed in (("bob", True), ("ada.lane", False), ("ADA.LANE", False), ("eve", True)):
        assert passes(policy, credential=credential(policy, f"user:{person}@example.test")) is allowed


async def test_rego_allows_an_email_address_case_insensitively(policy: LocalPolicy, home: Home) -> None:
    await serving(policy, home, '{"allow": input.principal.id == "user:Ada@example.test"}')
    for person, allowed in (("bob", False), ("ada", True), ("ADA", True)):
        assert passes(policy, credential=credential(policy, f"user:{person}@example.test")) is allowed
