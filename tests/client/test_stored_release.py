"""A release is checked against what is stored, and a changed business key holds its work (semantics E15, R14, A6)."""

import itertools
import json
import shutil
import subprocess
from pathlib import Path

import pytest
from warm_python import WARM_PYTHON

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nuntrusted: allow\n"
SERVICE = HEAD + "agents: {clerk: {use: 'office:Clerk'}}\n"
SUM = "rules: {rules: [{name: cap, capability: tip, total: {of: args.usd, by: [project]}, when: total > 50, then: deny}]}"
TASKS = f"""{HEAD}inputs: {{invoice: {{type: string}}}}
agents: {{clerk: {{use: 'office:Clerk', key: main}}}}
tasks: {{book: {{agent: clerk, capability: book, with: {{invoice: "${{{{ inputs.invoice }}}}"}}}}}}
outputs: {{paid: "${{{{ tasks.book.output }}}}"}}
"""
OFFICE = """
import dataclasses, datetime
import aip

def act(what, order):
    with open("../ledger", "a") as file:
        print(f"{what}:{order}", file=file)
    return f"receipt for {order}"

@dataclasses.dataclass
class Books:
    paid: list[str] = dataclasses.field(default_factory=list)

    def add(self, invoice):
        self.paid.append(invoice)

class Clerk(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def settle(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("pay", act, "pay", order, key=ctx.once(order))

    @aip.capability
    async def dispatch(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("ship", act, "ship", order, key=ctx.once(order))

    @aip.capability(effect=True, once_per="order")
    def refund(self, order: str, usd: int = 1) -> str:
        return act("refund", order)

    @aip.capability(effect=True)
    def tip(self, usd: int) -> None: ...

    @aip.capability(durable=True)
    async def book(self, invoice: str, ctx: aip.Context) -> list[str]:
        await ctx.effect("enter", act, "book", invoice, key=invoice)
        if invoice not in (await ctx.state()).paid:
            await ctx.update(Books.add, invoice)
        return (await ctx.state()).paid

    @aip.capability(durable=True)
    async def later(self, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {"text": "due"}, "remind", after="1d")
        await ctx.step("read", int)
        await ctx.wait_for_event("signed")

    @aip.capability
    async def soon(self, at: float, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"text": "soon"}, "remind", at=datetime.datetime.fromtimestamp(at, datetime.UTC))

    @aip.capability
    def remind(self, text: str) -> None: ...
"""
PRELUDE = """
import json, time, aip

def until(condition):
    for _ in range(2_400):
        if value := condition():
            return value
        time.sleep(0.05)
    raise TimeoutError

def send(capability, **arguments):
    return platform.send(f"shop.clerk/{capability}", arguments, capability)

def state(id, *wanted):
    return until(lambda: (now := platform.message(id)["state"]) in (wanted or ("done", "failed", "held")) and now)

def ask(capability, **arguments):
    return state(send(capability, **arguments))

def booked(invoice, **options):
    return platform.result(platform.submit("plan.yaml", {"invoice": invoice}, **options))["paid"]

with aip.embed("plan.yaml", home="../home") as platform:
"""
# The check of `aip upgrade`, which an application's platform cannot carry out.
UPGRADE = (
    "from pathlib import Path; from aip.client.deployment import build, update_check",
    "pool, manifests = build.single(platform.home, Path('.'), 'office:Clerk', 'cell')",
    "spec, said = update_check.class_spec(pool, *manifests.popitem(), '.'), 'passes'",
    "try: update_check.check_release(platform.home, spec, [spec], 'it')",
    "except aip.AIPError as error: said = error.message",
    "said",
)


class Shop:
    def __init__(self, root: Path, plan: str = SERVICE) -> None:
        self.root, self.app = root, root / "app"
        self.app.mkdir(exist_ok=True)
        (self.app / "plan.yaml").write_text(plan)
        (self.app / "office.py").write_text(OFFICE)

    def edit(self, old: str, new: str, file: str = "office.py") -> None:
        text = (self.app / file).read_text()
        assert old in text
        (self.app / file).write_text(text.replace(old, new))

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [WARM_PYTHON, "-B", *words], cwd=self.app, capture_output=True, text=True, check=False
        )

    def life(self, *lines: str):
        """Start the application, run `lines`, and return the value of the last one."""
        body = [*lines[:-1], f"print(json.dumps({lines[-1]}))"]
        done = self.run("-c", PRELUDE + "".join(f"    {line}\n" for line in body))
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def check(self) -> str:
        """Return the refusal of `aip plan check`, or ""."""
        done = self.run("-m", "aip", "--home", "../home", "plan", "check", "plan.yaml", "--embedded")
        return done.stderr if done.returncode else ""

    @property
    def ledger(self) -> list[str]:
        return (self.root / "ledger").read_text().split()


