"""An agent with a `key` follows the edits of its plan, and stays apart from the agents of unrelated plans (A6)."""

from msgspec.structs import replace
from test_stored_release import SERVICE, TASKS, Shop

from aip.actors.records.run_spec import read_spec
from aip.actors.records.unfinished import latest_run
from aip.client.deployment.keyed_agents import namesake
from aip.storage.settings import Home


def test_unrelated_plans_keep_their_own_agents_across_edits(tmp_path):
    shop = Shop(tmp_path, TASKS)
    assert shop.life("booked('A')") == ["A"]
    (tmp_path / "app").rename(tmp_path / "first")
    other = Shop(tmp_path, TASKS.replace("shop", "depot"))
    other.app = other.app.rename(tmp_path / "second")
    assert other.life("booked('B')") == ["B"]

    shop.app = tmp_path / "first"
    shop.edit("import aip", "import aip  # The second release.")
    assert shop.life("booked('C')") == ["A", "C"]
    other.edit("depot", "store", "plan.yaml")  # A plan that is renamed in its folder is the same plan.
    assert other.life("booked('D')") == ["B", "D"]


def test_another_plan_of_one_name_in_another_folder_gets_no_agent_unasked(tmp_path):
    (shop := Shop(tmp_path, TASKS)).life("booked('A')")
    last = read_spec(home := Home(tmp_path / "home"), latest_run(home, "", "shop"))
    other = replace(
        last, bundle="other", code_from=str(tmp_path), plan_source=last.plan_source + b"# Another."
    )
    edits = other, replace(other, code_from=last.code_from), replace(other, plan_source=last.plan_source)
    assert [namesake(home, spec, last.run, bool) for spec in edits] == [shop.app / "plan.yaml", None, None]


def test_a_renamed_agent_is_held_until_a_release_has_its_former_name(tmp_path):
    shop = Shop(tmp_path)
    book = "platform.call('shop.{}/ada', 'book', dict(invoice={!r}))".format
    assert shop.life(book("clerk", "A")) == ["A"]
    for old, new in (
        ("{clerk:", "{teller:"),
        ("{teller:", "{cashier:"),
        ("untrusted", "# A further release.\nuntrusted"),
    ):
        shop.edit(old, new, "plan.yaml")
        name = "teller" if "teller" in new else "cashier"
        said = shop.life(
            f"try: {book(name, 'B')}",
            "except aip.AIPError as error: said = error.code + error.hint",
            f"said + state(platform.send('shop.{name}/ada', dict(invoice='B'), 'book'))",
        )
        assert said.startswith("steps.divergedif it is that agent, call it clerk in the plan again"), said
        assert said.endswith("failed")
    (shop.app / "plan.yaml").write_text(SERVICE.replace("{clerk:", "{cashier: {use: 'office:Clerk'}, clerk:"))
    assert shop.life(f"[{book('clerk', 'C')}, {book('cashier', 'D')}][0]") == ["A", "C"]
