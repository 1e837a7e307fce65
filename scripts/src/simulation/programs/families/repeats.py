"""Equal effects: repetitions, which all happen, and retries, which happen once. Their keys tell them apart."""

from __future__ import annotations

from ..generate import Node
from ..writer import EFFECTS, Family, Writer, among_others, inner, lines


def _charge(write: Writer, node: Node, how: str = "", function: str = "pay", key: str = "month") -> str:
    act = write.act(f"charge{node.site}", '"ada"', how, function=function, key=key)
    return f"receipt{node.site} = await {act}"


def _confirm(write: Writer, node: Node, key: str = "") -> str:
    """A step or an effect that fails at first."""
    arguments = f'"confirm{node.site}"', str(write.rng.randint(1, 2))
    effect = f'ctx.effect("confirm", lambda: confirm({", ".join(arguments)}))'
    if write.keeps_rules():
        effect = f'ctx.effect("confirm", confirm, {", ".join(arguments)}{write.key(key)})'
    return "await " + write.rng.choice((write.step("confirm", "confirm", *arguments), effect))


def _retried(write: Writer, node: Node, *body: str) -> str:
    pause = write.rng.choice(("continue", "await asyncio.sleep(0.1)", write.wait(node.site)))
    handler = "except (Declined, EffectFailed):"
    return lines("for attempt in range(4):", inner("try:", inner(*body, "break"), handler, inner(pause)))


def _months(write: Writer, node: Node) -> str:
    rng, charge = write.rng, _charge(write, node)
    keep = f'answer.setdefault("months{node.site}", []).append(receipt{node.site})'
    wait = rng.choice(("", write.wait(node.site), write.wait(node.site)))
    body = rng.choice(
        (
            lines(charge, keep, wait),
            lines(charge, keep, wait),
            lines("try:", inner(charge, keep), "except Declined:", inner("break"), wait),
            lines("try:", inner(charge, keep, wait), "except Declined:", inner('answer["declined"] = True')),
        )
    )
    helper = lines(f"async def bill{node.site}(month):", inner(charge, keep, wait))
    return rng.choice(
        (
            lines("for month in range(3):", inner(body)),
            lines("month = 0", "while month < 3:", inner("month += 1", body)),
            lines(helper, "for month in range(3):", inner(f"await bill{node.site}(month)")),
            lines("month = 1", charge, keep, wait, "month = 2", charge, keep),
        )
    )


def _together(write: Writer, node: Node) -> str:
    act = write.act(f"charge{node.site}", '"ada"', key="_")
    return f'answer["seats{node.site}"] = sorted(await asyncio.gather(*[{act} for _ in range(3)]))'


def _outbox(write: Writer, node: Node) -> str:
    arguments = f'"mail{node.site}", {write.rng.randint(2, 4)}'
    takes_arguments = write.rng.random() < 0.5
    action = f"send_next, {arguments}" if takes_arguments else f"lambda: send_next({arguments})"
    if write.keeps_rules():
        action = f"send_next, {arguments}" + write.key(f"{node.site}, rounds")
    return lines(
        "rounds = 1",
        f'while await ctx.effect("mail", {action}) and rounds < 8:',
        inner("rounds += 1", write.rng.choice(("", "", write.wait(node.site)))),
        f'answer["rounds{node.site}"] = rounds',
    )


def _retry(write: Writer, node: Node) -> str:
    """The charge succeeds, and what follows it fails: a step, or the code itself, of which there is no record."""
    write.program.once.add(f"charge{node.site}")
    function = write.rng.choice(("pay", "pay_and_raise"))
    charge = _charge(write, node, write.rng.choice((*EFFECTS, "connector")), function, '"order"')
    fails = _confirm(write, node)
    if node.kind == "unrecorded_retry":
        fails = lines("if attempt == 0:", inner('raise Declined("not yet")'))
    return lines(
        _retried(write, node, charge, fails), f'answer["charge{node.site} ada"] = receipt{node.site}'
    )


def _declined_month(write: Writer, node: Node) -> str:
    """The charge of the second month is declined once."""
    function = write.rng.choice(("charge", "charge_or_fail"))
    charge = _charge(write, node, write.rng.choice(("lambda", "partial", "arguments")), function)
    return lines("for month in range(3):", inner(_retried(write, node, charge), write.wait(node.site)))


def _confirmed_month(write: Writer, node: Node) -> str:
    """A recorded failure lies between two charges, but its retry does not include the charge."""
    retry = _retried(write, node, _confirm(write, node, f"{node.site}, month"))
    return lines("for month in range(3):", inner(_charge(write, node), retry, write.wait(node.site)))


FORMS = {
    "months": _months,
    "together": _together,
    "outbox": _outbox,
    "retry": _retry,
    "unrecorded_retry": _retry,
    "declined_month": _declined_month,
    "confirmed_month": _confirmed_month,
}
KINDS = (*FORMS, "months", "months", "outbox", "retry")

FAMILY = Family(lambda rng, node: among_others(rng, node, *rng.sample(KINDS, rng.choice((1, 1, 2)))), FORMS)
