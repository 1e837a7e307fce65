"""An agent with a `key` follows the edits of its plan, and stays apart from the agents of unrelated plans (A6)."""

from test_stored_release import TASKS, Shop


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
