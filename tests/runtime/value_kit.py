"""Generates pydantic models and dataclasses, with a value of each."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    SecretStr,
    TypeAdapter,
    computed_field,
    create_model,
)
from pydantic.alias_generators import to_pascal

_numbers = itertools.count()


class Colour(Enum):
    RED = "red"
    BLUE = 2


class Sample(NamedTuple):
    annotation: Any
    value: Any
    other: Any  # A second value of the type, which serves as a field's default.


def _samples(annotation: Any, other: Any, *values: Any) -> st.SearchStrategy[Sample]:
    return st.sampled_from([Sample(annotation, value, other) for value in values])


ZURICH = ZoneInfo("Europe/Zurich")
LEAVES = st.one_of(
    _samples(int, 0, 7, -(2**63)),
    _samples(float, 0.0, 0.1),
    _samples(str, "", "ä", "12"),
    _samples(bytes, b"", b"ab"),
    _samples(Decimal, Decimal(0), Decimal("0.10"), Decimal("1E+3")),
    _samples(str | Decimal, "", Decimal(12), "12"),
    _samples(date, date.min, date(2027, 3, 1)),
    _samples(timedelta, timedelta(), timedelta(days=2, microseconds=1)),
    _samples(UUID, UUID(int=0), UUID(int=5)),
    _samples(Colour, Colour.RED, Colour.BLUE),
    _samples(
        datetime,
        datetime(2000, 1, 1, tzinfo=UTC),
        datetime(2027, 3, 1, 9, tzinfo=ZURICH),
        datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZURICH),
        datetime(2027, 3, 1, 9, tzinfo=timezone(timedelta(hours=-5))),
        datetime(2027, 3, 1, 9),
    ),
    _samples(Annotated[int, AfterValidator(lambda cents: cents * 12 // 10)], 0, 1000),
    _samples(Annotated[str, AfterValidator(str.lower)], "", "ada"),
    _samples(set[int], set(), {1, 2}),
    _samples(frozenset[Decimal], frozenset(), frozenset({Decimal("1.50")})),
    _samples(SecretStr, SecretStr(""), SecretStr("hunter2")),
)
KEYS = st.sampled_from([(str, "$type"), (int, 3), (Colour, Colour.BLUE), (date, date(2027, 1, 2))])


def _options(name: str, kind: str, following: str) -> dict[str, Any]:
    return {
        "plain": {},
        "alias": {"alias": f"{name}Alias"},
        "validation": {"validation_alias": f"{name}In"},
        "serialization": {"serialization_alias": f"{name}Out"},
        "choices": {"validation_alias": AliasChoices(f"{name}A", f"{name}B")},
        "path": {"validation_alias": AliasPath(f"{name}Path", "inner")},
        "next": {"alias": following},
        "excluded": {"exclude": True},
    }[kind]


FIELD_KINDS = ["plain"] * 5 + ["alias", "validation", "serialization", "choices", "path", "next", "excluded"]
CONFIGS = [
    {},
    {},
    {"frozen": True},
    {"alias_generator": to_pascal},
    {"validate_by_name": True},
    {"extra": "allow"},
]


def _registered(kind: type) -> Any:
    kind.__module__ = __name__
    globals()[kind.__name__] = kind
    return kind


def _factory(value: Any) -> Callable[[], Any]:
    return lambda: value


def instance(kind: Any, fields: dict[str, Any]) -> Any:
    """Return an object with exactly these fields, as if its validators had given them."""
    if dataclasses.is_dataclass(kind):
        return kind(**fields)
    made = kind.model_construct()
    vars(made).update(fields)
    return made


@st.composite
def objects(draw: Any, parts: st.SearchStrategy[Sample], *, is_root: bool = False) -> Sample:
    """Generate a class. Unless it `is_root`, its value may be of a subclass, or the second member of a union."""
    samples = {
        f"field_{at}": sample for at, sample in enumerate(draw(st.lists(parts, min_size=1, max_size=3)))
    }
    values = {name: sample.value for name, sample in samples.items()}
    shape = "own" if is_root else draw(st.sampled_from(["own", "subclass", "union"]))
    is_model, has_extras, config = draw(st.booleans()), draw(st.booleans()), draw(st.sampled_from(CONFIGS))
    kinds = [draw(st.sampled_from(FIELD_KINDS)) for _ in samples]

    class Base(BaseModel):
        model_config = ConfigDict(**config)
        if has_extras:
            _note: str = PrivateAttr("")

            @computed_field
            def size(self) -> int:
                return 1

    def make(base: Any, samples: dict[str, Sample]) -> Any:
        name = f"Made{next(_numbers)}"
        if not is_model:
            fields = [
                (key, sample.annotation, dataclasses.field(default_factory=_factory(sample.other)))
                for key, sample in samples.items()
            ]
            return _registered(dataclasses.make_dataclass(name, fields, bases=(base,) if base else ()))
        declared = {
            key: (
                sample.annotation,
                Field(default_factory=_factory(sample.other), **_options(key, kind, f"field_{at + 1}")),
            )
            for at, ((key, sample), kind) in enumerate(zip(samples.items(), kinds, strict=False))
        }
        return _registered(create_model(name, __base__=base or Base, __module__=__name__, **declared))

    annotation = first = actual = make(None, samples)
    if shape == "subclass":
        actual, values["field_9"] = make(first, {"field_9": Sample(str, "bob", "")}), "bob"
    elif shape == "union":
        annotation = first | (actual := make(None, samples))
    value = instance(actual, values)
    if is_model and has_extras:
        value._note = "noted"
    return Sample(annotation, value, instance(first, {}))


def _containers(parts: st.SearchStrategy[Sample]) -> st.SearchStrategy[Sample]:
    return st.one_of(
        parts.map(lambda part: Sample(list[part.annotation], [part.other, part.value], [])),
        parts.map(lambda part: Sample(tuple[int, part.annotation], (1, part.value), (0, part.other))),
        parts.map(lambda part: Sample(part.annotation | None, part.value, None)),
        st.builds(
            lambda key, part: Sample(dict[key[0], part.annotation], {key[1]: part.value}, {}), KEYS, parts
        ),
    )


_INNER = objects(LEAVES | _containers(LEAVES))
ROOTS = objects(st.one_of([LEAVES, _INNER, _containers(_INNER), _containers(LEAVES)]), is_root=True)


def picture(value: Any, *, is_sent: bool = False) -> Any:
    """Return all that a program can tell about a value. A message has no private or excluded fields, and no time zones."""
    if isinstance(value, BaseModel):
        fields = type(value).model_fields
        parts = {name: getattr(value, name) for name in fields if not (is_sent and fields[name].exclude)}
        return type(value), picture(parts, is_sent=is_sent), None if is_sent else value.__pydantic_private__
    if dataclasses.is_dataclass(value):
        return type(value), picture(vars(value), is_sent=is_sent)
    if isinstance(value, dict):
        return {repr(key): picture(part, is_sent=is_sent) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [picture(part, is_sent=is_sent) for part in value]
    if isinstance(value, datetime) and value.tzinfo:
        return value.timestamp(), None if is_sent else (value.isoformat(), getattr(value.tzinfo, "key", None))
    return value.get_secret_value() if isinstance(value, SecretStr) else repr(value)


def as_a_model_says(value: Any) -> Any:
    """Return a value as the JSON of its class's validation schema."""
    if isinstance(value, BaseModel):
        said = {}
        for name, field in type(value).model_fields.items():
            alias, part = field.validation_alias or name, as_a_model_says(getattr(value, name))
            alias = alias.choices[0] if isinstance(alias, AliasChoices) else alias
            said |= {alias.path[0]: {"inner": part}} if isinstance(alias, AliasPath) else {alias: part}
        return said
    if dataclasses.is_dataclass(value):
        return as_a_model_says(vars(value))
    if isinstance(value, dict):
        return {str(as_a_model_says(key)): as_a_model_says(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return list(map(as_a_model_says, value))
    return value.get_secret_value() if isinstance(value, SecretStr) else _ANY.dump_python(value, mode="json")


_ANY: TypeAdapter[Any] = TypeAdapter(Any)