@pytest.fixture(scope="module")
def used(tmp_path_factory) -> Path:
    """The folder of a service that has keys, a state, a sum, a timer and waiting work."""
    shop = Shop(tmp_path_factory.mktemp("used"), SERVICE + SUM)
    ends = shop.life(
        "state(send('later'), 'scheduled')",
        "[*(ask(name, order='A') for name in ('settle', 'dispatch', 'refund')), ask('book', invoice='A'), ask('tip', usd=5)]",
    )
    assert ends == ["done"] * 5  # Three keys of one release share a value, and need no person.
    (shop.root / "ledger").write_text("")
    return shop.root


@pytest.fixture
def shop(used, tmp_path) -> Shop:
    shutil.copytree(used, tmp_path / "shop", symlinks=True)
    return Shop(tmp_path / "shop", SERVICE + SUM)


def test_a_renamed_effect_is_held_until_its_successor_is_declared(shop):
    shop.edit('effect("pay"', 'effect("transfer"')
    held, others, (row,), answer = shop.life(
        "held = [state(id := send('settle', order='A')), ask('settle', order='A')]",
        "others = [ask('settle', order='B'), ask('dispatch', order='C')]",
        "rows = until(lambda: [row['question'] for row in platform.approvals() if row['kind'] == 'doubt'])",
        "platform.retire_business_key('clerk.pay', successor='clerk.transfer')",
        "state(id, 'done')",
        "[held, others, rows, platform.message(id)['answer']]",
    )
    assert (held, others, answer) == (["held"] * 2, ["done"] * 2, "receipt for A")
    assert "aip effects retire clerk.pay --successor clerk.transfer" in row
    assert shop.ledger == ["pay:B", "ship:C"]

    shop.edit('effect("transfer"', 'effect("pay"')
    assert (shop.life("ask('settle', order='B')"), len(shop.ledger)) == ("done", 2)
    assert (
        "once.retired"
        in shop.run("-m", "aip", "--home", "../home", "audit", "query", "--kind", "once").stdout
    )


@pytest.mark.parametrize(
    ("edits", "says"),
    [
        ([('"pay", order, key=ctx.once(order)', '"pay", order')], "now has no `ctx.once`"),
        (
            [('"pay", order, key=ctx.once(order)', '"pay", order, key=ctx.once("order", order)')],
            "another value",
        ),
        (
            [
                ('effect("pay"', 'effect("transfer"'),
                ("Clerk", "Teller"),
                ("{clerk:", "{clerk: {use: 'office:Teller'}, teller:"),
            ],
            "under a new name",
        ),
        ([('effect("pay"', 'effect("transfer"'), ("Clerk", "Teller")], "under a new name"),
        ([('effect("pay"', 'effect("transfer"'), ('effect("ship"', 'effect("pay"')], "under a new name"),
    ],
    ids=["dropped", "other value", "agent, class and effect", "class and effect", "old name elsewhere"],
)
def test_an_edit_of_ctx_once_holds_a_paid_value_until_the_key_is_retired(shop, edits, says):
    for (old, new), file in itertools.product(edits, ("office.py", "plan.yaml")):
        if old in (shop.app / file).read_text():
            shop.edit(old, new, file)
    agent = "teller" if " teller:" in (shop.app / "plan.yaml").read_text() else "clerk"
    # Each key that has taken the value and is no longer in use needs its own decision.
    retired = ["clerk.pay", *["clerk.ship", "clerk.refund", "clerk.enter@clerk"] * (len(edits) > 1)]
    states, (row,), ledger = shop.life(
        f"send = lambda capability, **given: platform.send('shop.{agent}/' + capability, given, capability)",
        "states = [ask('dispatch', order='B'), state(id := send('settle', order='A'))]",
        "rows = [row['question'] for row in platform.approvals() if row['kind'] == 'doubt']",
        "ledger = open('../ledger').read().split()",
        f"for name in {retired}: platform.retire_business_key(name)",
        "state(id, 'done')",
        "[states, rows or [''], ledger]",
    )
    assert (states, says in row and "clerk.pay" in row, ledger, shop.ledger) == (
        ["done", "held"],
        True,
        ["ship:B"],
        ["ship:B", "pay:A"],
    )


