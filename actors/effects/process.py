"""The process of the effect gateway, which alone has the connectors, their secrets and their sockets.

`aip.governance.effects.gateway` defines the steps of an effect. This module connects those steps to the checkpoint shard, which
records effects, and to the kill orders and the audit log. It also supplies effects.yaml, each plan's allowed effects, and the
OPA server from aip.yaml.

Cells sign their requests, and the gateway verifies them with a root key. The root key is created at the first start, in a
folder that only its owner can read. A cell reads the root key once when it opens, and keeps only a derived signing key.
Sandboxed code cannot read the folder, and so cannot sign requests for effects.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from cachetools import FIFOCache

from aip import secret
from aip.base.ids import KEY, type_of
from aip.base.shield import shield
from aip.errors import AIPError, NotFound, from_record
from aip.governance.effects.commit_barrier import CommitPage
from aip.governance.effects.configuration import (
    FILE_NAME,
    EffectsConfig,
    EffectsInvalid,
    make_connectors,
    parse_yaml,
)
from aip.governance.effects.connector import Connector
from aip.governance.effects.gateway import Gateway
from aip.governance.effects.identity import Identities
from aip.governance.effects.proxy import Proxy
from aip.governance.effects.request_auth import Granted, Stamp, StampVerifier, check_granted, granted
from aip.governance.effects.store_and_forward import KeptEffect, NotTaken
from aip.governance.effects.vault import Vault
from aip.governance.kill import KillCheck
from aip.migrations.plans import stored_plan
from aip.runtime.batcher import Batcher
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.ports import EffectGrant, EffectRequest
from aip.storage.settings import Home
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..clients.broker import BrokerClient, Offer
from ..clients.checkpoints import ShardCheckpoints
from ..clients.effects import EffectsClient
from ..clients.rule_memory import RuleMemoryClient
from ..clients.run import RunClient
from ..guard.central_opa import CentralOpa
from ..guard.local_policy import LocalPolicy
from ..ipc.peers import Peers
from ..ipc.platform_keys import identity_key, platform_key
from ..ipc.request import handles
from ..records.run_spec import read_spec, spec_version

RUNS_KEPT_MAX = 256  # The maximum number of runs whose grants are cached.
# How long running effects may continue at shutdown. The ledger marks those that take longer as in doubt.
LEAVE_S = 10.0

_encode = msgspec.msgpack.Encoder().encode


class ShardLedger:
    """Records intents and outcomes of effects in the checkpoint shard. The shard checks that the cell hosts the agent."""

    def __init__(self, peers: Peers, *, soon: bool = False, has_database: bool = False) -> None:
        self._checkpoints = ShardCheckpoints(peers, soon=soon, has_database=has_database)
        self.find_effect, self.doubt_effect = self._checkpoints.find_effect, self._checkpoints.doubt_effect
        self.end_effect = self._checkpoints.end_effect

    def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, cell: str, request: EffectRequest
    ) -> Awaitable[EffectGrant]:
        return self._checkpoints.begin_for(cell, agent, incarnation, key, idempotent, request)


class RunGrants:
    """Finds the effects that a plan allows each agent type to perform, by reading the run's specification file.

    A run's specification is written to disk before the run begins, and before it continues with new code.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._known: FIFOCache[str, tuple[tuple[int, int], asyncio.Future[Granted]]] = FIFOCache(
            RUNS_KEPT_MAX
        )

    async def check(self, stamp: Stamp) -> None:
        grants = await self._of(stamp.run) if stamp.run else None
        if grants is not None and type_of(stamp.agent) not in grants:
            # Reread the cached grants: an update may have added this agent type.
            self._known.pop(stamp.run, None)
            grants = await self._of(stamp.run)
        check_granted(stamp, grants)

    async def _of(self, run: str) -> Granted:
        version = spec_version(self._home, run)  # A plan update may withdraw an allowed effect.
        read, future = self._known.get(run, (None, None))
        if future is None or read != version:
            # Cache the future, so that the many agents of a new run share one read of the plan.
            future = asyncio.ensure_future(asyncio.to_thread(self._read, run))
            self._known[run] = version, future
        try:
            return future.result() if future.done() else await shield(future)
        except AIPError:
            self._known.pop(run, None)
            raise

    def _read(self, run: str) -> Granted:
        if not KEY.match(run):  # The name comes from a cell and is used as a folder name.
            raise NotFound("there is no such run")
        spec = read_spec(self._home, run)
        plan = stored_plan(spec.plan_source, spec.plan_file)
        effects = {name: agent.effects for name, agent in plan.agents.items()}
        # After a service is updated, the old versions of its agents may still be running turns. Allow them the same effects as
        # their new versions.
        before = {name: older[0] for name, older in spec.earlier.items()}
        return granted(before, effects) | granted(spec.types, effects)


class OneFence:
    """Adapts the check of kill orders to the interface that the effect gateway expects."""

    def __init__(self, check: KillCheck, page: Any) -> None:
        self.revision = page.revision
        self.against = check.effect


