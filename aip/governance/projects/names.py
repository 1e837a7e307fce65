"""Assigns platform names to the people that token issuers authenticate. `aip/base/principals.py` defines the name formats.

A subject is unique only within its issuer (OpenID Connect Core 1.0, 5.7). So one issuer has the plain names, `user:ada`, which
keys and certificates have too, and each other one has its name in those of its people: `user:customers/ada`. The issuers' names
are recorded, so that adding, removing or reordering issuers hands nobody's conversations and roles to another person.
The plain names pass on only where all issuers are replaced at once, as when a gateway's one issuer moves.

**An e-mail address** keeps the capitals with which it was first admitted, so stores have one key for the person, and policies and
agents see the issuer's spelling. Addresses in lower case are recorded too, or later capitals would count as the first. After
`ADDRESSES_MAX` of them new ones are written in lower case, for good: with room again, such a person would get a second spelling.

**Data directories of earlier versions** gave plain names to the people of all issuers, and did not record which issuer a name
came from. Their names are listed once: those of conversations on first need, the others when the gateway starts. With several
issuers, a name goes to the only one that can have admitted its person (`earlier_names.py`). Otherwise it is undecided until
gateway.yaml lists it (`earlier_people`). Meanwhile a member can keep working through the first staff issuer that sends the
name. All other tokens with such a name are refused, so an issuer for end users never gets a member's roles or chats. If a
second staff issuer sends the name, the presumption may be wrong, and ends for both. The presumption for an e-mail address
stays, since one mailbox has one owner at any issuer.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from urllib.parse import urlsplit

import msgspec

from ...base.principals import (
    ISSUER_CHARS_MAX,
    RESERVED,
    folded,
    is_address,
    is_same,
    issuer_of,
    person_of_issuer,
)
from ...errors import UsageError
from ...storage import stores
from ...storage.settings import Home
from .bindings import BOUND_MAX, Account, Bindings
from .earlier_names import UNDECIDED, Evidence, Trusted, holders, holders_of_others
from .project_store import Page
from .shared_file import SharedFile

HASH_CHARS = 8
SHOWN_MAX = 20
ADDRESSES_MAX = 50_000  # Each address adds about 100 bytes to a file that is read and written in full.
CURE = "list their subjects, or '*', under `earlier_people` of their issuer in gateway.yaml; then restart the gateway"


class Names(msgspec.Struct):
    issuers: dict[str, str] = {}  # The issuers' names, by URL.
    began_at: float = 0.0  # The time at which a gateway first recorded the issuers.
    # The spellings of each case-folded address. Only data from earlier versions has several.
    spellings: dict[str, list[str]] = {}
    is_full: bool = False  # Whether `ADDRESSES_MAX` was reached, so no further address is recorded.
    bound: dict[str, Bindings] = {}  # The account bindings, by the issuer's URL.
    # The names of the issuers whose people all got plain names (without an issuer prefix), if there were several such issuers.
    sharing: tuple[str, ...] = ()
    # The people found without asking the broker, kept until `list_earlier` runs.
    unlisted: list[str] | None = None
    admitting: dict[str, tuple[str, str]] = {}  # The result of `holders_of_others`.
    seen: list[tuple[str, str]] = []  # A copy of `Evidence.seen`, kept until `list_earlier` runs.
    shared: dict[str, str] = {}  # The issuer that owns each case-folded name, or `UNDECIDED`.
    staff: tuple[str, ...] = ()  # The issuers in `sharing` that are not set up for end users.
    presumed: dict[
        str, str
    ] = {}  # For each member's case-folded name, the first staff issuer that sent it, or `UNDECIDED`.
    claimed: dict[str, list[str]] = {}  # The case-folded `earlier_people` of each issuer, by its name.

    def settle(
        self, trusted: Sequence[Trusted], page: Page, earlier: Callable[[], Evidence], now: float
    ) -> None:
        """Assign names to the trusted issuers when a gateway starts. Raises `UsageError` if a configured name is taken."""
        before, is_upgrade = dict(self.issuers), not self.began_at and page.is_earlier
        self.began_at = self.began_at or now
        chosen = {issuer.url: issuer.name for issuer in trusted if issuer.name is not None}
        for issuer in trusted:
            if issuer.name is None and before.get(issuer.url) in chosen.values():
                raise UsageError(
                    f"gateway.yaml gives an issuer the name {before[issuer.url]!r}, which {issuer.url} has",
                    hint="give that issuer a `name` too: the same name if both have the same people, otherwise a different one",
                )
        self.issuers |= chosen
        is_replaced = not any(issuer.url in before for issuer in trusted)
        for issuer in sorted(trusted, key=lambda candidate: not candidate.has_staff):
            if issuer.url not in self.issuers:
                rivals = [rival.url for rival in trusted] if is_replaced else self.issuers
                is_taken = any(self.issuers.get(url) == "" for url in rivals)
                self.issuers[issuer.url] = self._unused_name(issuer.url) if is_taken else ""
        unchanged = {issuer.name for issuer in trusted if before.get(issuer.url) == issuer.name}
        renamed = {old: chosen[url] for url, old in before.items() if url in chosen and old not in unchanged}
        in_use = {issuer.url: self.issuers[issuer.url] for issuer in trusted}
        # An issuer that is no longer trusted keeps its name in case it returns, unless another issuer has taken the name.
        self.issuers = {
            url: name for url, name in self.issuers.items() if name not in in_use.values()
        } | in_use
        self.sharing = tuple(renamed.get(name, name) for name in self.sharing)
        self.staff = tuple(renamed.get(name, name) for name in self.staff)
        self.presumed = {person: renamed.get(name, name) for person, name in self.presumed.items()}
        self.shared = {person: renamed.get(name, name) for person, name in self.shared.items()}
        self.admitting = {
            tenant: (renamed.get(first, first), renamed.get(other, other))
            for tenant, (first, other) in self.admitting.items()
        }
        self.claimed = {}
        for issuer in trusted:
            self.claimed.setdefault(in_use[issuer.url], []).extend(
                folded(f"user:{person}") for person in issuer.earlier_people
            )
        if is_upgrade:
            evidence, named = earlier(), {issuer: in_use[issuer.url] for issuer in trusted}
            self.unlisted = sorted(evidence.named.union(session.person for session in evidence.sessions))
            self.seen = evidence.seen
            if len(trusted) > 1:
                self.sharing = tuple(in_use.values())
                self.staff = tuple(name for issuer, name in named.items() if issuer.has_staff)
                self.presumed = dict.fromkeys(map(folded, evidence.named), UNDECIDED)
                self.shared, self.admitting = (
                    holders(named, evidence),
                    holders_of_others(named, evidence, page),
                )

    def _unused_name(self, url: str) -> str:
        host = re.sub(r"[^a-z0-9.-]+", "-", (urlsplit(url).hostname or url).lower())
        name = host[: ISSUER_CHARS_MAX - HASH_CHARS - 1].strip(".-") or "issuer"
        is_taken = name in RESERVED or name in self.issuers.values()
        return f"{name}-{hashlib.sha256(url.encode()).hexdigest()[:HASH_CHARS]}" if is_taken else name

    def list_earlier(self, with_conversations: Iterable[tuple[str, str]]) -> None:
        """Finish listing the person names that an earlier AIP version stored.

        `with_conversations` holds the (tenant, person) of each conversation from before `began_at`.
        """
        if self.unlisted is None:
            return
        earlier = [pair for pair in (*with_conversations, *self.seen) if not issuer_of(pair[1])]
        people = dict.fromkeys((*(person for _, person in earlier), *self.unlisted))
        self.unlisted, self.seen = None, []
        for person in filter(is_address, people):
            self.spellings.setdefault(folded(person), []).append(person)
        self._close_if_full()
        others: dict[str, str] = {}
        for tenant, person in earlier if self.sharing else ():
            holder = self.admitting.get(tenant, (UNDECIDED, UNDECIDED))["@" in person]
            if others.setdefault(folded(person), holder) != holder:
                others[folded(person)] = UNDECIDED
        self.shared = others | self.shared

    def is_new(self, person: str) -> bool:
        """Return whether `record` would store this person's address as new."""
        return not self.is_full and is_address(person) and folded(person) not in self.spellings

    def record(self, person: str) -> None:
        if self.is_new(person):
            self.spellings[folded(person)] = [person]
            self._close_if_full()

    def _close_if_full(self) -> None:
        if len(self.spellings) >= ADDRESSES_MAX:
            self.is_full = True
            self.spellings = {
                name: variants for name, variants in self.spellings.items() if variants != [name]
            }

    def spelled(self, person: str) -> str:
        """Return the spelling of a person's name under which their data is stored."""
        variants = self.spellings.get(folded(person))
        return folded(person) if not variants else person if person in variants else variants[0]

    def holder(self, person: str) -> str:
        """Return the name of the issuer that owns a plain person name, or `UNDECIDED`."""
        inferred = self.shared.get(name := folded(person), "")
        named = {issuer for issuer, people in self.claimed.items() if name in people}
        if not named and inferred == UNDECIDED:
            named = {
                issuer
                for issuer, patterns in self.claimed.items()
                if any(fnmatchcase(name, pattern) for pattern in patterns)
            }
        return inferred if not named else named.pop() if len(named) == 1 else UNDECIDED

    def undecided(self) -> str:
        """Return a warning that lists the names from older AIP versions whose issuer is unknown, or "". Its hint is `CURE`."""
        people = sorted(person for person in self.shared if self.holder(person) == UNDECIDED)
        more = f" and {len(people) - SHOWN_MAX:,} more" if len(people) > SHOWN_MAX else ""
        listed = people[:SHOWN_MAX]
        if self.unlisted is not None and any(UNDECIDED in pair for pair in self.admitting.values()):
            listed.insert(0, "end users (listed after the next request with a token)")
        if not listed:
            return ""
        return f"an earlier version did not record the issuer of {', '.join(listed)}{more}, so their tokens may be refused"

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield each problem with the recorded names as (message, hint)."""
        if undecided := self.undecided():
            yield undecided, CURE
        # If `spellings` is empty, no issuer has sent capitals, so the limit is harmless.
        if self.is_full and self.spellings:
            yield (
                f"limit of {ADDRESSES_MAX:,} recorded e-mail addresses reached, so new ones are written in lower case",
                "make the code of agents compare addresses in lower case",
            )
        for url in (url for url, bindings in self.bound.items() if bindings.is_full):
            yield (
                f"limit of {BOUND_MAX:,} bound accounts of {url} reached, so new ones are known by their names alone",
                "write `person: sub` for an issuer with so many people, which gives them new names",
            )

    def bindings(self, url: str, account: Account) -> Bindings:
        """Return the issuer's bindings for an account. They start empty if gateway.yaml has switched to other claims."""
        bindings = self.bound.get(url)
        return bindings if bindings and bindings.claims == account.claims else Bindings(account.claims)

    def unbind(self, person: str) -> list[str]:
        """Remove a person's account bindings, and return the URLs of the issuers that had one."""
        urls = []
        for url, bindings in self.bound.items():
            # An issuer that has lost its name to another keeps its bindings in case it returns.
            remaining = {
                id: name
                for id, name in bindings.names.items()
                if not is_same(
                    person, (url in self.issuers and self.person(url, name)) or person_of_issuer("", name)
                )
            }
            if len(remaining) < len(bindings.names):
                self.bound[url] = Bindings(bindings.claims, remaining)
                urls.append(url)
        return urls

    def changes_presumption(self, url: str, subject: str) -> bool:
        """Return whether this sign-in changes the presumed issuer of a member's name whose issuer is unknown.

        It does if a staff issuer is the first to send the name, or if it contests the issuer that was first.
        """
        plain, issuer = person_of_issuer("", subject), self.issuers[url]
        first = self.presumed.get(folded(plain), issuer)
        is_open = first == UNDECIDED or (first != issuer and not is_address(plain))
        return is_open and issuer in self.staff and self.holder(plain) == UNDECIDED

    def presume(self, url: str, subject: str) -> None:
        name = folded(person_of_issuer("", subject))
        if self.changes_presumption(url, subject) and self.presumed.pop(name) == UNDECIDED:
            self.presumed[name] = self.issuers[url]

    def person(self, url: str, subject: str) -> str:
        """Return the platform name for an issuer's subject, before `spelled` is applied.

        Return "" if the name may date from an earlier AIP version and its issuer is unknown.
        """
        issuer, plain = self.issuers[url], person_of_issuer("", subject)
        if (holder := self.holder(plain)) == UNDECIDED and issuer in self.sharing:
            return plain if self.presumed.get(folded(plain)) == issuer else ""
        return plain if holder == issuer else f"user:{issuer}/{subject}"

    def forget(self, person: str) -> None:
        self.unbind(person)
        self.spellings.pop(folded(person), None)
        self.shared.pop(folded(person), None)
        self.presumed.pop(folded(person), None)
        self.seen = [pair for pair in self.seen if not is_same(pair[1], person)]
        if self.unlisted is not None:
            self.unlisted = [name for name in self.unlisted if not is_same(name, person)]


# The decoder is built at import time, for the reason given in `aip/actors/records/run_spec.py`.
_decode = msgspec.json.Decoder(Names).decode


def names_file(home: Home) -> SharedFile[Names]:
    return SharedFile(stores.NAMES.at(home), _decode, Names)
