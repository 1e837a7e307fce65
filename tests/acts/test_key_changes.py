"""Each declaration of a payment is changed into each other one, and a change that would pay again is refused (E15).

One platform runs all declarations side by side, so its ledger shows which changes pay again.
"""

import json
import subprocess
from itertools import product
from pathlib import Path

import msgspec
import pytest
from warm_python import WARM_PYTHON

import aip
from aip.actors.records.declared_keys import freed_keys
from aip.actors.records.run_spec import read_spec
from aip.client.deployment.build import prepare
from aip.client.deployment.update_warnings import check_business_keys, kind_warnings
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
def test_a_change_is_refused_if_and_only_if_it_would_pay_again(shop, tmp_path, old, new):
    ledger, spec = tmp_path / "ledger", read_spec(shop.home, shop.runs()[0]["run"])
    arguments = {"order": f"{old}-{new}", "usd": 5, "ledger": str(ledger)}
    for name in old, new:
        shop.call(f"shop.{name}/any", DECLARATIONS[name][1], arguments)
    pays_again = len(ledger.read_text().split()) > 1
    versions = [msgspec.structs.replace(spec, types={"till": spec.types[name]}) for name in (old, new)]
    gives_key_up = DECLARATIONS[new][1] != DECLARATIONS[old][1] and not DECLARATIONS[new][2]
    assert bool(freed_keys(*versions, is_automatic=True)) == pays_again
    assert bool(freed_keys(*versions)) == (pays_again and not gives_key_up)
    assert bool(kind_warnings(*versions)) == (pays_again and DECLARATIONS[new][1] == DECLARATIONS[old][1])


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(
    ("new", "is_refused"),
    [("keyless", True), ("renamed", True), ("renamed_keyless", False), ("renamed_as", False)],
)
def test_the_check_and_the_start_of_a_release_refuse_alike(tmp_path, new, is_refused):
    def run(*arguments: str) -> tuple[bool, bool]:
        done = subprocess.run(
            [WARM_PYTHON, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        return done.returncode != 0, "under till.refund by order" in done.stderr

    (tmp_path / "plan.yaml").write_text(plan_of(agents={"till": {"use": "till:Till"}}))
    start = "-Bc", "import aip\nwith aip.embed('plan.yaml', home='.home'): pass"
    (tmp_path / "till.py").write_text(CODE.format(*DECLARATIONS["keyed"], name="old"))
    assert run(*start) == (False, False)
    (tmp_path / "till.py").write_text(CODE.format(*DECLARATIONS[new], name=new))
    check = "-Bm", "aip", "--home", ".home", "plan", "check", "plan.yaml", "--embedded"
    assert run(*check) == run(*start) == (is_refused, is_refused)


def test_a_tool_that_is_renamed_or_loses_its_key_is_refused(tmp_path: Path):
    def spec(tool, has_key=True):
        server = {"command": ["bank"], "allow": ["*"], "once_per": {tool: "invoice"} if has_key else {}}
        plan = plan_of(tools={"bank": server}, tasks={"pay": {"agent": "tools.bank", "capability": tool}})
        return prepare(home, plan.encode(), "plan.yaml", tmp_path / "app", {})

    (home := Home(tmp_path / "home")).make()
    (tmp_path / "app").mkdir()
    check_business_keys(spec("pay"), spec("pay"), "the update")
    for update in spec("pay_invoice"), spec("pay", has_key=False):
        with pytest.raises(aip.AIPError, match=r"under bank\.pay by invoice"):
            check_business_keys(spec("pay"), update, "the update")
