"""The ids of principals: those on whose behalf work is done. An id tells its kind and its issuer.

    id                            kind      issuer
    user:ada                      person               keys, certificates, and the first issuer of tokens (`projects/names.py`)
    user:customers/7              person    customers  each further issuer
    user:/q83v/Ej+R               person               a subject of the first issuer that has a slash, or that another has taken
    user:app/shop/7               person    app/shop   an application that may name its users
    user:did:wba:example.com      agent                it has signed with the key of its DID
    user:webhook/desk.orders      trigger   webhook    and `cron`

All begin with `user:`, which stored keys, addresses and policies have. Capitals in an e-mail address make no other person.
"""

from __future__ import annotations

import re
import string
from collections.abc import Collection, Iterable, Sequence
from typing import Literal

Kind = Literal["person", "trigger", "agent", ""]

TRIGGERS = ("webhook", "cron")
APP = "app"
RESERVED = (*TRIGGERS, APP)  # No issuer has these names.
AS_SENT = "aip.id_as_sent"  # An attribute: the id in the credential, where its capitals are not those that are stored.
ISSUER_CHARS_MAX = 40
ISSUER = rf"[a-z0-9.-]{{0,{ISSUER_CHARS_MAX}}}"

_ADDRESS = re.compile(r"[^@\s]+@[^@\s.]+\.[^@\s]+")  # Not `CLIENT@clients`, as Auth0 calls programs.
_WORD = re.compile(r"[\w.@:+/%=-]+")
# Only ASCII: Unicode's lower case of the Kelvin sign is `k`, which would make one person of two mailboxes.
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_SWAPPED = str.maketrans(string.ascii_letters, string.ascii_letters.swapcase())


def kind_of(id: str) -> Kind:
    if not id:
        return ""
    return "trigger" if issuer_of(id) in TRIGGERS else "agent" if id.startswith("user:did:") else "person"


def issuer_of(id: str) -> str:
    parts = id.removeprefix("user:").split("/")
    return "/".join(parts[: min(len(parts) - 1, 2 if parts[0] == APP else 1)])


def subject_of(id: str) -> str:
    """Return the name that the issuer has given: the inverse of `person_of_issuer`."""
    return id.removeprefix("user:").removeprefix(f"{issuer_of(id)}/")


def person_of_issuer(issuer: str, subject: str) -> str:
    """The id of a subject. A slash in it must not be read as the end of an issuer's name."""
    return f"user:{issuer}/{subject}" if issuer or "/" in subject else f"user:{subject}"


def trigger_id(kind: str, service: str, name: str) -> str:
    """`kind` is one of `TRIGGERS`."""
    return f"user:{kind}/{service}.{name}"


def is_address(id: str) -> bool:
    return "@" in id and _ADDRESS.fullmatch(id.rpartition("/")[2]) is not None


def folded(id: str) -> str:
    """An id in the form in which it is compared. Other subjects than addresses keep their case, which tells them apart."""
    if not is_address(id):
        return id
    before, slash, address = id.rpartition("/")
    return before + slash + address.translate(_LOWER)


def is_same(one: str, other: str) -> bool:
    return one == other or (len(one) == len(other) and folded(one) == folded(other))


def spelled_in(ids: Collection[str], id: str) -> str:
    """The id as a list of people spells it; unchanged if the list lacks it."""
    if id in ids or not is_address(id):
        return id
    wanted = folded(id)
    return next((one for one in ids if len(one) == len(id) and folded(one) == wanted), id)


def unlisted_spelling(ids: Sequence[str]) -> str:
    """A further spelling of the address that `ids` spell. It stands for an address that a policy does not name."""
    before, _, address = ids[-1].rpartition("/" if "/" in ids[-1] else ":")
    swapped = address.translate(_SWAPPED)
    mixed = (swapped[:at] + address[at] + swapped[at + 1 :] for at in range(len(address)))
    found = (ids[-1][: len(before) + 1] + one for one in (swapped, *mixed))
    return next((one for one in found if one not in ids), ids[0])


def address_parts(texts: Iterable[str]) -> tuple[str, ...]:
    """The addresses in the texts of a policy, and their beginnings and ends, also in patterns. The shortest come first."""
    words = {word.rstrip(".") for text in texts for word in _WORD.findall(text.replace("\\", ""))}
    parts = (word for word in words if "@" in word or word.startswith("user:"))
    return tuple(sorted(parts, key=lambda part: (len(part), part)))


def spellings_by(parts: Iterable[str], id: str) -> list[str]:
    """The spellings in which an id has these `address_parts`. The last has as many of them as it can."""
    found = [id]
    lower = id.translate(_LOWER)
    for part in parts if is_address(id) else ():
        if (at := lower.find(part.translate(_LOWER))) >= 0:
            spelled = found[-1][:at] + part + found[-1][at + len(part) :]
            found += [spelled] * is_same(spelled, id)
    return [*dict.fromkeys(reversed(found))][::-1]