def test_a_second_effect_of_one_piece_of_work_is_not_held(tmp_path):
    (shop := Shop(tmp_path)).life("ask('dispatch', order='A')")
    second = 'await ctx.effect("mail", act, "mail", order, key=ctx.once(order))'
    shop.edit('return await ctx.effect("ship"', f'{second}\n        return await ctx.effect("ship"')
    assert shop.life("[ask('dispatch', order=order) for order in 'BA']") == ["done"] * 2
    assert shop.ledger == ["ship:A", "mail:B", "ship:B", "mail:A"]


def test_a_step_may_have_the_address_of_its_agent_across_a_release(tmp_path):
    shop, read = Shop(tmp_path), 'await ctx.step("read", int)'
    shop.edit(read, 'await ctx.effect("sign", act, "sign", ctx.agent)')
    shop.edit('("signed")', '("signed")\n        await ctx.send(ctx.agent, {"order": "A"}, "refund")')
    id = shop.life("state(id := send('later'), 'scheduled')", "id")
    shop.edit("import aip", "import aip  # The second release.")
    assert shop.check() == ""
    refunded = "until(lambda: 'refund' in open('../ledger').read())"
    assert shop.life("platform.send_event('signed')", f"state({id!r}) == 'done' and {refunded}")
    assert [line.partition(":")[0] for line in shop.ledger] == ["sign", "refund"]


def test_waiting_work_keeps_the_address_that_an_earlier_aip_has_given_a_later_attempt(tmp_path):
    shop, wait = Shop(tmp_path), 'await ctx.wait_for_event("signed")'
    sign = 'await ctx.effect("sign", act, "sign", ctx.agent)'
    shop.edit('await ctx.send(ctx.agent, {"text": "due"}, "remind", after="1d")', "pass")
    shop.edit(wait, f'{wait}\n        {sign}\n        await ctx.wait_for_event("sealed")')
    id = shop.life("state(id := send('later'), 'scheduled')", "id")
    shop.edit("import aip", "import aip  # The second release.")
    shop.life(
        "from aip.runtime.transcripts.transcript import Transcript",
        "Transcript.first_version = lambda self: self.attempts[-1].agent.partition('/')[0]",
        "platform.send_event('signed')",
        "until(lambda: __import__('os').path.exists('../ledger'))",
        f"state({id!r}, 'scheduled')",
    )
    assert shop.life("platform.send_event('sealed')", f"state({id!r})") == "done"
    assert len(shop.ledger) == 1


def test_the_names_of_an_earlier_format_come_from_the_audit_log(tmp_path):
    shop = Shop(tmp_path)
    shop.life(
        "from aip.runtime.state.business_keys import BusinessKeys",
        "BusinessKeys.apply_names = lambda *_: None",  # An earlier format has claims, and no names.
        "[ask('settle', order='A'), ask('refund', order='A'), ask('settle', order='B'), ask('dispatch', order='A')]",
    )
    shop.edit('effect("pay"', 'effect("transfer"')
    assert shop.life("[ask('settle', order='A'), ask('dispatch', order='B')]") == ["held", "done"]
    assert shop.ledger == ["pay:A", "refund:A", "pay:B", "ship:A", "ship:B"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("old", "new", "capability"),
    [
        ('effect=True, once_per="order"', "effect=True", "refund"),
        ('once_per="order"', 'once_per=("order", "usd")', "refund"),
        ("def refund", "def repay", "repay"),
    ],
    ids=["dropped", "other arguments", "renamed"],
)
def test_a_changed_key_fails_the_check_and_holds_its_work_until_it_is_retired(shop, old, new, capability):
    shop.edit(old, new)
    assert "under clerk.refund by order" in shop.check()
    assert shop.life(f"[ask({capability!r}, order='A'), ask('tip', usd=1)]") == ["held", "done"]
    shop.edit("import aip", "import aip  # A further release.")
    assert ("under clerk.refund by order" in shop.check(), shop.ledger) == (True, [])
    # A new name may also be any other key that has taken the value, and that this release has not used.
    retired = ["clerk.refund", *["clerk.pay", "clerk.ship", "clerk.enter@clerk"] * (capability == "repay")]
    shop.life(
        "(held,) = until(lambda: platform.messages('held'))",
        "assert any('retire clerk.refund' in str(row) for row in until(platform.approvals))",
        f"for name in {retired}: platform.retire_business_key(name)",
        "state(held['message'], 'done')",
    )
    assert (shop.check(), shop.ledger) == ("", ["refund:A"])


