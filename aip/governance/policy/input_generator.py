"""Generates test inputs from the values that a policy mentions, so that its conditions come out both true and false.

Random strings would never match a role's name. So values are drawn from the literals in the bundle's Rego and data. Variants
are added: adjacent numbers, and names that match a pattern such as `billing.*`. The values fill the fields of the input schema,
and any other input fields that the rules read.

A field usually gets its value from a data key with a similar name. For example, `target.type` gets values from lists called
`types`.

In most test inputs, most fields keep their default values. Otherwise a policy with a dozen deny rules would deny nearly every
input. Two policies or engines would then never be compared on an allowed input. Some inputs have a missing or mistyped field,
since a comparison must cover those too.

The same bundle and the same seed give the same inputs.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, get_args

from ...runtime.guard.sessions import UNTRUSTED
from . import input as schema
from .bundle import Bundle
from .lexer import Kind, known_parts, references, tokens
from .rules import RuleBook

LITERALS_MAX = 5_000  # The maximum number of literals taken from the bundle's data. More add no coverage.
VARIED_SHARE = 0.15
DAMAGED_SHARE = 0.1  # The share of documents with a missing or mistyped field.
CALM_SHARE = 0.9
# The share of test inputs that get random `conditions`, `writes` and session labels, if the bundle has a rules.yaml.
RULED_SHARE = 0.3
# Most test inputs (`CALM_SHARE`) are sparse. In those, each optional field keeps its default with this probability.
REST_SHARE = 0.94
# The bundle's data may have a key that resembles a field's name, such as `types` for `type`. This is the probability that the
# field's test value then comes from that key.
FITTING_SHARE = 0.9
WORDS = (
    "",
    "ada",
    "user:ada",
    "service:x",
    "run/r-1",
    "billing",
    "billing.pay",
    "ünïcode ☂",
    'quote " \\ %v',
    "*",
)
NUMBERS = (0, 1, -1, 2, 10, 0.5, 1000, 10**9)
WRONG: tuple[Any, ...] = (None, True, False, "10", 7, [], {}, [1], {"a": "b"}, ["secret", 3])


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """The literal values and input paths that a bundle mentions, from which test inputs are drawn."""

    texts: tuple[str, ...]
    numbers: tuple[float, ...]
    paths: tuple[tuple[str, ...], ...]
    # The strings in the bundle's data, grouped by the word stems of their keys. For example, the strings under the key
    # `admin_roles` are listed for the stems of `admin` and of `roles`.
    fitting: Mapping[str, tuple[str, ...]]

    def text(self, field: str, rng: random.Random) -> str:
        fitting = self.fitting.get(_stem(field))
        return rng.choice(fitting if fitting and rng.random() < FITTING_SHARE else self.texts)

    def some(self, field: str, rng: random.Random) -> tuple[str, ...]:
        return tuple(self.text(field, rng) for _ in range(rng.choice((0, 1, 2, 2, 3))))

    @classmethod
    def of(cls, bundle: Bundle) -> Vocabulary:
        texts, numbers, paths = set(WORDS), set(NUMBERS), set()
        fitting: dict[str, set[str]] = {}
        for module in bundle.served:
            for token in tokens(module.text, module.path):
                if token.kind is Kind.STRING:
                    texts.add(token.text)
                elif token.kind is Kind.NUMBER:
                    numbers.add(float(token.text))
            for path in references(module.text, "input"):
                paths.add(tuple(filter(None, known_parts(path[1:]))))
        for table, leaf in islice(_leaves(bundle.data), LITERALS_MAX):
            if isinstance(leaf, str):
                texts.add(leaf)
                for word in table.split("_"):
                    fitting.setdefault(_stem(word), set()).update((leaf, leaf.replace("*", "x")))
            elif isinstance(leaf, int | float) and not isinstance(leaf, bool):
                numbers.add(leaf)
        texts |= {text.replace("*", "x") for text in texts if "*" in text}
        near = {number + step for number in numbers for step in (0, -1, 1)}
        return cls(
            tuple(sorted(text for text in texts if len(text) <= 128)),
            tuple(sorted(_whole(number) for number in near)),
            tuple(sorted(path for path in paths if path)),
            {word: tuple(sorted(values)) for word, values in fitting.items()},
        )


def generate(
    bundle: Bundle, seed: int, examples: Sequence[Mapping[str, Any]] = ()
) -> Iterator[dict[str, Any]]:
    """Yield input documents forever: first the examples, then random documents and variations of the examples."""
    yield from map(copy.deepcopy, map(dict, examples))
    vocabulary = Vocabulary.of(bundle)
    rng = random.Random(f"{bundle.digest} {seed}")
    schema_paths = set(_paths(schema.plain(_whole_input(vocabulary, rng))))
    beyond = [
        path for path in vocabulary.paths if path not in schema_paths and not _reaches(path, schema_paths)
    ]
    book = RuleBook(bundle.data)
    while True:
        document = schema.plain(_whole_input(vocabulary, rng))
        if not book.is_empty and rng.random() < RULED_SHARE:
            rules = rng.sample(book.rules, min(len(book.rules), rng.randrange(3)))
            document["conditions"] = {rule.name: rng.choice((True, True, False, None)) for rule in rules}
            document["writes"] = rng.random() < 0.7
            document["session"] = {"labels": rng.choice(([], [UNTRUSTED]))}
        if examples and rng.random() < VARIED_SHARE:
            document = _vary(dict(rng.choice(examples)), document, rng)
        for path in beyond:
            _put(document, path, _any(vocabulary, rng))
        if rng.random() < DAMAGED_SHARE:
            for path in rng.sample(_paths(document), rng.choice((1, 1, 2))):
                if rng.random() < 0.5:
                    _drop(document, path)
                else:
                    _put(document, path, copy.deepcopy(rng.choice(WRONG)))
        yield document


def _vary(example: Mapping[str, Any], other: Mapping[str, Any], rng: random.Random) -> dict[str, Any]:
    """Return a copy of the example in which up to three fields are taken from `other`."""
    varied = copy.deepcopy(dict(example))
    for path in rng.sample(_paths(other), rng.randrange(4)):
        value: Any = other
        for part in path:
            value = value[part]
        _put(varied, path, copy.deepcopy(value))
    return varied


def _whole_input(vocabulary: Vocabulary, rng: random.Random) -> schema.Input:
    text, some = partial(vocabulary.text, rng=rng), partial(vocabulary.some, rng=rng)
    rest = REST_SHARE if rng.random() < CALM_SHARE else 0.0
    tenant = text("tenant")
    facts: dict[str, Callable[[], Any]] = {
        "labels": lambda: some("labels"),
        "session": lambda: schema.Session(labels=some("labels")),
        "isolation": lambda: rng.choice(get_args(schema.Isolation)),
        "budget": lambda: _amounts(vocabulary, "budget", rng),
        "rates": lambda: _amounts(vocabulary, "rates", rng),
        "reputation": lambda: rng.choice((0, 0.1, 0.25, 0.5, 0.75, 1)),
        "kill": lambda: schema.Kill(level=rng.choice(get_args(schema.Level))),
        "approved": lambda: some("principals"),
        "now_s": lambda: 1_750_000_000,
    }

    def names() -> tuple[str, ...]:
        return () if rng.random() < rest else (text("type"),)

    family = {"depth": rng.randrange(40), "children": _count(vocabulary, rng)}
    return schema.Input(
        kind=rng.choice(get_args(schema.Kind)),
        subject=schema.Subject(
            address=f"{text('subject')}/a",
            type=text("type"),
            names=names(),
            tenant=tenant,
            **({} if rng.random() < rest else family),
        ),
        target=schema.Target(
            address=f"{text('target')}/b",
            type=text("type"),
            names=names(),
            outside=rng.random() >= rest,
            foreign=rng.random() >= rest,
            tenant=tenant if rng.random() < max(rest, 0.7) else text("tenant"),
        ),
        capability=text("capability"),
        run=rng.choice(("", "r-1")),
        principal=schema.Principal(
            id=text("principal"),
            # Draw twice to make empty roles rare, since a strict policy denies a principal without roles at once.
            roles=some("roles") or some("roles"),
            attributes={text("attributes"): text("attributes") for _ in range(rng.randrange(3))},
        ),
        tags={text("tags"): text("tags") for _ in range(rng.randrange(2))},
        **{name: make() for name, make in facts.items() if rng.random() >= rest},
    )


def _count(vocabulary: Vocabulary, rng: random.Random) -> int:
    return max(0, int(rng.choice(vocabulary.numbers)))


def _amounts(vocabulary: Vocabulary, field: str, rng: random.Random) -> dict[str, float]:
    return {vocabulary.text(field, rng): rng.choice(vocabulary.numbers) for _ in range(rng.choice((0, 1, 2)))}


def _any(vocabulary: Vocabulary, rng: random.Random) -> Any:
    value: Any = rng.choice(
        (rng.choice(vocabulary.texts), rng.choice(vocabulary.numbers), copy.deepcopy(rng.choice(WRONG)))
    )
    if rng.random() < 0.3:
        value = rng.choice(([value], {rng.choice(vocabulary.texts): value}))
    return value


def _whole(number: float) -> float:
    """Convert an integral float to an int, since engines format `1.0` and `1` differently in strings."""
    return int(number) if float(number).is_integer() else number


def _leaves(value: Any, table: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every key and leaf value of the data, each paired with its parent's key."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield table, key
            yield from _leaves(item, key)
    elif isinstance(value, list):
        for item in value:
            yield from _leaves(item, table)
    else:
        yield table, value


def _stem(word: str) -> str:
    """Strip a plural or singular ending, so that `policy` and `policies` match."""
    return word.removesuffix("s").removesuffix("ie").removesuffix("y")


def _paths(document: Mapping[str, Any], before: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    paths: list[tuple[str, ...]] = []
    for key, item in document.items():
        paths.append((*before, key))
        if isinstance(item, dict):
            paths += _paths(item, (*before, key))
    return paths


def _reaches(path: tuple[str, ...], known: set[tuple[str, ...]]) -> bool:
    return any(other[: len(path)] == path for other in known)


def _put(document: dict[str, Any], path: tuple[str, ...], value: Any) -> None:
    node: Any = document
    for part in path[:-1]:
        if not isinstance(node, dict):
            return  # The value cannot be set, since a parent field on the path is not a dict.
        node = node.setdefault(part, {})
    if isinstance(node, dict):
        node[path[-1]] = value


def _drop(document: dict[str, Any], path: tuple[str, ...]) -> None:
    node: Any = document
    for part in path[:-1]:
        node = node.get(part) if isinstance(node, dict) else None
    if isinstance(node, dict):
        node.pop(path[-1], None)
