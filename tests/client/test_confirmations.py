"""A requester's confirmation is no approval, even where a further rule names her among its approvers."""

from test_exact_values import until

import aip
from aip.testing import application

paid: list[str] = []


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        await ctx.effect("transfer", paid.append, prompt)
        yield "Paid."


def test_a_confirmation_does_not_count_as_the_approval_of_its_requester_by_name():
    rules = [
        {"name": name, "capability": "transfer", "then": "approval", "approvers": approvers}
        for name, approvers in (("confirm", ["role:user"]), ("sign", ["user:app/shop/ada", "role:operator"]))
    ]
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"desk": Desk}}
    with application(plan=plan | {"rules": {"rules": rules, "runtime_tools": ["transfer"]}}) as app:
        ada = app.platform.as_user("ada", app="shop")
        turn = ada.chat.send("rent", agent="shop.desk")
        (confirmation,) = until(ada.approvals)
        ada.decide_approval(confirmation["id"], True)
        until(lambda: app.platform.message(turn["turn"])["ended_at"] or app.platform.approvals())
        assert (paid, app.platform.message(turn["turn"])["state"]) == ([], "held")
        app.platform.decide_approval(app.platform.approvals()[0]["id"], True)
        assert until(lambda: paid) == ["rent"]
