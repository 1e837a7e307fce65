"""Resolves the addresses that agents write, so that each agent has one address on every host and in tests.

The service `bank` has the agent `wallet` of the class `Account`. One of its agents, Bob's, has these spellings:

    spelling                    form        written by
    wallet/bob, account/bob     short       the service's agents, with the name in the plan or the type of the class
    bank.wallet/bob             short       any agent or client of the project
    bank.wallet@…/bob           public      senders outside the service; it leads through the run (`actors/runs/service.py`)
    account@…/RUN.wallet:bob    own         senders within the service; this is the agent's `ctx.agent`
    account@…/bob               twin        senders that know only the class, and work that an earlier release stored

A *twin* is an agent of the same type and key that belongs to no run. While the service runs, its twins do not start: their
messages go to the service's agent, which takes over what they have stored until the service ends (`state/twins.py`). A type has
such an *owner* if the plan has it under the name of its class, or under one name only. If several services own a type, a twin's
message goes to the service that sent it, and any other message is refused. No twin starts during a pause either.

A plan with tasks is no service. Its short addresses mean agents that belong to no run, and that keep their state across runs.

An own address names a version of the code, and may be stored for longer than that code exists. `Cell.current` turns it into the
address under the version that runs the agent now.

After an update, a message may finish on its old release (`actors/records/old_releases.py`). Its calls then go to the agent's own
address under that release, and all other calls to the present one, whichever of the two they name.

This module is pure. The orchestrator publishes the running services with the list of cells.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Protocol

import msgspec

from ..base.ids import (
    ANY_RUN,
    WELL_KNOWN,
    is_standing,
    is_well_known,
    name_in_plan,
    plain_type,
    project_of,
    served_key,
    served_parts,
    type_of,
    well_known,
)
from ..errors import UsageError
from .service_limits import MessageLimits


class AmbiguousAddress(UsageError):
    """An address fits several agents of the plan."""

    code = "user.usage.ambiguous_address"


class Service(msgspec.Struct, frozen=True):
    """The agents that a running service has. In a test, `run` and `pool` are empty, and each type is the agent's name."""

    plan: str
    types: dict[str, str]  # Each agent's type, by its name in the plan.
    run: str = ""
    pool: str = ""  # The pool in the service's public addresses.
    keyed: tuple[str, ...] = ()  # The addresses of the plan's agents with a `key`, which are no twins.
    classes: dict[str, str] = {}  # The type of each agent's class, where `types` does not show it.
    is_paused: bool = False  # A person has paused the service.
    limits: dict[str, MessageLimits] = {}  # The limits on messages, by the name of each agent that has some.
    awaits_update: bool = False  # An earlier release has deployed code that must not run (`aip/migrations`).
    # The type on which each old message finishes, by the key in its agent's own address and by the message's id.
    old_work: dict[str, dict[str, str]] = {}
    # The later types whose states each type of an old release cannot use. It is empty only if no release is kept.
    unlike: dict[str, tuple[str, ...]] = {}

    def finishes_on(self, address: str) -> bool:
        """Return whether an own address is that of an old release, on which a message finishes."""
        kind, _, key = address.partition("/")
        return kind in self.old_work.get(key, {}).values() and kind != self.types.get(name_in_plan(address))

    def own_address(self, name: str, key: str) -> str:
        """Return the address under which the agent runs. Raises `UsageError` if `key` is too long."""
        served = served_key(self.run or ANY_RUN, name, key)
        return f"{self.types[name]}/{served if self.run else key.replace('=2E', '.')}"

    def public_address(self, name: str, key: str) -> str:
        own = self.own_address(name, key)
        return f"{self.plan}.{name}@{self.pool}/{key}" if self.run else own

    def of_class(self, kind: str) -> list[str]:
        """Return the names of the agents whose class has the type `kind`."""
        return [name for name, own in self.types.items() if self.classes.get(name, plain_type(own)) == kind]


Owner = tuple[Service, str]  # A service, and the name of one of its agents.


class Deployed(Protocol):
    """The part of `placement.Membership` that addresses depend on."""

    @property
    def services(self) -> tuple[Service, ...]: ...
    @property
    def types(self) -> Mapping[str, str]: ...
    @property
    def pins(self) -> Mapping[str, str]: ...
    @property
    def names(self) -> Mapping[str, tuple[str, ...]]: ...
    @property
    def predecessors(self) -> Mapping[str, tuple[str, ...]]: ...
    @property
    def obstacles(self) -> Mapping[str, tuple[str, str]]: ...


