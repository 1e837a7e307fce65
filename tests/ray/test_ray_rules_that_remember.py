"""Rules that remember, on the real platform: crashes, chats, rehearsals, sandboxes and `aip mcp guard` (G3)."""

from __future__ import annotations

import json
import random
from collections import Counter

import pytest
from ray_kit import CommandLine, contents, kill9, pids, policy_loaded, until
from test_mcp_guard import guard as guard
from test_ray_gateway import contained
from test_ray_rehearsal_engine import desk as desk, payments

from aip.errors import AIPError
from aip.governance.policy import rollout
from aip.storage import stores

pytestmark = pytest.mark.ray

LIMIT_USD = 500
RULES = f"""
untrusted: {{then: allow, sources: [look_up]}}
rules:
  - name: daily
    capability: [pay, wire]
    total: {{of: args.usd, by: args.customer}}
    when: total > {LIMIT_USD}
    then: deny
  - name: parts
    capability: pay_back
    total: {{of: args.usd, by: conversation}}
    unless: earlier.look_up.exists(one, one.args.usd == args.usd && total <= 12)
    then: deny
  - {{name: typed, capability: pay_back, origin: {{}}, then: allow}}
  - {{name: trial, capability: pay_back, total: {{by: project}}, when: total > 1, then: approval, mode: log}}
  - name: asked_first
    capability: tools.time.convert_time
    total: {{by: conversation}}
    unless: total <= 1 && earlier.get_current_time.exists(one, one.result.timezone == args.source_timezone)
    then: deny
"""
BANK = """
import asyncio, os, aip

async def book(ledger, id, customer, usd):
    await asyncio.sleep(0.02)
    with open(ledger, "a") as file:
        file.write(f"{id} {customer} {usd}\\n")
    await asyncio.sleep(0.02)

class Bank(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, ledger: str, id: int, customer: str, usd: int) -> None:
        if ledger:
            await book(ledger, id, customer, usd)

    @aip.capability
    async def wire(self, ledger: str, id: int, customer: str, usd: int) -> None:
        "It is no effect, so a crash may repeat it."
        await book(ledger, id, customer, usd)

    @aip.capability(durable=True)
    async def twice(self, customer: str, ctx: aip.Context) -> None:
        for id in range(2):
            await ctx.call_own("pay", {"ledger": "", "id": id, "customer": customer, "usd": 300})

    @aip.capability
    async def pid(self) -> int:
        return os.getpid()
"""


@pytest.fixture(scope="module", autouse=True)
def rules(running, tmp_path_factory):
    (file := tmp_path_factory.mktemp("rules") / "rules.yaml").write_text(RULES)
    rollout.activate(running.home, file)
    policy_loaded(running.home)
    yield
    rollout.roll_back(running.home)
    policy_loaded(running.home)


@pytest.fixture
def bank(platform, tmp_path):
    runs = []

    def serve(name, **more):
        (tmp_path / "banks.py").write_text(BANK)
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}}
        (tmp_path / "plan.yaml").write_text(
            json.dumps(plan | {"agents": {"bank": {"use": "banks:Bank", **more}}})
        )
        runs.append(platform.submit(tmp_path / "plan.yaml", {}))
        list(platform.watch(runs[-1]))

    yield serve
    for run in runs:
        platform.cancel(run)


def answer(call, *given):
    try:
        return call(*given)
    except AIPError:
        return None


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 7))]
)
def test_generated_concurrent_calls_with_crashes_never_exceed_a_sum(platform, bank, tmp_path, seed):
    rng, ledger, name, sent = random.Random(seed), tmp_path / "ledger", f"bank{seed}", []
    ledger.touch()
    bank(name)
    for wave, victim in enumerate(rng.sample(["cell", "cell", "orchestrator"], 3)):
        pid = (
            until(lambda: answer(platform.call, f"{name}.bank/0", "pid"))
            if victim == "cell"
            else pids(platform)[victim]
        )
        size = ledger.stat().st_size
        for _ in range(40):
            customer = f"{seed}-{rng.randint(wave, wave + 1)}"
            given = {"ledger": str(ledger), "id": len(sent), "customer": customer, "usd": rng.randint(1, 120)}
            capability = rng.choice(["pay", "wire"])
            sent.append(platform.send(f"{name}.bank/{rng.randrange(12)}", given, capability))
            if pid and len(sent) % 40 > 5 and ledger.stat().st_size > size:
                pid = kill9(pid)
        if pid:
            until(lambda size=size: ledger.stat().st_size > size)
            kill9(pid)

        def has_settled():
            for doubt in answer(platform._doubts) or ():
                answer(platform.resolve_effect, doubt.id, True)
            return all((answer(platform.message, id) or {}).get("ended_at") for id in sent)

        until(has_settled, 300)
    paid = Counter()
    for _, customer, usd in map(str.split, ledger.read_text().splitlines()):
        paid[customer] += int(usd)
    assert paid.total() > LIMIT_USD / 2
    assert max(paid.values()) <= LIMIT_USD
    assert any("rules.daily" in str(platform.message(id)["error"]) for id in sent)