class EffectGateway(Process):
    role = "effects"

    async def opened(self) -> None:
        home = self.site.home
        self.vault = Vault(lambda reference: secret.resolve(reference, home), time.time)
        self._broker = BrokerClient(self.peers)
        self._file = home.root / FILE_NAME
        self._unreadable: AIPError | None = None
        self._config = await self._first_configuration()
        self.policy = LocalPolicy(
            home, self.feed.note, lambda _: "process", level=self.kill_check.level, approvals=self._approvals
        )
        self.policy.rules.memory = RuleMemoryClient(self.peers)
        await self.policy.open()
        self.task(self.policy.follow())
        self.opa = CentralOpa(home, self.policy, self.vault.resolve, self.feed.note)
        await self.opa.ask()
        self.task(self.opa.follow())
        self.gateway = Gateway(
            self._connected(),
            stamps=StampVerifier(platform_key(home), self.kill_check.epoch, self.kill_check.credential),
            grants=RunGrants(home),
            policy=self.policy,
            fence=OneFence(self.kill_check, self.fence),
            ledger=ShardLedger(self.peers, has_database=self.site.has_database),
            audit=self.feed,
            vault=self.vault,
            clock=time.time,
            step=CommitPage(self.site.fence, self.name).step,
            keeper=BrokerKeeper(self._broker),
            ledger_of_kept=ShardLedger(self.peers, soon=True),
        )

    def _connected(self) -> dict[str, Connector]:
        """Build the configured connectors.

        If effects.yaml sets `issuer`, the connectors send identity tokens. Only then is a signing key for the tokens created.
        """
        identities = None
        if self._config.issuer is not None:
            identities = Identities(identity_key(self.site.home), self.policy.credentials)
        return make_connectors(self._config, self.vault, identities=identities, proxy=Proxy(self.site.home))

    async def _approvals(self, run: str, attempt: str, digest: str) -> Sequence[str]:
        """Fetch approvals from the run or the broker.

        The approvals in an agent's message cannot be trusted, since its cell supplied them.

        `attempt` is the id of a task's attempt or of a message.
        """
        if attempt.startswith(f"{run}/"):
            return await RunClient(self.peers, run).approved(attempt, digest)
        return await self._broker.approved(attempt, digest) if attempt else ()

    def counts(self) -> tuple[int, int, int, int]:
        return 0, self.gateway.under_way, 0, 0

    def measures(self) -> Iterable[Measure]:
        return (Measure("aip_effects_under_way", self.gateway.under_way),)

    async def _first_configuration(self) -> EffectsConfig:
        """Read the configuration at startup, and fall back to an empty one if the file is invalid.

        An invalid file must not keep this process from starting, or its supervisor would restart it repeatedly and give up.
        """
        try:
            return await asyncio.to_thread(_configuration, self._file)
        except (EffectsInvalid, OSError) as error:
            self.feed.note("effect.connectors_refused", self.name, {"error": str(error)[:2_000]})
            self._unreadable = (
                error if isinstance(error, AIPError) else EffectsInvalid(f"{FILE_NAME}: {error}")
            )
            return EffectsConfig()

    @handles(EffectsClient.effect)
    async def _effect(self, stamped: tuple[Stamp, bytes], /) -> bytes:
        if self._unreadable is not None:
            raise self._unreadable
        return _encode(await self.gateway.perform(*stamped))

    @handles(EffectsClient.send_kept)
    async def _send_kept(self, kept: tuple[KeptEffect, str], /) -> None:
        peer = PEER.get()
        if peer is not None and peer.name != BrokerClient.process:
            raise SenderNotAllowed(f"{peer.name} may not send queued effects: only the broker may")
        if self._unreadable is not None:
            raise NotTaken(self._unreadable.message, away=True)
        await self.gateway.send_kept(*kept)

    @handles(EffectsClient.describe)
    async def _describe(self, connector: str, request: Any) -> str:
        if self._unreadable is not None:
            raise self._unreadable
        return await self.gateway.describe(connector, request)

    @handles(EffectsClient.producer)
    async def _producer(self) -> str:
        return f"{self.name}#{self.generation}"

    @handles(EffectsClient.connectors)
    async def _connectors(self) -> dict[str, dict[str, Any]]:
        return self._config.model_dump(mode="json")["connectors"]  # type: ignore[no-any-return]

    @handles(EffectsClient.reload)
    async def _reload(self) -> list[str]:
        self._config = await asyncio.to_thread(_configuration, self._file)
        self._unreadable = None
        self.gateway.replace(self._connected())
        names = sorted(self._config.connectors)
        self.feed.note("effect.connectors", self.name, {"connectors": names})
        return names

    async def closing(self) -> None:
        deadline = time.monotonic() + LEAVE_S
        while self.gateway.under_way and time.monotonic() < deadline:  # noqa: ASYNC110 - only at shutdown
            await asyncio.sleep(0.02)
        await self.opa.close()


def _configuration(path: Path) -> EffectsConfig:
    try:
        return parse_yaml(path.read_bytes())
    except FileNotFoundError:
        # Without the file there are no connectors, so every effect through the gateway fails with `NotFound`.
        return EffectsConfig()


# Hands effects to the broker, which queues them until their receivers take them (`broker/kept_effects.py`).


class BrokerKeeper:
    """The effect gateway's `Keeper`, which queues effects at the broker. Concurrent effects share a request and an fsync."""

    def __init__(self, broker: BrokerClient) -> None:
        self._broker = broker
        self._offers: Batcher[Offer, bool] = Batcher(self._send, lambda offer: len(offer.effect))

    async def keep_behind(self, effect: KeptEffect, credential: str) -> bool:
        return await self._offers.submit(Offer(_encode(effect), credential, may_leave=True))

    async def keep(self, effect: KeptEffect, credential: str, away: str) -> None:
        await self._offers.submit(Offer(_encode(effect), credential, away=away))

    async def _send(self, offers: list[Offer]) -> list[bool | AIPError]:
        answers = await self._broker.keep(offers)
        return [answer if isinstance(answer, bool) else from_record(answer) for answer in answers]
