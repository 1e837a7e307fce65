"""Verifies signed webhooks and parses their events. Does no I/O.

A `Scheme` (`aip/orchestration/signature_scheme.py`) says what a sender signs, and `aip/orchestration/webhook_senders.py` how it
names its events. JSON is parsed only once its signature is right.

A refusal goes to a client that is not authenticated. It names the part of the scheme that the request does not fit, and never
contains the secret, the right signature, or any text of the request.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any
from urllib.parse import parse_qs, parse_qsl

from ..errors import Denied, InvalidPayload
from ..governance.effects.webhook import signing_keys
from ..orchestration.signature_scheme import HEADER, PLACEHOLDER, Scheme, Timestamp
from ..orchestration.webhook_senders import Sender

# `{sorted_form}` parses a form before its signature is checked, so anybody can cause that work.
FORM_BYTES_MAX = 64 * 2**10

# The beginning of a body that is a form. JSON has a quotation mark before its first equals sign.
_FORM = re.compile(rb'[^\s"={<]+=')
# This matches each escape of a JSON text. Its group is half of a surrogate pair, as an escape or as raw bytes.
_ESCAPES = re.compile(
    rb"(?i)\\ud[89ab]\w\w\\ud[c-f]\w\w|(\\ud[89a-f][0-9a-f]{2}|\xed[\xa0-\xbf][\x80-\xbf])|\\."
)
# Each function returns the accepted spellings of a signature.
_ENCODINGS: Mapping[str, Callable[[bytes], list[str]]] = {
    "hex": lambda mac: [mac.hex()],
    "upper_hex": lambda mac: [mac.hex().upper()],
    "base64": lambda mac: [base64.b64encode(mac).decode()],
    "base64url": lambda mac: [padded := base64.urlsafe_b64encode(mac).decode(), padded.rstrip("=")],
}
_KEYS: Mapping[str, Callable[[str], list[bytes]]] = {
    "text": lambda secret: [secret.encode()],
    "hex": lambda secret: [bytes.fromhex(secret)],
    "base64": lambda secret: [base64.b64decode(secret + "=" * (-len(secret) % 4), b"-_", validate=True)],
    "whsec": signing_keys,
}
# For each format of a timestamp, this has the form and the units in a second.
_NUMBERS = {
    "seconds": (r"[0-9]{1,12}", 1),
    "milliseconds": (r"[0-9]{1,15}", 1_000),
}


class SignatureRefused(Denied):
    """A webhook's signature is missing or wrong, or its timestamp is too far from the current time."""

    code = "refused.webhook"
    default_hint = "compare the trigger's `webhook` with the sender's documentation"


def verified_event(
    sender: Sender, secret: str, headers: Mapping[str, str], body: bytes, now: float
) -> dict[str, Any]:
    """Verify a webhook and return its event's `id`, `type` and `data`. Raises `SignatureRefused` or `InvalidPayload`.

    If `data` lacks values of a form, the event also has `form`, with all values of each such field.
    """
    scheme = sender.scheme_of(headers)
    content = _sorted_form(body) if "{sorted_form}" in scheme.signed else body
    _verify(scheme, secret, headers, {"body": body, "sorted_form": content})
    if stamp := scheme.timestamp:
        _, at = _time(stamp, scheme.value_at(stamp, headers, _data(body) if stamp.body else None))
        if abs(now - at) > stamp.tolerance:
            raise SignatureRefused(
                f"the signature is right, but the timestamp is more than {stamp.tolerance:g} s away from the current time",
                hint=f"read as {stamp.format}, it is {abs(now - at):,.0f} s {'old' if now > at else 'ahead'}: check both clocks",
            )
    data = _data(body)
    id, type = sender.identify(headers, data if isinstance(data, dict) else {})
    if "\ufffd" in str(id):  # Different ids may have been repaired to this one.
        exact = _data(body, is_exact=True)
        if (sent := str(sender.identify(headers, exact if isinstance(exact, dict) else {})[0])) != id:
            id = f"{id}~{hashlib.sha256(sent.encode(errors='surrogatepass')).hexdigest()[:16]}"
    event = {"id": str(id or hashlib.sha256(content).hexdigest()), "type": str(type or ""), "data": data}
    return event | ({"form": rest} if (rest := _rest_of_form(body)) else {})


def is_named_by_sender(sender: Sender, headers: Mapping[str, str], event: Mapping[str, Any]) -> bool:
    """Return whether a verified event has an id of its sender, and not the digest of its body."""
    return bool(sender.identify(headers, event["data"] if isinstance(event["data"], dict) else {})[0])


def challenge_answer(sender: Sender, secret: str, event: Mapping[str, Any]) -> Mapping[str, Any] | str | None:
    """Return the JSON object or the text that answers a sender's test of the URL, or None for any other event.

    The event must be verified. Otherwise anybody could have a text of their choice signed.
    """
    scheme = sender.schemes[-1]
    if not (
        scheme.challenge and isinstance(token := scheme.value_at(scheme.challenge, {}, event["data"]), str)
    ):
        return sender.handshake(event)
    values = {"token": token, "hmac": _signatures(scheme, secret, token.encode())[0]}
    return {key: values[name] for key, name in scheme.challenge.answer.items()} or token


