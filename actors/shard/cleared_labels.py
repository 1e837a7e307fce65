"""Takes a data label from an agent or a service, when a person asks for it (`aip/governance/session_labels.py`)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import closing

from aip.base.ids import ANY, base_type, unversioned
from aip.errors import NotFound, UsageError
from aip.governance.session_labels import SessionLabels
from aip.runtime.addresses import AddressBook
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.sessions import OF_MODULE, OF_STATE, state_session
from aip.storage import stores

from ..base.process import Process, only_clients
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.pool import service_pool_name

REASON_CHARS_MAX = 1_000


class ClearedLabels:
    def __init__(self, shard: Process, members: Callable[[], Awaitable[Membership]]) -> None:
        self._shard, self._members = shard, members

    @handles(ShardClient.clear_label)
    async def _clear_label(
        self, project: str, address: str, label: str, by: str, reason: str, dry_run: bool
    ) -> bool:
        only_clients("clear a data label")
        if len(reason) > REASON_CHARS_MAX:
            raise UsageError(f"the reason has {len(reason)} characters, and the limit is {REASON_CHARS_MAX}")
        members = await self._members()
        with closing(SessionLabels(stores.LABELS.at(self._shard.site.home))) as store:
            facts = await asyncio.to_thread(store.since, 0)
            known = {fact.session for fact in facts if fact.label == label}
            if "/" in address:
                subject, sessions = _of_agent(AddressBook(members), address, known, store, label)
            else:
                subject, sessions = address, _of_service(_run_of(members, project, address), known)
            labelled = [session for session in sessions if label in store.seen(session)]
            if labelled and not dry_run:
                detail = {"label": label, "by": by, "reason": reason} | (
                    {"tenant": project} if project else {}
                )
                await self._shard.feed.record("agent.label_cleared", subject, detail)
                store.clear(labelled, label, self._shard.clock())
        return bool(labelled)


def _run_of(members: Membership, project: str, plan: str) -> str:
    for service in members.services:
        if service.pool == service_pool_name(project, plan):
            return service.run
    raise NotFound(f"no service {plan[:80]!r} is running", hint="name an agent as SERVICE.AGENT/KEY")


def _of_service(run: str, known: set[str]) -> set[str]:
    """Return the sessions whose labels all agents of a service inherit, or all those of one module."""
    return {run, *(name for name in known if name.startswith(f"{run}/") and name.endswith(OF_MODULE))}


def _of_agent(
    book: AddressBook, address: str, known: set[str], store: SessionLabels, label: str
) -> tuple[str, set[str]]:
    """Return an agent's address, and the sessions of its state and of the calls that people make to it."""
    public = book.public(address)
    service, name = book.served(public, address)
    agents, called = [address], unversioned(public)
    if service is not None:
        if any(label in store.seen(session) for session in _of_service(service.run, known)):
            raise UsageError(
                f"the service {service.plan} has the label {label} as a whole, so its agents would inherit it again",
                hint=f"clear that first: aip agents clear-label {service.plan} {label}",
            )
        key = public.partition("/")[2]
        own = service.own_address(name, key)
        agents, called = [own, *book.twins(own)], f"{service.run}/{base_type(public)}/{key}"
    states = {state_session(agent) + end for agent in agents for end in ("", OF_STATE)}
    if service is not None and public.endswith(
        f"/{ANY}"
    ):  # The service's own agents call its replicas by the bare name.
        replica = re.compile(rf"{service.run}/{re.escape(name)}\.[0-9]+(?:{OF_STATE})?")
        states.update(filter(replica.fullmatch, known))
    of_people = (session for session in known if session.startswith(f"{called} "))
    return public, {*states, *of_people, called, unversioned(public)}
