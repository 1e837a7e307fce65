"""Each declaration of a payment is changed into each other one, and a rollback that would pay again is refused (E15).

One platform runs all declarations side by side, so its ledger shows which changes pay again.
"""

import json
from itertools import product
from pathlib import Path

import msgspec
import pytest

import aip
from aip.actors.records.declared_keys import freed_keys
from aip.actors.records.run_spec import read_spec
from aip.client.deployment.build import prepare
from aip.storage.settings import Home

# The class, the capability and its key.
DECLARATIONS = {
    "keyed": ("Till", "refund", "once_per='order'"),
    "keyless": ("Till", "refund", ""),
    "by_two": ("Till", "refund", "once_per=('order', 'usd')"),
    "reordered": ("Till", "refund", "once_per=('usd', 'order')"),
    "renamed": ("Till", "repay", "once_per='order'"),
    "renamed_keyless": ("Till", "repay", ""),
    "renamed_as": ("Till", "repay", "once_per='order', once_as='till.refund'"),
    "other_class": ("Desk", "refund", "once_per='order'"),
    "other_class_as": ("Desk", "refund", "once_per='order', once_as='till.refund'"),
}
CODE = """
import aip


class {0}(aip.Agent):
    '''{name}'''

    @aip.capability(effect=True, {2})
    async def {1}(self, order: str, usd: int, ledger: str) -> None:
        with open(ledger, "a") as file:
            print(order, file=file)
"""


def plan_of(**keys: object) -> str:
    return json.dumps({"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "shop"}, **keys})


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    app = tmp_path_factory.mktemp("app")
    for name, declaration in DECLARATIONS.items():
        (app / f"key_{name}.py").write_text(CODE.format(*declaration, name=name))
    agents = {name: {"use": f"key_{name}:{declared[0]}"} for name, declared in DECLARATIONS.items()}
    (app / "plan.yaml").write_text(plan_of(agents=agents))
    with aip.embed(app / "plan.yaml", home=tmp_path_factory.mktemp("keys") / "home") as platform:
        yield platform


@pytest.mark.parametrize(
    ("old", "new"), [pair for pair in product(DECLARATIONS, repeat=2) if DECLARATIONS[pair[0]][2]]
)
def test_a_rollback_is_refused_if_and_only_if_it_would_pay_again(shop, tmp_path, old, new):
    ledger, spec = tmp_path / "ledger", read_spec(shop.home, shop.runs()[0]["run"])
    arguments = {"order": f"{old}-{new}", "usd": 5, "ledger": str(ledger)}
    for name in old, new:
        shop.call(f"shop.{name}/any", DECLARATIONS[name][1], arguments)
    pays_again = len(ledger.read_text().split()) > 1
    versions = [msgspec.structs.replace(spec, types={"till": spec.types[name]}) for name in (old, new)]
    assert bool(freed_keys(*versions)) == pays_again


def test_a_rollback_may_not_rename_a_tool_or_drop_its_key(tmp_path: Path):
    def spec(tool, has_key=True):
        server = {"command": ["bank"], "allow": ["*"], "once_per": {tool: "invoice"} if has_key else {}}
        plan = plan_of(tools={"bank": server}, tasks={"pay": {"agent": "tools.bank", "capability": tool}})
        return prepare(home, plan.encode(), "plan.yaml", tmp_path / "app", {})

    (home := Home(tmp_path / "home")).make()
    (tmp_path / "app").mkdir()
    assert not freed_keys(spec("pay"), spec("pay"))
    for before in spec("pay_invoice"), spec("pay", has_key=False):
        assert freed_keys(spec("pay"), before) == ["bank.pay by invoice"]
