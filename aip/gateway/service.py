"""A gateway's connection to the platform: its calls, submissions and streams, each restricted to the caller's project.

This process sends calls to agents as a client cell, under the project's tenant. What reads files runs `aip.client.Platform` in
threads. The other operations are those of `aip.client.api`, which `session.py` runs for a caller.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import platform as machine
import random
import tempfile
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

import msgspec

from aip.actors.clients.audit import AuditClient
from aip.actors.clients.bank import BankClient, Order, PaidOrder
from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.client_cell import ASK_TIMEOUT_S, ClientCell, Rights
from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.clients.proxy_ledger import ProxyLedger
from aip.actors.clients.registry import RegistryClient, Updates
from aip.actors.clients.shard import ShardClient
from aip.actors.clients.waiting_calls import message_key
from aip.actors.guard.principal import names_of
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.records.deployed_types import TypeRecord, current_types
from aip.actors.records.name_resolution import resolve_type, unknown
from aip.actors.records.pool import INSTALL_S
from aip.actors.records.run_spec import RunSpec
from aip.actors.records.running import sockets_of
from aip.actors.serving.issuer import Issuer

from ..base.ids import ANY, check_address, escaped, project_of, sender_of, type_of
from ..base.system import forwarding, user_name
from ..base.system.extras import version_of
from ..client import Platform, connect
from ..client.api import privacy
from ..client.api.caller import Caller
from ..client.chat_client import ChatClient
from ..client.conversations import erase_conversations
from ..client.deployment.build import prepare
from ..client.deployment.idempotency import first_run
from ..client.deployment.keyed_agents import continue_keyed_agents
from ..client.deployment.project_use import StoredBytes
from ..client.deployment.upload import Upload
from ..compute.bundle import removed_if_refused
from ..errors import AIPError, BulkheadFull, NotFound, PlatformUnavailable, UsageError
from ..governance.audit.entry import batch_by
from ..governance.kill import Fence
from ..governance.projects import Project, ProjectStore, QuotaExceeded, Role
from ..governance.projects.project import AccessKey
from ..governance.projects.quota import check_stored
from ..orchestration.stored_runs import last_logs
from ..orchestration.stored_runs.listing import run_list
from ..protocols.x402.payment import Payment
from ..results.bank import Sold
from ..results.runs import LogLine, RunRow
from ..runtime import codec
from ..runtime.delivery.calls import Listener
from ..runtime.guard.conversations import conversation_key
from ..runtime.guard.credential import Claims, Credential, attributes_of
from ..runtime.new_message import NewMessage
from ..runtime.turns.caller_log import LogReader
from ..storage import stores
from ..storage.settings import VERSION, Home
from .access.auth import TELL_EVERY_S, Refusals
from .access.credentials import CredentialExchange, give_once
from .access.untrusted_plan import missing_secrets, violations
from .chat_load import ChatLoad
from .purchases import accounted_purchase
from .settings import GatewaySettings
from .transport.overload import IS_URGENT
from .transport.replicas import Replicas

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
Json = dict[str, Any]

THREADS = 16  # Threads for short, non-streaming requests. Most of them wait for another process.
KNOWN_FOR_S = 1.0
# The maximum number of cached lookups of agent types, keyed by project and type name. Each result takes little memory.
OFFERED_MAX = 1_000
PING_S = 2.0
_END: Any = object()


class Service:
    def __init__(self, home: Home, chosen: GatewaySettings, url: str) -> None:
        """Create the service. `url` is the address at which clients reach the gateway."""
        forwarding.is_platform = False  # A gateway answers for a change only after its commit.
        self.home = home
        self.url = url
        self.projects = ProjectStore(home)
        self.limits = limits = chosen.limits
        self.issuer = Issuer(home, url)
        self._public = chosen.public
        self.payments = chosen.payments
        self.proxy = chosen.proxy
        self.configured_url = chosen.url  # "" if gateway.yaml names none.
        self._exchange = CredentialExchange(chosen.credentials, self.projects, url)
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="gateway")
        self._urgent_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="urgent")
        self._followers = ThreadPoolExecutor(limits.streams, thread_name_prefix="follow")
        self._following = 0
        self._stored = StoredBytes(home)
        self._resolved_until = 0.0
        # A cache from (project, short name) to an agent type's full name. It expires together with `_types`.
        self._resolved: dict[tuple[str, str], str] = {}
        self._ready = (float("-inf"), PlatformUnavailable.code)
        self._revision = (float("-inf"), 0)
        self._records: dict[str, TypeRecord] = {}  # The deployed types by full name, oldest first.
        # A cache of `offered` results, valid for revision `_offered_at`.
        self._offered: dict[tuple[str, str], Mapping[str, TypeRecord]] = {}
        self._offered_at = -1
        self.refusals = Refusals()
        self.replicas = Replicas()
        self.chat_load = ChatLoad()

    async def open(self) -> None:
        self.platform: Platform = await asyncio.to_thread(connect, self.home)
        self.platform.is_bound = True
        name = f"client-gateway-{os.getpid()}-{random.getrandbits(24):06x}"
        record = self.platform.record
        fence, credentials = Fence(stores.KILL.at(self.home)), credentials_of(self.home)
        self.sockets = sockets_of(record)
        self.cell = ClientCell(self.sockets, name, fence, record.in_force, credentials)
        self.bank = BankClient(self.cell.peers, timeout_s=ASK_TIMEOUT_S)
        self.shard = ShardClient(self.cell.peers)
        self._ledger = ProxyLedger(lambda: self.cell.peers, name)
        await self.cell.join()
        self._reporting = asyncio.ensure_future(self._report_refusals())

    @property
    def broker(self) -> BrokerClient:
        return self.cell.broker

    @property
    def orchestrator(self) -> OrchestratorClient:
        return self.cell.orchestrator

    @property
    def registry(self) -> RegistryClient:
        return self.cell.registry

    async def _report_refusals(self) -> None:
        while True:
            await asyncio.sleep(TELL_EVERY_S)
            self.refusals.report(self.cell.note)

    async def close(self) -> None:
        self._reporting.cancel()
        self.refusals.report(self.cell.note)
        await self._ledger.flush()
        await self.cell.leave()
        await asyncio.to_thread(self.platform.close)
        for threads in (self._threads, self._urgent_threads, self._followers):
            threads.shutdown(wait=False, cancel_futures=True)

    async def unready(self) -> str:
        """Return the code of the error that keeps the platform from journaling or auditing, or "" if it is ready.

        The orchestrator is queried at most once a second, since the readiness check needs no authentication.
        """
        at, code = self._ready
        if time.monotonic() - at > KNOWN_FOR_S:
            self._ready = (time.monotonic(), code)
            try:
                async with asyncio.timeout(PING_S):
                    await self.cell.orchestrator.ready()
                code = ""
            except (TimeoutError, AIPError) as error:
                code = error.code if isinstance(error, AIPError) else PlatformUnavailable.code
            self._ready = (time.monotonic(), code)
        return code

    async def in_thread(self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        threads = self._urgent_threads if IS_URGENT.get() else self._threads
        return await asyncio.get_running_loop().run_in_executor(threads, work, *arguments)

    # Agents ---------------------------------------------------------------------------------------------------------

    async def call(
        self,
        caller: Caller,
        target: str,
        capability: str,
        arguments: Json,
        timeout_s: float,
        key: str,
        on_progress: Listener | None = None,
        answers: Mapping[str, Any] | None = None,
        log: LogReader | None = None,
        is_exact: bool = False,
    ) -> Any:
        """Call an agent for the caller. Cancelling this cancels the call at the agent."""
        return await self.cell.call(
            await self.resolved(caller.project.tenant, target),
            capability,
            arguments,
            timeout_s,
            idempotency_key=key,
            labels=(("person", caller.person),),
            on_progress=on_progress,
            answers=answers,
            log=log,
            is_exact=is_exact,
            **rights_of(caller),
        )

    async def agent_for_key(
        self, caller: Caller, found: TypeRecord, capability: str, arguments: Json, key: str
    ) -> str:
        """Return the `unnamed_agent` for a call, unless only the caller's other agent of the type has begun the call's `key`.

        An upgrade or an edit of `shared_by_all` changes the unnamed agent, and the new one would act again.
        """
        usual, tenant = unnamed_agent(caller, found), caller.project.tenant
        if not key:
            return usual
        sender, payload = sender_of(caller.person), codec.encode_exact(arguments)
        credential = self.cell.credential(Claims(caller.person, project=tenant), (), ASK_TIMEOUT_S)

        async def has_begun(agent: str) -> bool:
            handed = message_key(sender, key, agent, capability, payload)
            if stores.has_messages(self.home, tenant) and await self.cell.broker.has_key(tenant, handed):
                return True
            call = NewMessage(sender, agent, payload, capability, handed, tenant, credential, work=key)
            return await ShardClient(self.cell.peers, timeout_s=ASK_TIMEOUT_S).has_begun(call)

        other = f"{found.name}/{conversation_key(caller.person, '') if usual.endswith(f'/{ANY}') else ANY}"
        return other if await has_begun(other) and not await has_begun(usual) else usual

    def chat_client(self, caller: Caller) -> ChatClient:
        return ChatClient(self.cell, caller.person, str(caller.role), **rights_of(caller))

    async def streams(self, caller: Caller, target: str, capability: str) -> bool:
        """Return whether an agent's capability streams its answer."""
        kind = type_of(await self.resolved(caller.project.tenant, target))
        await self._read_records()
        if kind not in self._records:  # The type may have been deployed within the last second.
            self.forget_revision()
            await self._read_records()
        capabilities = self._records[kind].manifest["capabilities"] if kind in self._records else {}
        return bool(capabilities.get(capability, {}).get("kind") == "stream")

    async def parts(
        self,
        caller: Caller,
        target: str,
        capability: str,
        arguments: Json,
        timeout_s: float,
        key: str,
        answers: Mapping[str, Any],
    ) -> AsyncGenerator[Any]:
        """Yield the parts of an agent's answer as they arrive. Closing the generator cancels the call at the agent."""
        with self.stream():
            parts = self.cell.stream(
                await self.resolved(caller.project.tenant, target),
                capability,
                arguments,
                timeout_s,
                idempotency_key=key,
                labels=(("person", caller.person),),
                answers=answers,
                is_exact=True,
                **rights_of(caller),
            )
            async with aclosing(parts):
                async for part in parts:
                    yield part

    async def buy(self, caller: Caller, offer: str, arguments: Json, timeout_s: float, key: str) -> Sold:
        """Call another project's offer at the expense of the caller's project. Cancelling this cancels the call."""
        buyer, by, key = caller.project.name, caller.person, f"{caller.person} {key or uuid.uuid4()}"
        order = Order(offer=offer, buyer=buyer, key=key, arguments=arguments, timeout_s=timeout_s, by=by)
        person = rights_of(caller)["person"]
        assert person is not None
        order["credential"] = self.cell.credential(person, caller.capabilities, timeout_s)
        price = self.projects.page().offer(offer, buyer)[1].usd_micro
        spender = person.paid_by or person.person
        return await accounted_purchase(self.bank, self._ledger, caller.project, spender, order, price)

    async def sell(self, offer: str, payment: Payment, arguments: Json, timeout_s: float) -> Sold:
        """Call a public offer for a paying client. Cancelling this cancels the call, unless the payment is being settled."""
        assert self.payments is not None
        order = PaidOrder(
            offer=offer,
            buyer=payment.payer,
            key=payment.id,
            arguments=arguments,
            timeout_s=timeout_s,
            payment=msgspec.structs.asdict(payment),
            facilitator=self.payments.facilitator,
        )
        return await self.bank.purchase(order)

    async def sent(self, sale: str) -> None:
        """Notify the bank that an anonymous client has received the answer to its paid call. `sale` is the id of that call."""
        # Ignore a failure. Without this notice, the bank just lets the client fetch the answer again for longer.
        with suppress(AIPError):
            await self.bank.sent(sale)

    async def resolved(self, tenant: str, target: str) -> str:
        kind, _, key = check_address(target := escaped(target)).partition("/")
        if "@" not in kind:
            return f"{await self._resolve(tenant, kind)}/{key}"
        if project_of(target) != tenant:
            raise unknown(kind)
        return target

    async def _resolve(self, tenant: str, name: str) -> str:
        """Return the type that has this name. Only a name that was found is cached, since a new type must answer at once."""
        if self._resolved_until < time.monotonic():
            self._resolved_until = time.monotonic() + KNOWN_FOR_S
            self._resolved.clear()
        full_name = self._resolved.get((tenant, name))
        if full_name is None:
            types = await self.in_thread(self.platform.types)
            full_name = self._resolved[tenant, name] = resolve_type(name, types, tenant)
        return full_name

    async def revision(self) -> int:
        """Return a number that grows whenever the deployed types change. The registry is queried at most once a second."""
        at, revision = self._revision
        if time.monotonic() - at > KNOWN_FOR_S:
            self._revision = (time.monotonic(), revision)
            revision = await self.cell.registry.revision()
            self._revision = (time.monotonic(), revision)
        return revision

    def forget_revision(self) -> None:
        """Have the next request read the deployed types again."""
        self._revision = (float("-inf"), 0)

    async def updated(self, after: int) -> Updates:
        """Return the registry's changes since the update numbered `after`.

        The result lists the URIs of the agents' changed resources. It also holds the current revision of the deployed agent
        types.
        """
        updates = await self.cell.registry.updates(after)
        # Refresh the cached revision number now: clients list the agents as soon as they are notified, and must see the change.
        self._revision = (time.monotonic(), updates.revision)
        return updates

    async def offered(self, caller: Caller, name: str = "") -> Mapping[str, TypeRecord]:
        """Return the types of the caller's project by the names that callers use, or only the type `name` if it is given.

        Raises `NotFound`.
        """
        return await self._offered_in(caller.project.tenant, name)

    async def offered_for(self, caller: Caller, capability: str) -> Mapping[str, TypeRecord]:
        """Return the agent types on which the caller's key may call `capability`, by name."""
        types = await self.offered(caller)
        return {
            name: record
            for name, record in types.items()
            if capability in allowed(caller, record)["capabilities"]
        }

    async def public_types(self) -> Mapping[str, TypeRecord]:
        """Return the deployed types that gateway.yaml lists as public, in its order. Anonymous clients may see these."""
        types: dict[str, TypeRecord] = {}
        for name in self._public:
            with suppress(NotFound):
                types |= await self._offered_in("", name)
        return types

    async def _read_records(self) -> None:
        revision = await self.revision()
        if self._offered_at != revision:
            records = await self.cell.registry.manifests()
            self._records = {record.name: record for record in records}
            self._offered.clear()
            self._offered_at = revision

    async def records(self) -> list[TypeRecord]:
        """Return the deployed types of all projects."""
        await self._read_records()
        return list(self._records.values())

    async def _offered_in(self, tenant: str, name: str) -> Mapping[str, TypeRecord]:
        await self._read_records()
        if (tenant, name) not in self._offered:
            if len(self._offered) >= OFFERED_MAX:
                self._offered.clear()
            self._offered[tenant, name] = current_types(
                self._records.values(), tenant, [name] if name else []
            )
        return self._offered[tenant, name]

    async def erase_conversations(self, caller: Caller, person: str) -> Mapping[str, Any]:
        return await self.in_thread(
            erase_conversations, self.platform, person, caller.project.tenant, caller.person
        )

    # Identity -------------------------------------------------------------------------------------------------------

    async def revoked(self) -> Json:
        """Return the list of credentials that this platform has revoked."""
        return await self.in_thread(self.issuer.status_list)

    async def exchange(self, presentation: bytes) -> Json:
        """Issue an access key to an agent of another platform. Raises `ProofRefused`.

        `presentation` is the agent's proof of identity: a verifiable credential that the agent has signed.
        """
        return await self.in_thread(self._exchange.exchange, presentation, self.record)

    async def once(self, name: str, created_s: float) -> None:
        """Record that a request signature was used, to prevent replay. Raises `ProofRefused` if it was used before.

        `name` is a digest that identifies the signature, and `created_s` is the time of signing.
        """
        await self.cell.registry.once(name, created_s)

    async def give(self, key: AccessKey) -> None:
        """Store `key`, a new access key for an outside agent that has authenticated with a signed request."""
        await self.in_thread(give_once, self.projects, key, self.record, time.time())

    def record(self, changes: Sequence[tuple[str, str, Json]], by: str = "aip:gateway") -> None:
        """Write permission changes or readings to the audit log. They are on disk when this returns."""
        batch = batch_by(by, changes, time.time())
        self.platform.get(AuditClient(self.platform.peers).enter(batch))

    # Runs -----------------------------------------------------------------------------------------------------------

    async def unfinished_runs(self, caller: Caller) -> list[RunRow]:
        return await self.in_thread(run_list(self.platform).unfinished, caller.project.tenant)

    async def prepared(
        self,
        caller: Caller,
        plan: bytes,
        file: str,
        inputs: Json | None,
        bundle: bytes,
        key: str = "",
        rank_by: str = "measured",
        is_confined: bool = False,
    ) -> RunSpec:
        """Check an uploaded plan and build its `RunSpec`. Idempotency keys are separate for each project."""
        project, loop = caller.project, asyncio.get_running_loop()

        def inspect(digest: str, entries: list[str], runtime_env: Json) -> Json:
            request = self.cell.orchestrator.inspect.within(INSTALL_S)(
                digest, entries, runtime_env, is_confined
            )
            return asyncio.run_coroutine_threadsafe(request, loop).result()

        def work() -> RunSpec:
            with tempfile.TemporaryDirectory(prefix="aip-plan-") as place, ExitStack() as stack:
                folder = Path(place)
                upload = Upload(plan, file, bundle, folder, self.home.code)
                # Code uploaded with a deploy key may run without a sandbox, so write the audit entry before any of it runs.
                if caller.deploys:
                    stack.enter_context(removed_if_refused(self.home, upload.bundle()[0]))
                    detail = {"person": caller.person, "credential": caller.key, "code": upload.bundle()[0]}
                    self.record([("code.trusted", project.name, detail)])
                untrusted = partial(violations, project=project, has_code=upload.has_code)
                return prepare(
                    self.home,
                    plan,
                    file,
                    folder,
                    inputs,
                    idempotency_key=key and f"{project.name}/{key}",
                    by=caller.person,
                    rank_by=rank_by,
                    project=project.tenant,
                    submitter=caller.submitter,
                    rule=partial(missing_secrets, home=self.home) if caller.deploys else untrusted,
                    trusted=inspect if caller.deploys else None,
                    bundled=upload.bundle,
                    is_confined=is_confined,
                    density=self.platform.record.in_force.density,
                )

        return await self.in_thread(work)

    async def submit(
        self, caller: Caller, spec: RunSpec, *, update: bool, force: bool = False, finish_old: bool = False
    ) -> str:
        """Submit a run or update a service, and return the run's id. Raises `KeyReused`."""
        if finish_old and not update:
            raise UsageError("`finish_old` is an option of an update", hint="set `update` too")
        # This update may install packages, which outlasts the platform client's timeout. So call the orchestrator directly.
        if update and caller.deploys:
            await self.check_stored(caller)
            spec = await self.in_thread(self.platform._check_update, spec, force, finish_old)
            await self.in_thread(
                partial(continue_keyed_agents, self.platform, spec, force=force, is_update=True)
            )
            return await self.cell.orchestrator.update.within(INSTALL_S)(spec, True, preflight=True)
        if update:
            return await self.in_thread(self._update, caller, spec, force, finish_old)
        return await self.in_thread(self._submit, caller, spec, force)

    def _update(self, caller: Caller, spec: RunSpec, force: bool, finish_old: bool) -> str:
        """Update a service. Only an admin may update another person's service, because the new code can read the old state."""
        self._check_stored(caller)
        return self.platform.submit_spec(
            spec, update=True, of_others=caller.role >= Role.ADMIN, force=force, finish_old=finish_old
        )

    def _submit(self, caller: Caller, spec: RunSpec, force: bool) -> str:
        try:
            self._check_stored(caller)
        except QuotaExceeded:
            key, platform = spec.idempotency_key, self.platform
            if key and (earlier := platform.get(platform.orchestrator.run_with_key(key))):
                return first_run(self.home, spec, earlier)
            raise
        return first_run(self.home, spec, self.platform.submit_spec(spec, force=force))

    async def check_stored(self, caller: Caller) -> None:
        """Raise `QuotaExceeded` if the project exceeds its storage quota."""
        if caller.project.quota.stored_bytes is not None:
            await self.in_thread(self._check_stored, caller)

    def _check_stored(self, caller: Caller) -> None:
        if caller.project.quota.stored_bytes is not None:
            stored = self._stored.of(caller.project.tenant)
            check_stored(caller.project.name, caller.project.quota, stored)

    def lines(self, caller: Caller, run: str, task: str | None, follow: bool) -> Iterator[LogLine]:
        """Yield the lines of a run's log that the caller may read."""
        return (line for line in self.platform.logs(run, task, follow) if privacy.reads_line(caller, line))

    async def last_lines(self, caller: Caller, run: str, task: str | None, most: int) -> list[LogLine]:
        """Return the last `most` lines of a run's log, omitting any that the caller may not read."""
        lines = await self.in_thread(last_logs, self.home, run, task, most)
        return [line for line in lines if privacy.reads_line(caller, line)]

    # Streams ------------------------------------------------------------------------------------------------------

    async def all(self, found: Iterator[T], most: int) -> list[T]:
        return await self.in_thread(lambda: list(itertools.islice(found, most)))

    async def follow(self, found: Iterator[T | None], beat_s: float) -> AsyncIterator[T | None]:
        """Yield the items of the blocking iterator `found`. After `beat_s` seconds without an item, yield None as a keep-alive.

        Each `next(found)` blocks a thread. While `found` has no item, it may yield None now and then. That returns the thread,
        which would otherwise stay blocked after the client has disconnected.
        """
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        with self.stream():
            while True:
                coming = loop.run_in_executor(self._followers, next, found, _END)
                while not (await asyncio.wait({coming}, timeout=beat_s))[0]:
                    yield None
                item = coming.result()
                if item is _END:
                    return
                if item is not None or loop.time() - sent_at > beat_s:
                    sent_at = loop.time()
                    yield item

    @contextmanager
    def stream(self) -> Iterator[None]:
        """Count a stream as open within the context. Raises `BulkheadFull` at the limit."""
        if self._following >= self.limits.streams:
            raise BulkheadFull(
                f"the gateway has reached its limit of {self.limits.streams} streams",
                hint="try again, or poll",
            )
        self._following += 1
        try:
            yield
        finally:
            self._following -= 1

    # The platform ---------------------------------------------------------------------------------------------------

    def about(self, caller: Caller) -> Json:
        """Return versions and the caller's identity. A client compares the versions with its own when it logs in."""
        return {
            "api": "v1",
            "aip": VERSION,
            "python": machine.python_version(),
            "ray": version_of("ray") or "",
            "platform_id": self.platform.record.platform_id,
            "project": caller.project.name,
            "role": str(caller.role),
            "person": caller.person,
            "scopes": list(caller.scopes),
        }

    async def project(self, caller: Caller, *, with_stored: bool = True) -> Json:
        """Return the caller's project with its current resource use."""
        return await self.in_thread(self._shown, caller.project, with_stored)

    def _shown(self, project: Project, with_stored: bool) -> Json:
        plain: Json = msgspec.to_builtins(project)
        plain["members"] = {name: str(role) for name, role in project.members.items()}
        use = msgspec.to_builtins(self.platform.get(self.platform.orchestrator.project_use(project.tenant)))
        stored = {"stored_bytes": self._stored.of(project.tenant)} if with_stored else {}
        today = self.platform.get(self.platform.orchestrator.money_today(project.tenant))
        return {**plain, "use": {**use, **stored}, "today": today}


