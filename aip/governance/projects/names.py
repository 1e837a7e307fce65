"""Assigns platform names to the people that token issuers authenticate. `aip/base/principals.py` defines the name formats.

A token's subject is unique only within its issuer (OpenID Connect Core 1.0, 5.7). So only one issuer's people get plain names
such as `user:ada`. Access keys and certificates use plain names too. The people of any other issuer get the issuer's name as a
prefix: `user:customers/ada`.

The issuers' names are recorded. So adding, removing or reordering issuers never gives one person's conversations and roles to
another person. The plain names pass to another issuer only if all issuers are replaced at once. That happens, for example, when
a gateway's only issuer moves to a new URL.

**An e-mail address** keeps the capitalisation of its first sign-in. So each person's data is stored under one spelling, and
policies and agents see the issuer's spelling. Lower-case addresses are recorded too; otherwise a later sign-in with capitals
would look like the first. Once `ADDRESSES_MAX` addresses are recorded, all new ones are converted to lower case. Recording
never resumes, since a converted address could then get a second spelling.

**Earlier AIP versions** gave plain names to the people of all issuers, without recording the issuer. These old names are
collected once. Names in conversations are collected when first needed, and all others when the gateway starts. If only one
issuer can have admitted a person, the name is assigned to that issuer (`earlier_names.py`). Otherwise the name is *undecided*
until gateway.yaml lists it under `earlier_people`.

Tokens with an undecided name are refused, with one exception for project members. A *staff issuer* is an issuer that is not
limited to end users. A member's undecided name goes to the first staff issuer whose token carries the name. So an issuer for
end users never gets a member's roles or chats.

If a second staff issuer's token carries the same name, the name is refused for both issuers from then on. An e-mail address,
however, stays with the first issuer, since a mailbox has the same owner at every issuer.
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
    # The capitalisations of each case-folded email address. Only data from earlier AIP versions has more than one.
    spellings: dict[str, list[str]] = {}
    is_full: bool = False  # Whether `ADDRESSES_MAX` was reached, so no further address is recorded.
    bound: dict[str, Bindings] = {}  # The account bindings, by the issuer's URL.
    # The token issuers whose people shared one namespace, because an earlier AIP version did not prefix names with the issuer.
    sharing: tuple[str, ...] = ()
    # The names of the project members and access key holders in data from an earlier AIP version. `list_earlier` migrates these
    # names, and then sets this to None.
    unlisted: list[str] | None = None
    # The inferred issuers of each tenant's end users (`holders_of_others`).
    admitting: dict[str, tuple[str, str]] = {}
    # Earlier (tenant, person) pairs with spending or logins, until `list_earlier` runs.
    seen: list[tuple[str, str]] = []
    # Maps each case-folded person name from an earlier AIP version to its inferred issuer, or `UNDECIDED`.
    shared: dict[str, str] = {}
    staff: tuple[str, ...] = ()  # The token issuers in `sharing` whose people may be more than end users.
    # An earlier AIP version did not record the token issuers of project members. This maps each such member to the first issuer
    # in `staff` that authenticated the member's name, or to `UNDECIDED`.
    presumed: dict[str, str] = {}
    # Maps each issuer's name to the case-folded person names that gateway.yaml assigns to it (`earlier_people`).
    claimed: dict[str, list[str]] = {}

    def settle(
        self, trusted: Sequence[Trusted], page: Page, earlier: Callable[[], Evidence], now: float
    ) -> None:
        """Name each token issuer in `trusted` when a gateway starts. Raises `UsageError` if a configured name is taken."""
        before, is_upgrade = dict(self.issuers), not self.began_at and page.is_earlier
        self.began_at = self.began_at or now
        chosen = {issuer.url: issuer.name for issuer in trusted if issuer.name is not None}
        for issuer in trusted:
            if issuer.name is None and before.get(issuer.url) in chosen.values():
                raise UsageError(
                    f"gateway.yaml gives an issuer the name {before[issuer.url]!r}, which already belongs to {issuer.url}",
                    hint="set `name` for both issuers: the same name if both have the same people, otherwise different ones",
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
        # An issuer removed from gateway.yaml keeps its name in case it is added again, unless another issuer took the name.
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
        """Finish the migration of an earlier AIP version's person names, by recording their spellings and token issuers.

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
        """Return whether `person` is an email address that is not recorded yet, and there is room to record it."""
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
        """Return the name of the token issuer that `person`, a name without an issuer prefix, belongs to, or `UNDECIDED`."""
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
        """Return a warning that lists the person names from older AIP versions whose token issuer is unknown, or "" if none."""
        people = sorted(person for person in self.shared if self.holder(person) == UNDECIDED)
        more = f" and {len(people) - SHOWN_MAX:,} more" if len(people) > SHOWN_MAX else ""
        listed = people[:SHOWN_MAX]
        if self.unlisted is not None and any(UNDECIDED in pair for pair in self.admitting.values()):
            listed.insert(0, "end users (listed after the next request with a token)")
        if not listed:
            return ""
        return f"an earlier version did not record the issuer of {', '.join(listed)}{more}, so their tokens may be refused"

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (message, hint) warning for person names whose issuer is unknown, and for each limit that was reached."""
        if undecided := self.undecided():
            yield undecided, CURE
        # Warn about the lower-casing only if some known address has capitals. At the limit, `spellings` keeps only those.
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
        """Return the account-to-name bindings of the issuer at `url`.

        They are empty if they were recorded from other token claims than those of `account`.
        """
        bindings = self.bound.get(url)
        return bindings if bindings and bindings.claims == account.claims else Bindings(account.claims)

    def unbind(self, person: str) -> list[str]:
        """Remove a person's account bindings, and return the URLs of the issuers that had one."""
        urls = []
        for url, bindings in self.bound.items():
            # Bindings outlive their issuer's removal from gateway.yaml, so `url` may be missing from `self.issuers`.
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
        """Return whether this sign-in changes which token issuer a project member is presumed to belong to.

        `url` identifies the issuer, and `subject` is the name in the token. The member's real issuer must be unknown, and the
        issuer at `url` must be in `self.staff`. The first such sign-in sets the presumed issuer. A later sign-in through
        another issuer cancels the presumption, unless the name is an email address.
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
        """Return the platform's name for the person `subject` of the token issuer at `url`. Case is not normalised.

        Earlier AIP versions stored names without their issuer. Return "" if such a stored name matches `subject`, but might
        belong to another issuer's person.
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


# Build the decoder at import: msgspec crashes if two threads decode a type for the first time at once.
_decode = msgspec.json.Decoder(Names).decode


def names_file(home: Home) -> SharedFile[Names]:
    return SharedFile(stores.NAMES.at(home), _decode, Names)
