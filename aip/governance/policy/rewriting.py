"""Rewrites Rego into a form with the same meaning that rego-cpp 1.5.2 evaluates as OPA does.

    as written       for rego-cpp                                      otherwise rego-cpp
    "zo\\u00eb"       "zoë"                                             finds two spellings of one string unequal
    allow with …     data.aip_aliases[["rule0"][0]] with …             aborts the process, or exhausts the memory
    … as order       … as [order][0]                                   aborts the process if `order` is a rule
    object.union(    data.aip_aliases.union0(                          replaces a nested object instead of merging it
    count(           data.aip_aliases.count_(                          counts a line break as two characters
    split(           data.aip_aliases.split_(                          splits a line break at the `n` of its escape

rego-cpp keeps a quote, backslash or control character of a string as its JSON escape, and some functions also treat a character
beyond ASCII as several bytes. Only `count` is corrected. The other functions of `_GUARDS` fail on such a string, which denies.

rego-cpp compiles a `with` by copying each rule that the expression names, and the rules that those name in turn. That step is
faulty. It does not follow a computed name, and the virtual machine then applies the `with` correctly. So each rule under a `with`
is reached by the computed name of an alias, such as `rule0 := data.shop.allow`. A function cannot have an alias, so the call of
one under `with` may still abort the process (`load_gate.py`).

Every token stays on its line, so an error's line number is that of the original.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby

import msgspec

from .bundle import Module
from .decision import BundleRejected
from .lexer import CLOSING, OPENING, Kind, Token, beginnings, heads, imports, known_parts, reference, tokens

type _Edit = tuple[int, int, str]  # The start and end of a piece of the text, and its replacement.
type _Path = tuple[str, ...]
ALIASES = (
    "aip_aliases"  # The package of the aliases. A computed name works only in a package that has no data.
)
UNION_DEPTH_MAX = 8  # Rego has no recursion, so each level of nested objects needs a function of its own.
_UNION = """union{0}(old, new) := object.union(old, {{k: part{0}(object.get(old, k, null), v) | v := new[k]}})
part{0}(old, new) := {1}(old, new) if {{ is_object(old); is_object(new) }} else := new"""
_UNIONS = [_UNION.format(level, f"union{level + 1}") for level in range(UNION_DEPTH_MAX - 1)]
_UNIONS.append(_UNION.format(UNION_DEPTH_MAX - 1, "object.union"))
# Rego cannot raise an error, but this function fails with a message that quotes its argument.
RAISE = "time.parse_duration_ns"
_CHECK = """{name}(function, text) := text if {{ is_string(text); not regex.match(`{refused}`, text) }}
else := text if {{ not is_string(text); not regex.match(`{refused}`, concat("", text)) }}
else := {fail}(concat("", ["rego-cpp cannot apply ", function, " to a string with a quote, a backslash{more}"]))"""
_CHECKS = (
    _CHECK.format(name="plain", refused=r"\\|\x22|[[:cntrl:]]", fail=RAISE, more=" or a control character"),
    _CHECK.format(
        name="ascii", refused=r"[^ -~]|\\", fail=RAISE, more=" or a character that is not printable ASCII"
    ),
    "pattern(function, text) := text if { not regex.match(`[^ -~]`, text) } else := ascii(function, text)",
)
# Each definition replaces the functions that follow it. `F` stands for the function.
_GUARDS = {
    r'(a) := F(regex.replace(a, `\\(u....|.)`, "x")) if is_string(a) else := F(a)': "count",
    '(a) := F(plain("F", a))': "strings.reverse base64.encode base64url.encode base64url.encode_no_pad "
    "crypto.md5 crypto.sha1 crypto.sha256",
    '(a) := plain("F", F(a))': "base64.decode base64url.decode hex.decode urlquery.decode",
    '(a) := F(ascii("F", a))': "lower upper trim_space hex.encode",
    '(a, b) := F(plain("F", a), b)': "contains endswith indexof indexof_n split trim_suffix strings.count "
    "strings.any_suffix_match",
    '(a, b) := F(a, plain("F", b))': "strings.replace_n",
    '(a, b) := F(plain("F", a), plain("F", b))': "crypto.hmac.md5 crypto.hmac.sha1 crypto.hmac.sha256 crypto.hmac.sha512",
    '(a, b) := F(ascii("F", a), ascii("F", b))': "trim trim_left trim_right",
    '(a, b) := F(pattern("F", a), ascii("F", b))': "regex.match regex.split",
    '(a, b, c) := F(plain("F", a), b, c)': "substring replace",
    '(a, b, c) := F(ascii("F", a), pattern("F", b), plain("F", c))': "regex.replace",
    '(a, b, c) := F(pattern("F", a), ascii("F", b), c)': "regex.find_n regex.find_all_string_submatch_n",
    '(a, b, c) := F(a, b, ascii("F", c))': "glob.match",
    '(a, b, c, d) := F(pattern("F", a), ascii("F", b), c, d)': "regex.template_match",
}
_GUARDED = {
    name: definition.replace("F", name) for definition, names in _GUARDS.items() for name in names.split()
}


def rewritten(modules: Sequence[Module]) -> dict[str, str]:
    """Return the texts of these modules for rego-cpp, by their paths, and the module of aliases if they need one."""
    rules = {("data", *module.package, name) for module in modules for name in heads(module.text)}
    aliases: dict[_Path, str] = {}
    guards: dict[str, str] = {}
    texts = {}
    for module in modules:
        text = module.text
        lexed = list(tokens(text))
        edits = [
            (token.start, token.end, msgspec.json.encode(token.text).decode())
            for token in lexed
            if token.kind is Kind.STRING and text[token.start] == '"'
        ]
        edits += (
            (token.start, lexed[index + 2].end, f"data.{ALIASES}.union0")
            for index, token in beginnings(lexed)
            if [part.text for part in lexed[index : index + 4]] == ["object", ".", "union", "("]
        )
        edits += _guarded_calls(lexed, module, rules, guards)
        edits += _computed_names(lexed, module, rules, aliases)
        for start, end, replacement in sorted(edits, reverse=True):
            text = text[:start] + replacement + text[end:]
        texts[module.path] = text
    if any(ALIASES in text for text in texts.values()):
        lines = (f"{alias} := {'.'.join(rule)}" for rule, alias in aliases.items())
        texts[ALIASES] = "\n".join((f"package {ALIASES}", *_UNIONS, *_CHECKS, *guards.values(), *lines, ""))
    return texts


def _guarded_calls(
    lexed: list[Token], module: Module, rules: set[_Path], guards: dict[str, str]
) -> Iterator[_Edit]:
    """Yield the edits that replace the calls of string functions, and add their definitions to `guards`."""
    words = ["" if token.kind is Kind.STRING else token.text for token in lexed]
    withs = (index for index, word in enumerate(words) if word == "with" and words[index - 1] != ".")
    modified = {at for index in withs for at in range(_expression_start(lexed, words, index), index)}
    own = {rule[-1] for rule in rules if rule[1:-1] == module.package} | dict(imports(lexed)).keys()
    for index, token in beginnings(lexed):
        path, end = reference(lexed, index)
        name = ".".join(map(str, path))
        if name not in _GUARDED or words[end : end + 1] != ["("] or token.text in own:
            continue
        if index not in modified:
            alias = f"{name.replace('.', '_')}_"
            guards[name] = alias + _GUARDED[name]
            yield token.start, lexed[end - 1].end, f"data.{ALIASES}.{alias}"
        elif (
            not module.is_test
        ):  # A replacement would abort the process. A test keeps the engine's own function.
            raise BundleRejected(
                f"{module.path}:{token.line}: `{name}` cannot be called in an expression that has `with`",
                hint="assign the rule's value in that expression, and call the function in the next one",
            )


def _computed_names(
    lexed: list[Token], module: Module, rules: set[_Path], aliases: dict[_Path, str]
) -> Iterator[_Edit]:
    """Yield the edits that hide the rules of each expression with a `with` from the compiler, and add them to `aliases`."""
    paths = {rule[-1]: rule for rule in rules if rule[1:-1] == module.package} | dict(imports(lexed))
    # A string may have the text of a keyword or a bracket, so it gets none here.
    words = ["" if token.kind is Kind.STRING else token.text for token in lexed]

    def rule_at(index: int) -> _Path | None:
        """Return the path of the rule that the reference at this token leads into."""
        parts = known_parts(reference(lexed, index)[0])
        path = (*paths.get(parts[0], parts[:1]), *parts[1:])
        return next((path[:size] for size in range(len(path), 1, -1) if path[:size] in rules), None)

    keywords = [index for index, word in enumerate(words[:-1]) if word == "with" and words[index - 1] != "."]
    for start, group in groupby(keywords, lambda index: _expression_start(lexed, words, index)):
        withs = list(group)
        if any(words[index + 1] not in ("input", "data") or rule_at(index + 1) for index in withs):
            continue  # Only the compiler can replace a rule or a function.
        for index in withs:
            value = reference(lexed, index + 1)[1] + 1
            path, end = reference(lexed, value)
            if path and lexed[value].kind is Kind.NAME and None not in path and words[end : end + 1] != ["("]:
                yield lexed[value].start, lexed[value].start, "["
                yield lexed[end - 1].end, lexed[end - 1].end, "][0]"
        for index in range(start, withs[0]):
            if lexed[index].kind is not Kind.NAME or words[index - 1] == "." or not (rule := rule_at(index)):
                continue
            if words[reference(lexed, index)[1]] != "(" and not _is_variable(lexed, words, index):
                # The written reference has this many parts up to the rule's name. A part in brackets has three tokens.
                last = index
                for _ in range(len(rule) - len(paths.get(words[index], ("data",)))):
                    last += 2 if words[last + 1] == "." else 3
                alias = aliases.setdefault(rule, f"rule{len(aliases)}")
                yield lexed[index].start, lexed[last].end, f'data.{ALIASES}[["{alias}"][0]]'


def _expression_start(lexed: list[Token], words: list[str], index: int) -> int:
    """Return the index of the first token of the expression that the `with` at `index` belongs to."""
    depth = 0
    while index > 0:
        before = words[index - 1]
        is_on_new_line = lexed[index - 1].line < lexed[index].line and words[index] != "with"
        if depth == 0 and (before in OPENING or before in (";", "if") or is_on_new_line):
            break
        depth += (before in CLOSING) - (before in OPENING)
        index -= 1
    return index


def _is_variable(lexed: list[Token], words: list[str], index: int) -> bool:
    """Return whether the name at `index` is a parameter or variable of its rule, and so hides any rule of that name."""
    depth, is_head, is_declared = 0, False, False
    for at in range(1, index + 1):
        if depth == 0 and lexed[at - 1].line < lexed[at].line:
            is_head, is_declared = True, False
        elif words[at] == words[index] and words[at - 1] != ".":
            is_declared |= is_head or words[at + 1] == ":=" or words[at - 1] == "some"
        is_head &= words[at] not in ("if", ":=", "=", "contains")
        depth += (words[at] in OPENING) - (words[at] in CLOSING)
    return is_declared