def unnamed_agent(caller: Caller, found: TypeRecord) -> str:
    """Return the address to call when only a type is named: the caller's own agent, unless the class is `shared_by_all`.

    The platform's owner has `TYPE/any`, as on the command line, except for a conversation.
    """
    is_at_any = caller.person == f"user:{user_name()}"
    is_shared = found.manifest.get("shared_by_all") or (
        is_at_any and not found.manifest.get("keeps_conversation")
    )
    return f"{found.name}/{ANY if is_shared else conversation_key(caller.person, '')}"


def rights_of(caller: Caller) -> Rights:
    """Return the keyword arguments that attach the caller's identity, permissions and budget to an agent call."""
    tenant = caller.project.tenant
    return {
        "person": Claims(caller.person, caller.role.included, attributes_of(caller.attributes), tenant),
        "may": caller.capabilities,
        "tenant": tenant,
        "budget": caller.project.payer,
    }


def allowed(caller: Caller, found: TypeRecord) -> Mapping[str, Any]:
    """Return a type's manifest with only the capabilities that the caller's key may call."""
    if not caller.capabilities:
        return found.manifest
    key = Credential(Claims(caller.person), call=(frozenset(caller.capabilities),))
    names = names_of(f"{found.name}/any")
    declared = found.manifest["capabilities"]
    permitted = {name: spec for name, spec in declared.items() if key.allows(names, name, by_agent=False)}
    return {**found.manifest, "capabilities": permitted}
