"""A till with one capability for each way to ask for an approval, and each value of `exclude_requester`."""

import aip
from aip.errors import EffectInDoubt

STAFF = ["role:operator", "role:approver"]
# For each case, the approvers and the settings that the request has.
CASES = {
    "default": (STAFF, {}),
    "strict": (STAFF, {"exclude_requester": True}),
    "allowed": (STAFF, {"exclude_requester": False}),
    "confirmation": (["role:user", *STAFF], {}),
    "named": (["user:ada", "user:bob"], {}),
    "alone": (["user:ada"], {}),
}


def capabilities(case, approvers, settings):
    def declared(self) -> str:
        return "paid"

    def ruled(self) -> str:
        return "paid"

    async def effect(self, ctx: aip.Context) -> str:
        return await ctx.effect(f"transfer_{case}", str.lower, "PAID", key=ctx.key("transfer"))

    for function in declared, ruled, effect:
        function.__name__ = f"{function.__name__}_{case}"
        approval = aip.Approval(*approvers, **settings) if function is declared else None
        yield function.__name__, aip.capability(approval=approval)(function)


class Base(aip.Agent):
    @aip.capability(effect=True)
    def lose(self) -> None:
        raise EffectInDoubt("the bank did not answer")


Till = type(
    "Till",
    (Base,),
    {"__module__": __name__}
    | {name: made for case in CASES for name, made in capabilities(case, *CASES[case])},
)
RULES = [
    {
        "name": case,
        "capability": [f"ruled_{case}", f"transfer_{case}"],
        "then": "approval",
        "approvers": approvers,
    }
    | settings
    for case, (approvers, settings) in CASES.items()
]


class Help(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self) -> str:
        """Pay money back."""
        return "paid"
