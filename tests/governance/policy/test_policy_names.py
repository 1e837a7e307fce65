"""A policy with a name that nothing defines is refused, and valid Rego never is."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from aip.governance.policy import rollout
from aip.governance.policy.bundle import Bundle, from_files
from aip.governance.policy.load_gate import examine
from aip.governance.policy.safety import unsafe_names

OTHER = "package shop\n\nlimit := 10\n\ndouble(n) := 2 * n\n\nprices.tea := 3\n"


def shop(rules: str) -> Bundle:
    files = {
        "shop.rego": f"package shop\n{rules}\n",
        "other.rego": OTHER,
        "lib.rego": "package lib\n\nhalf(n) := n / 2\n\nforeign := 1\n",
        "shop_test.rego": "package shop\n\nfixture := limit\n",
    }
    return from_files({name: text.encode() for name, text in files.items()})


UNSAFE = {
    "a rule": ("deny if input.usd > limt", "shop.rego:2: `limt` is not defined.*did you mean `limit`"),
    "a variable": ("deny if {\namount := input.usd\namont > 1\n}", "shop.rego:4: `amont`.*`amount`"),
    "the input": ("deny if inptu.usd > 1", "`inptu`.*`input`"),
    "an import": ("import data.roles\ndeny if role.guest", "`role`.*`roles`"),
    "a parameter": ("big(amount) if amont > 1", "`amont`.*`amount`"),
    "a constant": ("deny if input.ok == flase", "`flase`.*`false`"),
    "a continued line": ("most :=\nlimt", "shop.rego:3: `limt`"),
    "the last argument": ("deny if startswith(input.name, prefx)", "`prefx`"),
    "the last argument of an own function": ("deny if double(limt)", "`limt`"),
    "an assigned value": ("deny if { x := limt; x > 1 }", "`limt`"),
    "both sides of a unification": ("deny if { x = limt; x > 1 }", "`limt`"),
    "a member": ("deny if nme in input.names", "`nme`"),
    "a collection": ("deny if { some name in nmes; name }", "`nmes`"),
    "a negated key": ("deny if { some name in input.names; not data.known[nme] }", "`nme`.*`name`"),
    "a message": ('deny contains mesage if { message := "no" }', "`mesage`.*`message`"),
    "a key of the head": ("deny[nme] := 1 if { some name in input.names }", "`nme`"),
    "a value of an object": ('decision := {"allow": alow}', "`alow`"),
    "a key of a pattern": ("deny if { {ky: x} = input.pair; x }", "`ky`"),
    "a variable of another rule": ("a if { x := 1; x }\nb if x", "shop.rego:3: `x`"),
    "a variable of another branch": ("a := x if { x := input.x } else := x", "`x`"),
    "a variable of a comprehension": ("deny if { count([x | some x in input.xs]) > x }", "`x`"),
    "a variable of every": ("deny if { every x in input.xs { x > 0 }; x > 1 }", "`x`"),
    "the body of every": ("deny if { every item in input.xs { itme > 0 } }", "`itme`.*`item`"),
    "a declaration alone": ("deny if { some x; x > 1 }", "`x`"),
    "the value of with": ("deny if { limit with input as ordr }", "`ordr`"),
    "a rule of another package": ("deny if foreign", "`foreign`"),
    "a rule of the tests": ("deny if fixture", "`fixture`"),
    "a function": ("deny if doubel(1)", "shop.rego:2: .* no function doubel"),
    "a dotted function": ("deny if prices.cofee(1)", "`prices.cofee` is not a function"),
    "a rule that is no function": ("deny if limit(1)", "shop.rego:2: `limit` is not a function"),
    "too many arguments": ("x := double(1, 2)", "`double` is not a function with 2 arguments"),
    "too few arguments": ("deny if startswith(input.name)", "`startswith` is not a function with 1 "),
}


@pytest.mark.parametrize(("rules", "words"), UNSAFE.values(), ids=UNSAFE)
def test_a_misspelt_name_is_refused(rules: str, words: str) -> None:
    assert re.search(words, "\n".join(examine(shop(rules)).problems))


SAFE = [
    "a if { some k, v in input.xs; k == v }",
    'a if { some [x, {"k": y}] in input.xs; x == y }',
    "a if { some i, j; input.xs[i][j] > i + j }",
    "a if { x > 1; x = y; input.y = y }",
    "a if { [x, 1] = [2, y]; x > y }",
    'a if { {"k": [x, _]} := input.pair; x }',
    "a if { input.pairs[[x, y]]; x == y }",
    "a if { x = input.xs[i]; not input.ys[i]; x }",
    "a if { not count(input.xs[i]) > 1; i }",
    "a if every k, v in {1, 2} { some x in input.xs; k + v > x }",
    "a if {\nevery x in input.xs {\nx > least\n}\nleast = 1\n}",
    'f([x, y], {"k": z}, _) := x + y + z',
    "f(x) := y if { y := x } else := z if { z := x } else := x",
    "default f(_) := 1\nf(x) := x if x > 1",
    'a if { count(input.xs, n); double(n, m); split("a.b", ".", [x, y]); [m, x, y] }',
    "a if { array.slice(input.xs, 0, 1, first); first }",
    "a contains y if { input.all == {1} | {2}; y := 1 }\nb if {x | some x in input.xs}",
    "a if { walk(input, [path, value]); path == value }",
    "import data.lib\nimport data.lib.half as h\na if { lib.half(2, x); h(x, y); data.lib.half(y) }",
    "a := {k: [y | some y in v; y > n] | some k, v in input.xs} if n := 1",
    "a := {x |\nx := input.xs[_]\nx > limit\n} | {prices.tea}",
    "a := [1, {2} | input.sets[i], i]",
    "a.b[k].c[j] := v if { v := input.xs[k][j] }\nd := a.b",
    "a contains x if some x in input.xs\nb contains input.xs[_]",
    'a contains x if {\nx := input.name\ncontains(x, "a")\n}',
    "import rego.v1\nimport input.user as who\nimport input.team\na if who.in == team.if",
    "a if { x := 1 +\n2\n[y] := [x]\n(y) > 1 }",
    "a if { limit\nwith input as prices\nwith double as abs with time.now_ns as 1 }",
    'a = x if { x = {"if": `not`, "s": set()} }',
    "a := b\nb := -1\nc if b < 0\ndefault d := null",
    'a if { x := split("a", "b")[i]; [1, 2][j] == i; [x, j] }',
    "a if { x := 1, 2 in [1, 2]; x }",
]


@pytest.mark.parametrize("rules", SAFE)
def test_valid_rego_is_not_refused(rules: str) -> None:
    assert not list(unsafe_names(shop(rules)))


def test_the_shipped_policy_and_the_valid_cases_of_opa_are_not_refused() -> None:
    assert not list(unsafe_names(rollout.read(rollout.shipped())))
    for line in (Path(__file__).parent / "cases" / "core.jsonl").read_text().splitlines():
        case = json.loads(line)
        files = {f"m{number}.rego": text.encode() for number, text in enumerate(case.get("modules", []))}
        if files and "want_result" in case:
            assert not list(unsafe_names(from_files(files))), case["note"]