def _verify(scheme: Scheme, secret: str, headers: Mapping[str, str], parts: dict[str, bytes]) -> None:
    """Raise `SignatureRefused` unless the request has a right signature. `parts` has the placeholders for its body."""
    if not (received := scheme.items(headers, scheme.prefix)):
        fault = (
            f"has no signature after {scheme.prefix!r}"
            if headers.get(scheme.header.lower())
            else "is missing"
        )
        raise SignatureRefused(f"the header {scheme.header} {fault}")
    parts["id"] = (scheme.value_at(scheme.id, headers) or "").encode()
    if (stamp := scheme.timestamp) and not stamp.body:
        parts["timestamp"] = _time(stamp, scheme.value_at(stamp, headers))[0].encode()
    signed = b"".join(
        part.encode()
        if at % 2 == 0
        else parts.get(part, headers.get(part.removeprefix(HEADER).lower(), "").encode())
        for at, part in enumerate(PLACEHOLDER.split(scheme.signed))
    )
    wanted = _signatures(scheme, secret, signed)
    if any(hmac.compare_digest(given.encode(), right.encode()) for given in received for right in wanted):
        return
    if {*map(len, received)}.isdisjoint(map(len, wanted)):
        raise SignatureRefused(
            f"the signature does not have the length of {scheme.algorithm} in {scheme.encoding}",
            hint=f"it has {len(received[0])} characters, not {len(wanted[0])}: "
            "check `prefix`, `separators`, `algorithm` and `encoding`",
        )
    raise SignatureRefused(
        f"the header {scheme.header} has no valid signature",
        hint="give the sender and the trigger the same secret, and let no proxy change the body; for a sender that the plan "
        "describes, also check `signed`, `secret_encoding` and the case of `encoding`",
    )


def _signatures(scheme: Scheme, secret: str, signed: bytes) -> list[str]:
    """Return every accepted spelling of the signature of `signed`."""
    with suppress(ValueError):
        if all(keys := _KEYS[scheme.secret_encoding](secret)):
            spelled = _ENCODINGS[scheme.encoding]
            return [text for key in keys for text in spelled(hmac.digest(key, signed, scheme.algorithm))]
    raise SignatureRefused(
        f"the trigger's secret is not a key in {scheme.secret_encoding}",
        hint="correct the secret or `secret_encoding`",
    )


def _time(stamp: Timestamp, value: Any) -> tuple[str, float]:
    """Return a timestamp as it is signed, and in seconds since 1970.

    A number is signed without leading zeros. Otherwise a zero could move to it from the end of an id that is signed before it.
    """
    if stamp.format in _NUMBERS and re.fullmatch(_NUMBERS[stamp.format][0], str(value)):
        return str(int(value)), int(value) / _NUMBERS[stamp.format][1]
    with suppress(ValueError, TypeError):
        if stamp.format not in _NUMBERS and (moment := datetime.fromisoformat(value)).tzinfo:
            return value, moment.timestamp()
    raise SignatureRefused(f"the timestamp in {stamp} is missing, or not in the format {stamp.format}")


def _sorted_form(body: bytes) -> bytes:
    """Join the names and values of a form's fields in sorted order, as Twilio does. Latin-1 keeps every byte."""
    if len(body) > FORM_BYTES_MAX or not _FORM.match(body):
        raise SignatureRefused(
            f"the body is not a form of at most {FORM_BYTES_MAX >> 10} KiB, which `signed` requires"
        )
    fields = parse_qsl(body.decode("latin-1"), keep_blank_values=True, encoding="latin-1")
    return "".join(name + value for name, value in sorted(set(fields))).encode("latin-1")


def _data(body: bytes, is_exact: bool = False) -> Any:
    """Parse the body as JSON or as a form. `Content-Type` is ignored, since it is not signed.

    With `is_exact`, broken characters stay as lone surrogates, which no message can carry.
    """
    with suppress(ValueError, RecursionError):
        if not _FORM.match(body):
            return _json(body, is_exact)
        errors = "surrogateescape" if is_exact else "replace"
        form = dict(parse_qsl(body.decode(), keep_blank_values=True, errors=errors))
        return form if (payload := _payload(form.get("payload", ""), is_exact)) is None else payload
    raise InvalidPayload("the body is neither JSON nor a form, in UTF-8")


def _payload(text: str, is_exact: bool = False) -> Any:
    """Return the JSON object or list in a form's field `payload`, where Slack and GitHub put theirs, or else None."""
    with suppress(ValueError):
        if isinstance(payload := _json(text.encode(errors="surrogatepass"), is_exact), dict | list):
            return payload
    return None


def _rest_of_form(body: bytes) -> dict[str, list[str]]:
    """Return the fields of a form that `_data` does not show in full: repeated ones, and those beside a `payload`."""
    fields = parse_qs(body.decode(), keep_blank_values=True) if _FORM.match(body) else {}
    has_payload = _payload(fields.get("payload", [""])[-1]) is not None
    return {
        name: values
        for name, values in fields.items()
        if len(values) > 1 or (has_payload and name != "payload")
    }


def _json(text: bytes, is_exact: bool = False) -> Any:
    """Parse JSON into values that a message can carry, since a sender cannot mend an event that is refused.

    Half of a surrogate pair, which is left where a sender cuts an emoji, becomes U+FFFD. A number that does not fit into 64 bits
    becomes the text of its digits.
    """
    text = text if is_exact else _ESCAPES.sub(lambda found: rb"\ufffd" if found[1] else found[0], text)
    return json.loads(
        text.decode("utf-8-sig", "surrogatepass"),
        parse_int=lambda digits: (
            int(digits) if len(digits) <= 20 and -(2**63) <= int(digits) < 2**64 else digits
        ),
        parse_float=lambda digits: float(digits) if math.isfinite(float(digits)) else digits,
        parse_constant=int,  # This refuses NaN and Infinity, which are not JSON.
    )
