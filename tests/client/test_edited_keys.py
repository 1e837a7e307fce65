"""No edit of a lasting key, and no pair of edits, pays an invoice again (semantics E15).

Each case has classes of its own in one plan. So two starts of one application try them all, and the first shows that the
unrelated keys of one release need no person, although they share their values and calls.
"""

import itertools
from typing import NamedTuple

import pytest
from test_stored_release import HEAD, Shop

# For each way to key: the options of the capability, the effect's key, and the call's idempotency key.
WAYS = {
    "once": ("durable=True", "ctx.once(VALUE)", None),
    "plain_once": ("", "ctx.once(VALUE)", None),
    "text": ("durable=True", "VALUE", None),
    "across": ("", "ctx.key(VALUE, across_runs=True)", None),
    "across_call": ("effect=True", None, "'across-runs:' + VALUE"),
    "across_work": ("durable=True", "None", "'across-runs:' + VALUE"),
    "once_per": ("effect=True, once_per=BY", None, None),
    "once_per_work": ("durable=True, once_per=BY", "None", None),
    "none": ("durable=True", "None", None),
}
EDITS = "renamed", "moved", "revalued"


class Code(NamedTuple):
    way: str
    edits: tuple[str, ...] = ()

    @property
    def capability(self) -> str:
        is_named_by_capability = WAYS[self.way][1] is None or "BY" in WAYS[self.way][0]
        return "repay" if "renamed" in self.edits and is_named_by_capability else "settle"

    def filled(self, text: str) -> str:
        by, value = (
            ("('order', 'usd')", "'no-' + order") if "revalued" in self.edits else ("'order'", "order")
        )
        return text.replace("BY", by).replace("VALUE", value)

    def source(self, name: str) -> str:
        options, key, _ = WAYS[self.way]
        effect = "transfer" if "renamed" in self.edits else "pay"
        body = f"await ctx.effect({effect!r}, act, order, key={key})" if key else "act(order)"
        return self.filled(f"""
class {name}(aip.Agent):
    @aip.capability({options})
    async def {self.capability}(self, order: str, usd: int, ctx: aip.Context) -> None:
        {body}
""")


def is_unseen(before: Code, after: Code) -> bool:
    """These edits are in docs/reference/limits.md."""
    if after.way == "text":  # The author's text is compared only by its value.
        return "revalued" in after.edits and (before.way == "text" or "moved" in after.edits)
    return after.way == "none" and "moved" in after.edits


def cases() -> list[tuple[Code, Code]]:
    singles = [(), *itertools.combinations(EDITS, 1)]
    edited = [(way, way, edits) for way in WAYS for edits in (*singles, *itertools.combinations(EDITS, 2))]
    rekeyed = [(*ways, edits) for ways in itertools.permutations(WAYS, 2) for edits in singles]
    pairs = ((Code(old), Code(new, edits)) for old, new, edits in (*edited, *rekeyed) if old != "none")
    return [pair for pair in pairs if not is_unseen(*pair)]


ACT = """import aip

def act(order):
    with open("../ledger", "a") as file:
        print(order, file=file)

class Idle(aip.Agent):
    @aip.capability
    def rest(self) -> None: ...
"""
CALL = """def call(agent, capability, order, key):
        try:
            platform.call(f'shop.{agent}/any', capability, {'order': order, 'usd': 5}, idempotency_key=key(order) or '')
        except aip.AIPError as error:
            return type(error).__name__
        return 'done'"""


def release(shop: Shop, codes: list[Code], order: str) -> list[str]:
    """Deploy one class for each code, and ask each for the `order` of its number."""
    source, agents, calls = ACT, {}, []
    for number, code in enumerate(codes):
        name = f"{'Teller' if 'moved' in code.edits else 'Clerk'}{number}"
        source += f"class Clerk{number}(Idle): ...\n" * ("moved" in code.edits) + code.source(name)
        agents |= {kind.lower(): {"use": f"office:{kind}"} for kind in (f"Clerk{number}", name)}
        key = code.filled(f"lambda order: {WAYS[code.way][2]}")
        calls.append(f"call({name.lower()!r}, {code.capability!r}, {order.format(number)!r}, {key})")
    (shop.app / "office.py").write_text(f"{source}# This release is asked for {order}.\n")
    (shop.app / "plan.yaml").write_text(f"{HEAD}agents: {agents}")
    return shop.life(CALL, f"[{', '.join(calls)}]")


PARTS = 12
ENDS = "done", "EffectInDoubt", "AlreadyDone", "StepsDiverged"


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("part", range(PARTS))
def test_no_edit_pays_again(tmp_path, part):
    shop, tried = Shop(tmp_path), cases()[part::PARTS]
    assert set(release(shop, [before for before, _ in tried], "A{}")) == {"done"}
    ends = release(shop, [after for _, after in tried], "A{}")
    assert [case for number, case in enumerate(tried) if shop.ledger.count(f"A{number}") != 1] == []
    assert [(case, end) for case, end in zip(tried, ends, strict=True) if end not in ENDS] == []


def test_unrelated_keys_of_a_first_release_share_their_ids_in_later_releases_too(tmp_path):
    shop, codes = Shop(tmp_path), [Code(way) for way in WAYS]
    for order in "AB":
        assert set(release(shop, codes, order)) == {"done"}
    assert shop.ledger == [*"A" * len(codes), *"B" * len(codes)]
