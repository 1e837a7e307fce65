"""Conditions on arguments mean the same however a caller writes a value."""

from decimal import Decimal
from fractions import Fraction
from itertools import product

import pytest
from hypothesis import given, strategies as st

import aip
from aip.orchestration.expressions.cel import ExpressionFailed, ExpressionInvalid
from aip.orchestration.expressions.conditions import compiled
from aip.orchestration.expressions.expression import Expression
from aip.orchestration.expressions.strict_conditions import holds_strictly
from aip.runtime.guard.arguments import plain_values, with_defaults
from aip.testing import platform


def holds(condition, **args):
    return holds_strictly(condition, {"args": plain_values(args)}, is_validated=False)


@pytest.mark.parametrize(
    "condition",
    [
        "args.a * args.b == 6 && args.a + args.b == 5.0 && args.a - args.b == 1u",
        "args.a / args.b == 1.5 && -args.a % args.b == -1",
        "args.a * 0.1 <= 0.3 && args.a * 19.99 == 59.97",
        "[7, 8][args.a - args.b] == 8 && size([1] + [2]) * 0.5 == 1",
        "[args.a].all(one, one * args.b > 5.5) && 'a' + 'b' == 'ab'",
        "timestamp('2026-01-01T00:00:00Z') + duration('24h') == timestamp('2026-01-02T00:00:00Z')",
        " + ".join(["args.b"] * 30) + " == 60",
        " && ".join(["has(args.a)"] * 90),
    ],
)
def test_numbers_of_all_types_compute_alike(condition):
    for one, other in product((int, float, Decimal, Fraction), repeat=2):
        assert holds(condition, a=one(3), b=other(2))


@pytest.mark.parametrize(
    ("condition", "value"),
    [
        *(("args.a * 2 == 4", value) for value in ("2", None, True, [2], 1e308)),
        *(("args.a + 1 == 2", value) for value in ("1", None, True)),
        ("1 / args.a == 0", 0.0),
        ("args.a.lowerAscii() == 'x'", ["x"]),
        ("args.a.all(a, args.a.all(b, a * b < 2))", [1] * 500),
    ],
)
def test_uncomputable_condition_raises_without_printing(condition, value, capfd):
    with pytest.raises(ExpressionFailed):
        holds(condition, a=value)
    assert not capfd.readouterr().err


def test_null_is_absent_unless_the_condition_asks_for_it():
    assert [holds("has(args.cc)", **one) for one in ({}, {"cc": None}, {"cc": ""}, {"cc": []})] == [
        False,
        False,
        True,
        True,
    ]
    assert holds("!has(args.to[0].cc) && args.to.all(one, !has(one.cc))", to=[{"cc": None}])
    assert holds("has(args.owner) && args.owner == null", owner=None)


def test_an_optional_object_has_its_defaults():
    optional = {"anyOf": [{"$ref": "#/definitions/How"}, {"type": "null"}]}
    schema = {
        "properties": {"how": optional},
        "definitions": {"How": {"properties": {"force": {"default": True}}}},
    }
    assert with_defaults({"how": {}}, schema) == {"how": {"force": True}}


def test_texts_can_be_compared_without_case():
    assert holds("args.to.lowerAscii() == 'kim' && args.to.upperAscii().endsWith('IM')", to="KiM")
    assert not holds("args.to.lowerAscii() == 'kim'", to="\N{KELVIN SIGN}im")
    assert holds("args.to.matches('(?i)^émile$')", to="ÉMILE")
    assert Expression("item.lowerAscii() + string(5 / 2)").evaluate({"item": "A"}) == "a2"
    with pytest.raises(ExpressionInvalid) as raised:
        holds("args.to.toLowerCase() == 'kim'")
    assert "lowerAscii" in raised.value.hint


FORMS = (
    "A + B",
    "A - (B)",
    "A * B",
    "-(A)",
    "[A, B][1]",
    "{'a': A, 'b': B}.a",
    "[A].map(x, x - B)[0]",
    "(A < B || !true ? 1 : 2)",
)


@given(
    st.recursive(
        st.sampled_from(["x", "2", "0x1f", "size(r'\\')", "'a\\'+'.size()", "size([])", "1 // one\n"]),
        lambda inner: st.builds(
            lambda form, a, b: form.replace("A", a).replace("B", b), st.sampled_from(FORMS), inner, inner
        ),
        max_leaves=8,
    )
)
def test_whole_numbers_compute_as_in_the_library(text):
    assert compiled(text).evaluate({"x": 3}) == Expression(text, None).evaluate({"x": 3})


async def test_an_approval_reads_a_decimal_as_a_number():
    class Till(aip.Agent):
        @aip.capability(approval=aip.Approval("role:operator", when="usd * count > 50"))
        async def refund(self, usd: Decimal, count: int = 2) -> None: ...

    async with platform(Till, approver=lambda asked: True) as running:
        for usd in (5, "25.00", "25.01"):
            await running.call("till/ada", "refund", usd=usd)
    assert [one.arguments["usd"] for one in running.approvals] == ["25.01"]
