"""Loops over the unpaid invoices, which the loop itself pays. A careful one reads them in a step, a careless one outside."""

from __future__ import annotations

from ..generate import Node
from ..outside import ITEMS
from ..writer import ACTS, Family, Writer, among_others, inner, lines

UNRECORDED = ("object", "row")  # A step cannot return them, and an effect cannot take them as arguments.


def loop(write: Writer, node: Node) -> str:
    rng, site, item = write.rng, f"pay{node.site}", f"invoice{node.site}"
    kind, count, how = rng.choice(list(ITEMS)), rng.randint(2, 5), rng.choice((*ACTS, "keyed"))
    query = f'"{site}"', f'"{kind}"', str(count)
    if node.kind == "careless":
        found = f"unpaid({', '.join(query)})"
    elif kind in UNRECORDED:
        found = f'[fetch("{kind}", one) for one in await {write.step("unpaid", "unpaid_numbers", *query)}]'
    else:
        found = f"await {write.step('unpaid', 'unpaid', *query)}"
    if kind in UNRECORDED and how in ("arguments", "keywords"):
        how = "lambda"
    given = f"name_of({item})" if kind in UNRECORDED else item

    def keep(about: str) -> str:
        return f'answer[f"{about} {{name_of({item})}}"] = '

    wait = write.wait(node.site)
    at_one = lines(f'if name_of({item}) == name_of(fetch("{kind}", {rng.randrange(count)})):', inner(wait))
    load = write.step("load", "load", f'"load{node.site}"', given)
    act, answers = write.act(site, given, how), rng.random() < 0.8
    body = lines(
        rng.choice(("", "", at_one)),
        rng.choice(("", "", f"{keep(f'load{node.site}') * answers}await {load}")),
        f"receipt{node.site} = await {act}",
        f"{keep(site)}receipt{node.site}" * answers,
        rng.choice(("", "", "await " + write.act(f"mail{node.site}", f"receipt{node.site}"))),
        rng.choice(("", wait, at_one)),
    )
    helper, settle = lines(f"async def settle{node.site}({item}):", inner(body)), f"settle{node.site}({item})"
    left, together = f"left{node.site}", write.act(site, given, "default" if how in CLOSED else how)
    text = rng.choice(
        (
            lines(f"for {item} in {found}:", inner(body)),
            lines(f"for {item} in {found}:", inner(body)),
            lines(f"while {left} := {found}:", inner(f"{item} = {left}[0]", body)),
            lines(helper, f"for {item} in {found}:", inner(f"await {settle}")),
            lines(helper, f"{left} = {found}", f"await asyncio.gather(*[{settle} for {item} in {left}])"),
            lines(
                f"{left} = {found}",
                f"receipts = await asyncio.gather(*[{together} for {item} in {left}])",
                f"for {item}, receipt in zip({left}, receipts):",
                inner(f"{keep(site)}receipt"),
            ),
        )
    )
    return write.careless(text) if node.kind == "careless" else text


CLOSED = ("lambda", "thread", "keyed")  # In a comprehension, these would all see its last item.

FAMILY = Family(
    lambda rng, node: among_others(
        rng, node, *rng.choice((["careful"], ["careful", "careful"], ["careless"], ["careless"]))
    ),
    {"careful": loop, "careless": loop},
)
