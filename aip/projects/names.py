"""The names of people who come from issuers of tokens. `aip/principals.py` has their forms.

A subject is unique only within its issuer (OpenID Connect Core 1.0, 5.7). So one issuer has the plain names, `user:ada`, which
keys and certificates have too, and each other one has its name in those of its people: `user:customers/ada`. The issuers' names
are recorded, so that adding, removing or reordering issuers hands nobody's conversations and roles to another person.
The plain names pass on only where all issuers are replaced at once, as when a gateway's one issuer moves.

**Earlier homes** gave plain names to the people of all issuers, spelled as in their tokens, and did not record whose a name was.
Their names are listed once: those of members and keys when the gateway starts, those of conversations on first need.

    an address with capitals        stays the spelling of that person
    a name, with several issuers    goes to the first of these issuers that presents it, for good. If it had a role above `user`,
                                    an issuer that only admits end users does not get it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from ..errors import UsageError
from ..principals import ISSUER_CHARS_MAX, RESERVED, folded, person_of_issuer
from ..settings import Home
from .project import Role
from .project_store import Page
from .shared_file import SharedFile

FILE_NAME = "names.json"
ANY, STAFF = "*", "!"  # In place of an issuer's name: those that may still take a name.
HASH_CHARS = 8


class Trusted(NamedTuple):
    """An issuer of gateway.yaml."""

    url: str
    name: str | None = None  # As the owner has chosen it; "" for the plain names.
    has_staff: bool = True  # False: it is set up to admit end users.


class Names(msgspec.Struct):
    issuers: dict[str, str] = {}  # Their names, by URL.
    began_at: float = 0.0  # When a gateway first recorded them.
    # Of an earlier home:
    sharing: tuple[str, ...] = ()  # The names of its issuers, if it had several.
    unlisted: dict[str, bool] | None = (
        None  # Until `list_earlier`: its members and keys, and whether they are staff.
    )
    spellings: dict[str, list[str]] = {}  # By folded address, if one of them has capitals.
    shared: dict[str, str] = {}  # By folded name: the name of the issuer that has it, `ANY` or `STAFF`.

    def settle(self, trusted: Sequence[Trusted], page: Page, owner: str, now: float) -> None:
        """Name the issuers of a gateway that starts. Raises `UsageError`."""
        before, is_upgrade = dict(self.issuers), not self.began_at and page.is_earlier
        self.began_at = self.began_at or now
        chosen = {one.url: one.name for one in trusted if one.name is not None}
        for one in trusted:
            if one.name is None and before.get(one.url) in chosen.values():
                raise UsageError(
                    f"gateway.yaml gives an issuer the name {before[one.url]!r}, which {one.url} has",
                    hint="write a `name` for that one too: the same if both have the same people, else another",
                )
        self.issuers |= chosen
        is_replaced = not any(one.url in before for one in trusted)
        for one in sorted(trusted, key=lambda one: not one.has_staff):
            if one.url not in self.issuers:
                rivals = [one.url for one in trusted] if is_replaced else self.issuers
                is_taken = any(self.issuers.get(url) == "" for url in rivals)
                self.issuers[one.url] = self._unused_name(one.url) if is_taken else ""
        kept = {one.name for one in trusted if before.get(one.url) == one.name}
        renamed = {old: chosen[url] for url, old in before.items() if url in chosen and old not in kept}
        in_use = {one.url: self.issuers[one.url] for one in trusted}
        # One that is no longer trusted keeps its name for its return, unless another has got it.
        self.issuers = {
            url: name for url, name in self.issuers.items() if name not in in_use.values()
        } | in_use
        self.sharing = tuple(renamed.get(name, name) for name in self.sharing)
        self.shared = {person: renamed.get(name, name) for person, name in self.shared.items()}
        if is_upgrade:
            roles = [(owner, Role.ADMIN), *((key.person, key.role) for key in page.keys.values())]
            roles += (member for project in page.all() for member in project.members.items())
            staff = {folded(person) for person, role in roles if role is not Role.USER}
            self.unlisted = {person: folded(person) in staff for person, _ in roles}
            self.sharing = tuple(self.issuers[one.url] for one in trusted) if len(trusted) > 1 else ()

    def _unused_name(self, url: str) -> str:
        host = re.sub(r"[^a-z0-9.-]+", "-", (urlsplit(url).hostname or url).lower())
        name = host[: ISSUER_CHARS_MAX - HASH_CHARS - 1].strip(".-") or "issuer"
        is_taken = name in RESERVED or name in self.issuers.values()
        return f"{name}-{hashlib.sha256(url.encode()).hexdigest()[:HASH_CHARS]}" if is_taken else name

    def list_earlier(self, with_conversations: Iterable[str]) -> None:
        """Complete the names of an earlier home, by those who began a conversation before `began_at`."""
        if self.unlisted is None:
            return
        earlier, self.unlisted = dict.fromkeys(with_conversations, False) | self.unlisted, None
        with_capitals = {folded(person) for person in earlier if folded(person) != person}
        for person, is_staff in earlier.items():
            if (name := folded(person)) in with_capitals:
                self.spellings.setdefault(name, []).append(person)
            if self.sharing and self.shared.get(name) != STAFF:
                self.shared[name] = STAFF if is_staff else ANY

    def spelled(self, person: str) -> str:
        """The spelling under which a person's data is stored."""
        known = self.spellings.get(folded(person))
        return folded(person) if not known else person if person in known else known[0]

    def can_take(self, issuer: Trusted, subject: str, trusted: Sequence[Trusted]) -> bool:
        """Whether the subject has the name of an earlier home that no issuer has taken, and this one may."""
        holder = self.shared.get(folded(f"user:{subject}"))
        if holder not in (ANY, STAFF) or self.issuers.get(issuer.url) not in self.sharing:
            return False
        others_have_staff = any(
            one.has_staff and self.issuers.get(one.url) in self.sharing for one in trusted
        )
        return holder == ANY or issuer.has_staff or issuer.name == "" or not others_have_staff

    def take(self, issuer: Trusted, subject: str) -> None:
        self.shared[folded(f"user:{subject}")] = self.issuers[issuer.url]

    def person(self, url: str, subject: str) -> str:
        """The name of an issuer's subject."""
        issuer, plain = self.issuers[url], person_of_issuer("", subject)
        holder = self.shared.get(folded(plain), "")
        return self.spelled(plain if holder == issuer else f"user:{issuer}/{subject}")

    def forget(self, person: str) -> None:
        self.spellings.pop(folded(person), None)
        self.shared.pop(folded(person), None)


# Made with the module: see `aip/actors/records/run_spec.py`.
_decode = msgspec.json.Decoder(Names).decode


def names_file(home: Home) -> SharedFile[Names]:
    return SharedFile(home.state / FILE_NAME, _decode, Names)
