"""Ids of principals, on whose behalf work is done. An id encodes the principal's kind and issuer.

    id                            kind      issuer     used for
    user:ada                      person               users of API keys, certificates, or the first configured token issuer
    user:customers/7              person    customers  users of an additional token issuer, here `customers`
    user:/q83v/Ej+R               person               users of the first token issuer, if their name has a slash or is taken
    user:app/shop/7               person    app/shop   users whose id an application supplies, here `shop`
    user:did:wba:example.com      agent                an outside agent, authenticated by its decentralized identifier (DID)
    user:webhook/desk.orders      trigger   webhook    a webhook; a cron trigger has the issuer `cron`

Every id begins with `user:`, because stored keys, addresses and policies contain that prefix. E-mail addresses are compared
without regard to case. `projects/names.py` decides which id a user gets.
"""

from __future__ import annotations

import re
import string
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from .ids import key_of

Kind = Literal["person", "trigger", "agent", ""]

TRIGGERS = ("webhook", "cron")  # The kinds of triggers (`aip/orchestration/triggers.py`).
UNTRUSTED_TRIGGERS = ("webhook",)  # The events of these kinds carry text from outside.
_UNTRUSTED_SENDERS = tuple(f"client/{key_of(f'user:{kind}/')}" for kind in UNTRUSTED_TRIGGERS)
APP = "app"
RESERVED = (*TRIGGERS, APP)  # These names cannot be used for an issuer.
# The name of a principal attribute. It holds the person's id exactly as the caller's credential spells it. The attribute is set
# only if the stored id has a different letter case.
AS_SENT = "aip.id_as_sent"
ISSUER_CHARS_MAX = 40
ISSUER = rf"[a-z0-9.-]{{0,{ISSUER_CHARS_MAX}}}"

# Requires a dot, so that Auth0's `CLIENT@clients` ids of programs do not match.
_ADDRESS = re.compile(r"[^@\s]+@[^@\s.]+\.[^@\s]+")
_WORD = re.compile(r"[\w.@:+/%=-]+")
# Fold ASCII only: Unicode lowers the Kelvin sign to `k`, which would treat two mailboxes as one person.
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_SWAPPED = str.maketrans(string.ascii_letters, string.ascii_letters.swapcase())


def kind_of(id: str) -> Kind:
    if not id:
        return ""
    return "trigger" if issuer_of(id) in TRIGGERS else "agent" if id.startswith("user:did:") else "person"


def issuer_of(id: str) -> str:
    parts = id.removeprefix("user:").split("/")
    return "/".join(parts[: min(len(parts) - 1, 2 if parts[0] == APP else 1)])


def application_of(id: str) -> str:
    """Return the issuer of an application's user, such as `app/shop`, and "" for anybody else."""
    return issuer if (issuer := issuer_of(id)).startswith(f"{APP}/") else ""


def any_user_like(id: str) -> str:
    """Return one id that stands for all users of this person's application, and "" for anybody else."""
    return f"user:{application}/*" if (application := application_of(id)) else ""


def is_of_other_application(one: str, other: str) -> bool:
    """Return whether two people are users of different applications. An application's word covers only its own users."""
    return "" != application_of(one) != application_of(other) != ""


def subject_of(id: str) -> str:
    """Return a principal's id without `user:` and without the issuer's name: `user:customers/7` gives `7`."""
    return id.removeprefix("user:").removeprefix(f"{issuer_of(id)}/")


def person_of_issuer(issuer: str, subject: str) -> str:
    """Return the principal id of the user `subject` of the token issuer `issuer`, which may be "".

    In an id, a slash ends the issuer's name. So a subject with a slash gets a leading slash if `issuer` is empty: `a/b` gives
    `user:/a/b`.
    """
    return f"user:{issuer}/{subject}" if issuer or "/" in subject else f"user:{subject}"


def trigger_id(kind: str, service: str, name: str) -> str:
    """Return the principal id of a service's trigger. `kind` is one of `TRIGGERS`."""
    return f"user:{kind}/{service}.{name}"


def is_address(id: str) -> bool:
    return "@" in id and _ADDRESS.fullmatch(id.rpartition("/")[2]) is not None


def folded(id: str) -> str:
    """Normalise an id for comparison. E-mail addresses are lower-cased; other subjects are case-sensitive."""
    if not is_address(id):
        return id
    before, slash, address = id.rpartition("/")
    return before + slash + address.translate(_LOWER)


def is_same(one: str, other: str) -> bool:
    return one == other or (len(one) == len(other) and folded(one) == folded(other))


def spelled_in(ids: Collection[str], id: str) -> str:
    """Return the spelling that `ids` uses for this id, or the id unchanged if it is not listed."""
    if id in ids or not is_address(id):
        return id
    wanted = folded(id)
    return next((listed for listed in ids if len(listed) == len(id) and folded(listed) == wanted), id)


def unlisted_spelling(ids: Sequence[str]) -> str:
    """Return a new upper/lower-case spelling of an e-mail address. `ids` lists the known spellings of that address.

    A policy does not mention the new spelling. So evaluating the policy for that spelling shows how the policy treats people
    whom it does not name.
    """
    before, _, address = ids[-1].rpartition("/" if "/" in ids[-1] else ":")
    swapped = address.translate(_SWAPPED)
    mixed = (swapped[:at] + address[at] + swapped[at + 1 :] for at in range(len(address)))
    spellings = (ids[-1][: len(before) + 1] + variant for variant in (swapped, *mixed))
    return next((spelling for spelling in spellings if spelling not in ids), ids[0])


def address_parts(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the words of a policy that look like people's ids, shortest first.

    `texts` holds the policy's strings. A word looks like an id if it contains `@` or begins with `user:`.
    """
    words = {word.rstrip(".") for text in texts for word in _WORD.findall(text.replace("\\", ""))}
    parts = (word for word in words if "@" in word or word.startswith("user:"))
    return tuple(sorted(parts, key=lambda part: (len(part), part)))


def spellings_by(parts: Iterable[str], id: str) -> list[str]:
    """Return the e-mail `id`, followed by its variants in the letter case of `parts`.

    For example, the parts `Ada@` and `@Example.org` turn `ada@example.org` into `Ada@example.org` and then `Ada@Example.org`.
    Each variant builds on the previous one, so the last variant matches as many parts as possible. A part is skipped if it does
    not occur in `id` in any letter case.
    """
    spellings = [id]
    lower = id.translate(_LOWER)
    for part in parts if is_address(id) else ():
        if (at := lower.find(part.translate(_LOWER))) >= 0:
            spelled = spellings[-1][:at] + part + spellings[-1][at + len(part) :]
            spellings += [spelled] * is_same(spelled, id)
    return [*dict.fromkeys(reversed(spellings))][::-1]


def is_outside_event(labels: Mapping[str, str]) -> bool:
    """Return whether a message with these labels comes from an untrusted trigger (`actors/broker/triggers.py`)."""
    return labels.get("sender", "").startswith(_UNTRUSTED_SENDERS)