@pytest.mark.matrix(first=2)
@pytest.mark.parametrize(
    ("file", "old", "new", "refusal"),
    [
        ("office.py", "text: str", "text: str, tone: str = 'kind'", ""),
        ("office.py", "text: str", "note: str", "clerk.remind no longer takes 'text'"),
        ("office.py", "text: str", "text: int", "clerk.remind takes another type of 'text'"),
        ("office.py", "def remind", "def nudge", "clerk.remind is gone"),
        ("office.py", "paid", "booked", "does not fit Clerk.State: paid"),
        (
            "office.py",
            'await ctx.step("read"',
            'await ctx.step("new", open, "/absent")\n        await ctx.step("read"',
            "could not be played back",
        ),
        ("plan.yaml", "{clerk:", "{teller:", "stored states of agents that it no longer has:\n  clerk"),
        ("plan.yaml", "total > 50", "total > 40", ""),
        ("plan.yaml", "capability: tip", "capability: [tip, refund]", ""),
        ("plan.yaml", "of: args.usd", "of: args.usd * 100", "capability: [tip], total: {of: args.usd"),
    ],
)
def test_the_check_names_what_a_release_would_orphan(shop, file, old, new, refusal):
    shop.edit(old, new, file)
    said = shop.check()
    assert (bool(said), refusal in said) == (bool(refusal), True), said


@pytest.mark.nightly
def test_a_timer_that_does_not_fit_is_listed_and_fires_under_a_release_that_fits(shop):
    timer = shop.life("platform.call('shop.clerk/a', 'soon', {'at': time.time() + 3})")
    shop.edit("text: str", "note: str")
    listed = shop.life(
        f"state({timer!r}, 'failed')",
        "sorted(row['cause'] for row in platform.failed_messages())",
    )
    assert listed == ["steps.diverged"]
    shop.edit("note: str", "text: str")
    shop.life(
        "until(lambda: [row for row in platform.messages('done') if row['capability'] == 'remind']) and None"
    )


@pytest.mark.nightly
def test_a_message_that_fits_neither_of_two_releases_goes_on_under_the_third(shop):
    failed = "[row for row in platform.messages('failed') if row['capability'] == 'later']"
    shop.edit("def later(self,", "def later(self, who: str,")
    shop.life("platform.send_event('signed')", f"len(until(lambda: {failed}))")
    shop.edit("import aip", "import aip  # The second release.")
    causes = shop.life(
        f"until(lambda: len({failed}) == 2)", "[row['cause'] for row in platform.failed_messages()]"
    )
    assert causes == ["steps.diverged"]
    shop.edit("def later(self, who: str,", "def later(self,")
    shop.life(
        "len(until(lambda: [row for row in platform.messages('done') if row['capability'] == 'later']))"
    )


def test_an_agent_with_a_key_keeps_its_state_and_its_keys_across_edits(tmp_path):
    shop = Shop(tmp_path, TASKS)
    assert shop.life("booked('A')") == ["A"]
    shop.edit("import aip", "import aip  # The second release.")
    assert shop.life("[booked('A'), booked('B')]") == [["A"], ["A", "B"]]
    shop = Shop(tmp_path, TASKS)  # The first release returns.
    assert (shop.life("booked('B')"), shop.ledger) == (["A", "B"], ["book:A", "book:B"])

    assert shop.life(*UPGRADE) == "passes"
    shop.edit("paid", "booked")
    assert "does not fit Clerk.State" in shop.life(*UPGRADE)
    shop.edit("booked", "paid")

    for file in "office.py", "plan.yaml":
        shop.edit("Clerk", "Teller", file)
    assert "clerk, which was clerk" in shop.check()
    refused, forced = shop.life(
        "try: booked('C')",
        "except aip.AIPError as error: refused = error.message",
        "[refused, booked('C', force=True)]",
    )
    assert ("without their states" in refused, forced) == (True, ["C"])