class AddressBook:
    """Resolves addresses under one membership."""

    def __init__(self, membership: Deployed) -> None:
        self._membership = membership
        self.services = membership.services
        self._by_run = {service.run: service for service in membership.services}
        self._old_work = {key: work for service in self.services for key, work in service.old_work.items()}

    def service_of(self, agent: str) -> Service | None:
        """Return the service to which an agent belongs. In a test, all agents belong to the plan."""
        return self._by_run.get(agent.partition("/")[2].partition(".")[0]) or self._by_run.get("")

    def resolve(self, target: str, caller: str) -> str | None:
        """Return the complete address that the agent `caller` means by the short address `target`.

        Return None if no agent type fits. Raises `AmbiguousAddress`, and `UsageError` if the key is too long.
        """
        kind, _, key = target.partition("/")
        deployed, sibling = self._membership.types, of_same_code(kind, caller)
        service = self.service_of(caller)
        may_be_served = service and is_standing(target) and f"{sibling}/{key}" not in service.keyed
        if service and may_be_served and (name := self._name_in(service, kind, sibling)):
            return service.own_address(name, key)
        if kind in deployed or target in self._membership.pins:
            return target
        if sibling in deployed:
            return f"{sibling}/{key}"
        if kind in WELL_KNOWN and "@" in caller:
            return f"{well_known(kind, project_of(caller))}/{key}"
        other = self._public.get((project_of(caller), kind))
        return other[0].public_address(other[1], key) if other else None

    def _name_in(self, service: Service, kind: str, sibling: str) -> str:
        """Return the name of the service's agent that `kind` means, or ""."""
        for name in (kind, kind.removeprefix(f"{service.plan}.")):
            if name in service.types:
                return name
        is_other_type = sibling in self._membership.types and sibling not in service.types.values()
        names = [] if is_other_type or kind in WELL_KNOWN else service.of_class(kind)
        if len(names) > 1:
            raise ambiguous(kind, names, f"write {' or '.join(f'{name}/KEY' for name in names)}")
        return names[0] if names else ""

    def standing(self, kind: str, key: str) -> str:
        """Return the address of an agent that belongs to no run, which the caller knows by the name that a plan gives its type.

        Raises `AmbiguousAddress` if the type has several names, since they would all reach the same agent.
        """
        if len(names := self._membership.names.get(kind, ())) > 1:
            raise ambiguous(
                plain_type(kind), names, f"outside a service they are one: write {plain_type(kind)}/KEY"
            )
        return f"{kind}/{key}"

    def may_be_outdated(self, address: str) -> bool:
        """Return whether an address names code that was replaced or removed. Only the shard knows its agent's successor."""
        kind = type_of(address)
        is_removed = kind not in self._membership.types and "@" in kind and not is_well_known(kind)
        return is_removed or kind in self._replaced

    @cached_property
    def _replaced(self) -> frozenset[str]:
        served = {kind for service in self.services for kind in service.types.values()}
        return frozenset().union(*self._membership.predecessors.values()) - served

    # Old work

    def has_old_work(self, address: str) -> bool:
        """Return whether two releases take turns at the agent with this own address."""
        return bool(self._old_work) and address.partition("/")[2] in self._old_work

    def finishes_on(self, address: str) -> bool:
        return self.has_old_work(address) and any(service.finishes_on(address) for service in self.services)

    def release_for(self, recipient: str, sent_by: str, message: str, is_finishing: bool = False) -> str:
        """Return an agent's address under the release that is to handle a call, or "" if that is `recipient`.

        The run `sent_by` makes the call for `message`. `is_finishing` says that the recipient was started for old work.
        """
        (given, _, key), (run, name, _) = recipient.partition("/"), served_parts(recipient)
        old = self._old_work.get(key, {})
        kind = (
            old.get(message) if sent_by == run else None
        )  # Only the service's run brings its present rules.
        if kind is None and (is_finishing or given in old.values()) and run in self._by_run:
            kind = self._by_run[run].types.get(name)
        return "" if kind in (None, given) else f"{kind}/{key}"

    # Twins

    def owners(self, twin: str) -> list[Owner]:
        """Return the agents of services for which the address `twin` stands. The list is empty if it is not a twin's."""
        owners = self._owners.get(twin.partition("/")[0])
        if not owners or not is_standing(twin):
            return []
        return [(service, name) for service, name in owners if twin not in service.keyed]

    def forwarded(self, recipient: str, run: str) -> str:
        """Return the address to which a twin's message goes, or "" if `recipient` handles it. `run` is the sender's run."""
        if not (owners := self.owners(recipient)):
            return ""
        key = recipient.partition("/")[2]
        try:
            for service, name in owners:
                if service.run == run:
                    return service.own_address(name, key)
            service, name = owners[0]
            return service.public_address(name, key) if len(owners) == 1 else ""
        except UsageError:
            return ""  # The key is too long for the service. Only a twin with a stored state may start.

    def check_key_fits(self, twin: str, has_state: bool) -> None:
        """Raise `UsageError` if a new twin's key is too long for its service, outside which the agent would then run."""
        for service, name in () if has_state else self.owners(twin):
            service.own_address(name, twin.partition("/")[2])

    def check_may_start(self, twin: str) -> None:
        """Raise `AmbiguousAddress` if several services own the twin's type."""
        if len(owners := self.owners(twin)) > 1:
            names = [f"{service.plan}.{name}" for service, name in owners]
            raise ambiguous(plain_type(twin), names, f"write {' or '.join(f'{name}/KEY' for name in names)}")

    def twins(self, agent: str) -> list[str]:
        """Return the twins of a service's agent under all versions of its code, newest first."""
        run, name, keys = served_parts(agent)
        if not run:
            return []
        addresses = (f"{kind}/{key}" for kind in self._owned.get((run, name), ()) for key in keys)
        return [twin for twin in addresses if twin not in self._by_run[run].keyed]

    def public(self, address: str) -> str:
        """Return the public form of any address of a service's agent. Any other address is returned unchanged."""
        run, name, keys = served_parts(address)
        if run in self._by_run and name in self._by_run[run].types:
            return self._by_run[run].public_address(name, keys[0])
        return self.forwarded(address, "") or address

    def served(self, public: str, given: str) -> tuple[Service | None, str]:
        """Return the service and the name of the agent with the address `given`, whose public form is `public`, or (None, "").

        An agent that was spawned without a key has no name. It counts as the service's agent of its type, if that is unique.
        """
        if owner := self._public.get((project_of(public), public.partition("@")[0])):
            return owner
        own = self.service_of(given)
        owners = [owner for owner in self._owners.get(given.partition("/")[0], ()) if owner[0] is own]
        return owners[0] if owners and not name_in_plan(given) else (None, "")

    def own(self, address: str) -> str:
        """Return the own form of a public address or of a twin's. Any other address is returned unchanged."""
        public = address if served_parts(address)[0] else self.public(address)
        service, name = self._public.get((project_of(public), public.partition("@")[0]), (None, ""))
        return service.own_address(name, public.partition("/")[2]) if service else address

    def obstacle(self, address: str) -> tuple[str, str] | None:
        """Return the problem and its cure if a cell of this agent's type has no node, or is blocked."""
        service, name = self.served(address, address)
        return self._membership.obstacles.get(service.types[name] if service else type_of(address))

    def owned_types(self) -> set[str]:
        """Return all types whose agents outside of runs are twins."""
        return set(self._owners)

    def twin_types(self, address: str) -> list[str]:
        """Return the types whose cells may forward a twin's message to `address`, an own or public address."""
        run, name, _ = served_parts(address)
        if not run and (owner := self._public.get((project_of(address), address.partition("@")[0]))):
            run, name = owner[0].run, owner[1]
        return self._owned.get((run, name), [])

    @cached_property
    def _public(self) -> Mapping[tuple[str, str], Owner]:
        """The agents of all services, by project and `SERVICE.NAME`."""
        return {
            (project_of(kind), f"{service.plan}.{name}"): (service, name)
            for service in self._by_run.values()
            for name, kind in service.types.items()
        }

    @cached_property
    def _owners(self) -> Mapping[str, list[Owner]]:
        owners: dict[str, list[Owner]] = {}
        for service in filter(lambda service: service.run, self._by_run.values()):
            names: dict[str, list[str]] = {}
            for name, current in service.types.items():
                for kind in self._versions(current):
                    names.setdefault(kind, []).append(name)
            for kind, alike in names.items():
                name = plain_type(kind) if len(alike) > 1 else alike[0]
                if name in alike:
                    owners.setdefault(kind, []).append((service, name))
        return owners

    @cached_property
    def _owned(self) -> Mapping[tuple[str, str], list[str]]:
        """The types that each agent of a service owns, by run and name."""
        owned: dict[tuple[str, str], list[str]] = {}
        for kind, owners in self._owners.items():
            for service, name in owners:
                owned.setdefault((service.run, name), []).append(kind)
        return owned

    def _versions(self, kind: str) -> list[str]:
        """Return a type and all the older versions that it has replaced."""
        versions, seen = [kind], {kind}
        for version in versions:  # The list grows during the loop.
            older = [old for old in self._membership.predecessors.get(version, ()) if old not in seen]
            seen.update(older)
            versions += older
        return versions


def of_same_code(kind: str, agent: str) -> str:
    """Return the type `kind` with the project and the code digest of `agent`."""
    _, at, digest = agent.partition("/")[0].partition("@")
    return f"{kind}{at}{digest}"


def ambiguous(kind: str, names: Iterable[str], hint: str) -> AmbiguousAddress:
    return AmbiguousAddress(
        f"ambiguous address: the agents {', '.join(names)} have the class {kind}", hint=hint
    )
