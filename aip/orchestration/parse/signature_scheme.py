"""Parses a trigger's description of how its sender signs, and refuses one under which a request could be forged or replayed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ..signature_scheme import HEADER, PLACEHOLDER, Answer, Scheme, Timestamp
from .document import Node
from .problem import quoted
from .reader import (
    BOOLEAN,
    TEXT,
    Key,
    Reader,
    Section,
    ValueType,
    choice,
    duration,
    either,
    map_of,
    named,
    text,
)

# A request stays valid for twice its tolerance, which must be less than the seven days for which its id is remembered.
TOLERANCE_S_MAX = 3 * 86_400.0
_PLACES = ("header", "prefix", "body")
_BODIES = {"body", "sorted_form"}
_NAME = "[A-Za-z0-9_-]+"


def _values(section: Section) -> dict[str, Any]:
    values = {key: section.written(key) for key in section.entries}
    return {
        key: section.values(key, value) if section.keys[key].type.item else value
        for key, value in values.items()
    }


def _place(keys: dict[str, Key]) -> ValueType:
    """Declare a map that says where a request has a value. It is read as plain data."""
    declared, places = map_of(keys), [key for key in _PLACES if key in keys]

    def read(reader: Reader, node: Node, what: str) -> dict[str, Any]:
        section = reader.section(node, declared, what)
        if isinstance(node.value, dict) and sum(key in section for key in places) != 1:
            reader.problem(
                "plan.value", node, f"{what} must name one place", f"write exactly one of {', '.join(places)}"
            )
        return _values(section)

    return replace(declared.having(oneOf=[{"required": [key]} for key in places]), read=read)


def _scheme(reader: Reader, node: Node, what: str) -> dict[str, Any] | None:
    before, section = len(reader.problems), reader.section(node, _SCHEME, what)
    written = _values(section)
    if len(reader.problems) == before:
        for key, fault, hint in _faults(written):
            section.problem(key, "plan.value", f"{section.path(key)} {fault}", hint)
    return written if len(reader.problems) == before else None


def _faults(written: dict[str, Any]) -> list[tuple[str, str, str]]:
    """Return the key, the fault and the cure of each mistake in a description whose values all have the right types."""
    parts = PLACEHOLDER.split(written.get("signed", _UNSET.signed))
    names, stamp, id = set(parts[1::2]), written.get("timestamp", {}), written["id"]
    id = id if isinstance(id, dict) else {}
    unknown = [
        name
        for name in names - {"timestamp", "id", *_BODIES}
        if not name.startswith(HEADER) or name == HEADER
    ]
    prefixes = written.get("prefix", ""), stamp.get("prefix", "")
    rules = (
        (
            unknown or set("{}") & set("".join(parts[::2])),
            ("signed", f"cannot contain {quoted(f'{{{min(unknown)}}}') if unknown else 'a single brace'}"),
            "it can have {body}, {timestamp}, {id}, {header.NAME} and {sorted_form}; write a URL or a method out",
        ),
        (
            not names & _BODIES,
            ("signed", "leaves the body unsigned, so anybody who has seen one request could forge events"),
            "add {body} where the sender signs it; AIP cannot accept a sender that does not sign its body",
        ),
        (
            stamp and "body" not in stamp and "timestamp" not in names,
            ("timestamp", "is not signed, so a replayed request could carry a new one"),
            "add {timestamp} to `signed` where the sender signs it; if it does not, leave `timestamp` out",
        ),
        (
            "timestamp" in names and (not stamp or "body" in stamp),
            ("signed", "has {timestamp}, but no header or item is named for it"),
            "write `timestamp: {header: NAME}`, or `timestamp: {prefix: t=}` for an item of the signature's header",
        ),
        (
            "id" in names and "header" not in id,
            ("signed", "has {id}, but no header is named for it"),
            "write `id: {header: NAME}`; an id in the body is signed with the body",
        ),
        (
            "header" in id and "id" not in names and not id.get("unsigned"),
            (
                "id",
                "is in a header that is not signed, so a replayed request with a new id would start work again",
            ),
            "add {id} to `signed` if the sender signs it; or write `id: {body: PATH}` or `id: digest`; "
            "or add `unsigned: true` to accept that risk",
        ),
        (
            "sorted_form" in names and id,
            ("id", "cannot be trusted with {sorted_form}, which does not sign where a field ends"),
            "write `id: digest`",
        ),
        (
            prefixes[1] and not written.get("separators"),
            ("timestamp", "is an item of the signature's header, but nothing separates the items"),
            'write the characters between them, such as `separators: ","`',
        ),
        (
            set(written.get("separators", "")) & set("".join(prefixes)),
            ("separators", "has a character of a prefix, so no item could begin with that prefix"),
            "write only the characters between the items",
        ),
    )
    return [(key, fault, hint) for is_broken, (key, fault), hint in rules if is_broken]


# Keys

_UNSET = Scheme("")
_HEADER = text(f"^{_NAME}$", "write the header's name alone, such as X-Signature")
_IN_HEADER = Key(_HEADER, "The value is in the header of this name.")
_IN_BODY = Key(
    text(
        r"^[^.\[\]$]+(\.[^.\[\]]+)*$",
        "write the keys of nested maps with dots between them, such as event.id",
    ),
    "The value is at this path of the JSON body, such as `event.id`, or in this field of a form.",
)
_TIMESTAMP = {
    "header": _IN_HEADER,
    "prefix": Key(
        text("^.+$", "write the text before the time, such as t="),
        "The value is the item of the signature's header that begins with this text, such as `t=`.",
    ),
    "body": _IN_BODY,
    "format": Key(
        choice(("seconds", "milliseconds", "iso8601")),
        "The time is a whole number of these units since 1970, or a date and time with its offset from UTC.",
        Timestamp().format,
    ),
    "tolerance": Key(
        duration(TOLERANCE_S_MAX),
        "A request is refused if its time is further than this from the gateway's clock.",
        Timestamp().tolerance,
    ),
}
_ID = {
    "header": _IN_HEADER,
    "body": _IN_BODY,
    "unsigned": Key(
        BOOLEAN,
        "The header is accepted although it is not signed. Anybody who has a copy of a request can then repeat its work.",
        False,
    ),
}
_CHALLENGE = {
    "body": _IN_BODY,
    "answer": Key(
        named("^.+$", "", choice(("token", "hmac"))),
        "The answer is a JSON object, in which each of these keys has the `token` or its `hmac`. Without this key, the "
        "answer is the token as plain text.",
    ),
}
_ANSWER = map_of(
    {
        "body": Key(
            TEXT, "The response has this text, such as `<Response/>`. Without this key, it is empty."
        ),
        "content_type": Key(
            text(r"^[a-z]+/[A-Za-z0-9.+-]+$", "write a media type, such as text/xml"),
            "The response has this media type, and is in UTF-8.",
            Answer().content_type,
        ),
    }
)
_SCHEME = map_of(
    {
        "header": Key(
            _HEADER, "This header has the signature.", required="name the header that has the signature"
        ),
        "prefix": Key(TEXT, "This text precedes a signature, such as `sha256=`."),
        "separators": Key(
            TEXT,
            "The header is a list, and each of these characters separates its items. One right signature among them suffices.",
        ),
        "signed": Key(
            TEXT,
            "The sender signs this text, in which `{body}`, `{timestamp}`, `{id}`, `{header.NAME}` and `{sorted_form}` "
            "stand for parts of the request.",
            _UNSET.signed,
        ),
        "algorithm": Key(
            choice(("sha1", "sha256", "sha384", "sha512")),
            "The HMAC uses this hash function.",
            _UNSET.algorithm,
        ),
        "encoding": Key(
            choice(("hex", "upper_hex", "base64", "base64url")),
            "The signature is written in this encoding.",
            _UNSET.encoding,
        ),
        "secret_encoding": Key(
            choice(("text", "hex", "base64", "whsec")),
            "The HMAC's key is the secret's text itself, or is decoded from it. `whsec` reads it as Standard Webhooks does.",
            _UNSET.secret_encoding,
        ),
        "timestamp": Key(
            _place(_TIMESTAMP),
            "The signed time of a request is here. Without this key, a request may have any age.",
        ),
        "id": Key(
            either(choice(("digest",)), _place(_ID), lambda value: isinstance(value, dict)),
            "The id that stays the same when the sender repeats a delivery is here. With `digest`, requests with equal "
            "bodies are one event.",
            required="say what tells a repeated delivery: {body: PATH}, {header: NAME}, or `digest` for an equal body",
        ),
        "type": Key(
            _place({"header": _IN_HEADER, "body": _IN_BODY}),
            "The event's type, by which `events` chooses, is here.",
        ),
        "challenge": Key(
            _place(_CHALLENGE),
            "The sender tests the URL with a signed request that has a token here. It starts no work.",
        ),
        "answer": Key(
            replace(_ANSWER, read=lambda reader, node, what: _values(reader.section(node, _ANSWER, what))),
            "The sender expects this response to an event, as Twilio expects XML. Without this key, it gets JSON with "
            "the id of the message.",
        ),
    }
)
SCHEME = replace(_SCHEME, read=_scheme)
