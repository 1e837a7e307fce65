"""Python functions that extend the CEL library, and the code that rewrites an expression to call them. Pure.

Every expression can use `lowerAscii` and `upperAscii`, from CEL's string extension. A condition on a call's arguments also
departs from standard CEL in two ways, so that a caller cannot change the result by writing the same value differently:

    all numbers are exact decimals          `3 * 0.1 == 0.3`, `5 / 2 == 2.5`
    null counts as missing                  `has(args.cc)` is false if `cc` is null, unless the condition compares `cc` with null

The library prints any exception that a function raises. To avoid that, each function returns its value in a map, and signals
failure with an empty map.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from decimal import Context, Decimal
from typing import Any

from .cel import CASES, TOKEN, Node, path_of

# The error message for each custom CEL function. A function returns `{key: result}`, or `{}` if it fails. So a failure shows as
# a `KeyError` for one of these keys.
FAULTS = {
    "aip_number": "an operand has the wrong type, a divisor is zero, or the result is too large",
    "aip_text": "lowerAscii and upperAscii need a text",
}
# With these settings, the product of two 64-bit integers is exact, and every result fits in a double.
_EXACT = Context(prec=40, Emax=307)
_OPERATORS = {
    "+": _EXACT.add,
    "-": _EXACT.subtract,
    "*": _EXACT.multiply,
    "/": _EXACT.divide,
    "%": _EXACT.remainder,
}


def _compute(left: Any, sign: str, right: Any) -> dict[str, Any]:
    with suppress(ArithmeticError, TypeError, ValueError):
        if type(left) in (int, float) and type(right) in (int, float):
            result = _OPERATORS[sign](Decimal(repr(left)), Decimal(repr(right)))
            whole = int(result)
            return {"aip_number": whole if whole == result and abs(whole) < 2**63 else float(result)}
        # `+` and `-` also apply to strings, lists and times.
        if sign in "+-" and bool not in (type(left), type(right)):
            return {"aip_number": left + right if sign == "+" else left - right}
    return {}


def _in_case(text: Any, name: str) -> dict[str, str]:
    change = bytes.lower if name == "lowerAscii" else bytes.upper
    return {"aip_text": change(text.encode()).decode()} if isinstance(text, str) else {}


ADDED = {"aip_compute": _compute, "aip_case": _in_case}


def rewritten(text: str, tree: Node, *, is_condition: bool) -> str:
    """Return the expression rewritten to call the added functions, or `text` itself if it needs none of them."""
    nodes = list(_nodes(tree))
    compared = (node.children for node in nodes if node.kind == "binary" and node.name in ("==", "!="))
    with_null = {
        path_of(operand, frozenset())
        for pair in compared
        for operand in pair
        if "null" in (pair[0].name, pair[1].name)
    }

    def is_changed(node: Node) -> bool:
        # In a condition, `has(x)` is rewritten to treat null as missing. That evaluates x twice, so x must be cheap.
        if node.kind == "has" and is_condition:
            (place,) = node.children
            is_cheap = all(part.kind in ("field", "index") or not part.children for part in _nodes(place))
            return is_cheap and path_of(place, frozenset()) not in with_null - {()}
        return (node.kind == "method" and node.name in CASES) or (
            is_condition and node.kind == "binary" and node.name in _OPERATORS
        )

    def written(node: Node) -> str:
        if node.kind in ("name", "text", "number"):
            return next(TOKEN.finditer(text, node.at))[0]
        parts = [written(child) for child in node.children]
        first, name, rest = "".join(parts[:1]), node.name, ", ".join(parts[1:])
        if is_changed(node):
            return {
                "has": f"(has({first}) && {first} != null)",
                "method": f"aip_case({first}, '{name}').aip_text",
                "binary": f"aip_compute({first}, '{name}', {rest}).aip_number",
            }[node.kind]
        if node.kind == "binary" and (node.children[0].kind, node.children[0].name) == ("binary", name):
            # Drop the left operand's parentheses, since the library limits how deeply they nest.
            first = first[1:-1]
        return {
            "field": f"{first}.{name}",
            "index": f"{first}[{rest}]",
            "list": f"[{', '.join(parts)}]",
            "map": "{" + ", ".join(map("{}: {}".format, parts[::2], parts[1::2])) + "}",
            "method": f"{first}.{name}({rest})",
            "macro": f"{first}.{name}({node.variable}, {rest})",
            "unary": f"({name}{first})",
            "binary": f"({first} {name} {rest})",
            "choice": f"({first} ? {' : '.join(parts[1:])})",
        }.get(node.kind, f"{name}({', '.join(parts)})")

    return written(tree) if any(map(is_changed, nodes)) else text


def _nodes(node: Node) -> Iterator[Node]:
    yield node
    for child in node.children:
        yield from _nodes(child)