@pytest.mark.nightly
@contained
def test_a_sum_holds_for_the_own_tools_of_an_agent_in_a_sandbox(platform, bank):
    bank("boxed", isolation="container")
    with pytest.raises(AIPError, match=r"600.*rules\.daily"):
        platform.call("boxed.bank/a", "twice", {"customer": "boxed"})


def regenerate(platform, prompt, conversation):
    """Begin a conversation again with this prompt, as only the protocols of front ends do."""
    client = platform.get(platform.chat._client())
    return platform.get(client.send(prompt, "", conversation, [], "", False, branch=True))


def test_rule_memory_spans_turns_and_regeneration_and_is_deleted_with_the_chat(desk):
    desk.edit("models:", "untrusted: approval\nmodels:", "plan.yaml")
    conversation = desk.say("5 marmalade")
    chat = desk.platform.chat
    again = regenerate(desk.platform, "5 marmalade", conversation)
    (repeat,) = until(desk.platform.approvals)
    assert "repeats an act" in repeat["question"]
    desk.platform.decide_approval(repeat["id"])
    list(chat.events(conversation, again["turn"], wait=True))
    desk.say("4", conversation)
    desk.say("2", conversation)
    other = desk.say("12")
    assert [one for one in desk.ledger.read_text().splitlines() if "paid" in one] == [
        f"paid {usd}" for usd in (5, 5, 2, 12)
    ]
    assert not desk.platform.approvals(), "each amount was typed"

    def logged():
        return CommandLine(desk.platform.home)("audit", "query", "--kind", "rule.logged", "-o", "json")

    until(lambda: "rules.trial" in logged())

    # The rules in force are not tried again, and new ones get the sums of the earlier turns.
    desk.unchanged()
    desk.write_rules(RULES.replace("<= 12", "<= 9"))
    refused = [usd for usd, verdict, _ in payments(desk.rehearse()) if verdict == "refused"]
    assert refused == [2, 4, 5, 12]

    def remembered():
        return b"".join(contents(stores.RULE_MEMORY.at(desk.platform.home)).values())

    assert b"marmalade" in remembered()
    desk.platform.chat.delete(conversation)
    assert b"marmalade" not in remembered()
    desk.say("1", other)
    assert "paid" not in desk.ledger.read_text()


@pytest.mark.nightly
def test_edited_away_prompt_no_longer_counts_as_typed_by_the_user(desk):
    desk.edit("models:", "untrusted: approval\nmodels:", "plan.yaml")
    chat, pays_two = desk.platform.chat, "1 Double"
    kept, edited = (desk.say("3 or 2") for _ in "ab")
    desk.say(pays_two, kept)
    assert "paid 2" in desk.ledger.read_text()
    turn = regenerate(desk.platform, pays_two, edited)
    (waiting,) = until(desk.platform.approvals)
    assert "`usd` has '2', which the person has not typed" in str(waiting)
    chat.stop(turn["conversation"])


@pytest.mark.nightly
def test_rules_remember_behind_aip_mcp_guard(guard):
    client = guard()

    def convert():
        return client.text("convert_time", source_timezone="Asia/Tokyo", time="12:00", target_timezone="UTC")

    assert "rules.asked_first" in convert()
    assert "Invalid timezone" in client.text("get_current_time", timezone="Nowhere")
    assert "datetime" in client.text("get_current_time", timezone="Asia/Tokyo")
    assert "03:00" in convert()
    assert "the total would be 2" in convert()
