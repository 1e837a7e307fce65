"""`Sandboxed`: the proxy for an untrusted agent in its cell. The agent's own code runs in a sandbox.

A pool hosts an untrusted agent type through two entries. Its class is always `Sandboxed`, whatever the plan's `use:` says:

    types    {"worker.…@…": "aip.actors.sandboxed:Sandboxed"}
    configs  {"worker.…@…": {entry, code_root, config, manifest, limits, demand, image}}

`sandboxed_entry` builds these two entries from a plan. `PoolSpec.is_sandboxed` checks that a pool has only sandboxed agents.

The cell never imports the agent's module, and the agent's folder is not on the cell's import path. The cell applies the guard,
mailbox, deadline, budget and audit, as for any agent. The turn then continues in the sandbox. The agent can send requests from
the sandbox, and the cell carries them out as part of the turn.

    if the sandbox                       then
    cannot be isolated on this machine   The agent does not start, and the caller gets `HostFeatureMissing`.
    dies, or is ended                    Open calls raise `SandboxLost`. The next message restarts it from the last checkpoint.
    dies more than 5 times a minute      Calls raise `SandboxDown` until the minute has passed.
    is not needed for a while            Passivation stops it, and the next message starts it again.

The agent's manifest gives each capability's cost and time limit, and the cell enforces both. Producing the manifest runs the
untrusted code, so deployment does that in a sandbox too (`inspect_sandboxed`).
"""

from __future__ import annotations

import asyncio
import os
import random
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, Literal

import msgspec
from pydantic import BaseModel, ConfigDict, Field, NonNegativeInt, PositiveFloat, field_validator

from aip.agent import Agent, Context
from aip.base.ids import TOOLS_ONCE_PER
from aip.compute.sandbox import (
    Demand,
    HostFeatures,
    Sandbox,
    SandboxLimits,
    SandboxLost,
    inspect_for_playback,
    probe,
    remove_leftovers,
)
from aip.compute.working_copy import working_copy
from aip.errors import DeadlineExceeded, Unavailable, UnknownCapability
from aip.runtime.terms import PLAIN, WAIT_S_MAX, Approval, Terms

from .records.pool import SANDBOXED, SANDBOXED_REENTRANT

# More sandbox deaths than this within the window count as a crash loop. Each restart costs 0.2 s.
LOSSES_MAX = 5
LOSS_WINDOW_S = 60.0
CAPABILITIES_MAX = 1_000


class SandboxDown(Unavailable):
    """The agent's sandbox died more than five times in a minute, so it is temporarily not restarted."""

    code = "user.unavailable.sandbox_down"


class KnownCapability(BaseModel):
    """The fields of a capability's manifest entry that the cell needs in order to call it in a sandbox."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    kind: Literal["async", "sync", "stream"]
    cost: dict[str, NonNegativeInt] = Field(default_factory=dict, max_length=64)
    timeout_s: PositiveFloat | None = None
    durable: bool = False
    effect: bool = False
    approval: dict[str, Any] | None = None
    input: Any = None
    doc: str = ""
    once_per: tuple[str, ...] = ()
    once_as: str = ""
    may_repeat: bool = False
    slow_step_s: float = Field(default=0, ge=0, le=WAIT_S_MAX)
    step_timeout_s: float = Field(default=0, ge=0, le=WAIT_S_MAX)


class KnownManifest(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True)

    open_ended: bool = False
    capabilities: dict[str, KnownCapability] = Field(max_length=CAPABILITIES_MAX)


class SandboxedConfig(BaseModel):
    """The configuration of an untrusted agent, made at deployment."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    entry: str = Field(pattern=r"^[\w.]+:\w+$")
    code_root: str
    manifest: dict[str, Any]
    config: dict[str, Any] = Field(default_factory=dict)
    limits: dict[str, int] = Field(default_factory=dict)
    # The required isolation features; None means `aip.compute.sandbox.DEFAULT`.
    demand: list[str] | None = None
    image: str = ""  # "" for a sandbox with this machine's own Python.

    @field_validator("limits")
    @classmethod
    def _are_limits(cls, value: dict[str, int]) -> dict[str, int]:
        try:
            problems = msgspec.convert(value, SandboxLimits).problems()
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        if problems:
            raise ValueError("; ".join(problems))
        return value


@cache
def host_features() -> HostFeatures:
    """Return the isolation features of this machine, which are probed once per process."""
    return probe()


def inspect_confined(
    folder: Path, entries: Sequence[str], variables: Mapping[str, str] | None = None
) -> dict[str, dict[str, Any]]:
    """Return the manifests of the trusted agent classes `entries`, for a rehearsal.

    The classes are imported in a sandbox, so that the import has no side effects.
    """
    with working_copy(folder) as whole:
        return inspect_for_playback(whole, entries, host_features(), random.Random(os.urandom(16)), variables)


@cache
def remove_old_containers() -> None:
    """Remove containers whose cells were killed. This runs once in each process that uses images."""
    remove_leftovers(host_features().podman)


class LossCounter:
    """Counts how often a sandbox was lost recently, to detect a crash loop."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=LOSSES_MAX + 1)

    def note(self, now_s: float) -> None:
        self._times.append(now_s)

    def too_many(self, now_s: float) -> bool:
        while self._times and self._times[0] <= now_s - LOSS_WINDOW_S:
            self._times.popleft()
        return len(self._times) > LOSSES_MAX


class Sandboxed(Agent):
    """An agent in a sandbox that handles one message at a time."""

    _is_sandboxed = True  # This tells the runtime that the agent's code and memory are in another process.
    Config = SandboxedConfig
    config: SandboxedConfig
    open_ended: ClassVar[bool] = True

    async def on_start(self, ctx: Context) -> None:
        self._known = KnownManifest.model_validate(self.config.manifest)
        vars(self)["keeps_conversation"] = self.config.manifest.get("keeps_conversation") is True
        vars(self)["belongs_to"] = self.config.manifest.get("belongs_to", "")
        vars(self)[TOOLS_ONCE_PER] = self.config.config.get(TOOLS_ONCE_PER, {})
        self._losses = LossCounter()
        self._is_loss_counted = False  # Whether the sandbox's latest death was already added to `_losses`.
        self._starting = asyncio.Lock()
        self._saved: Any = ctx.restored
        self._sandbox = await self._open(ctx)

    async def on_stop(self, ctx: Context) -> None:
        self._last_will.detach()
        try:
            if self._sandbox.alive:
                await self._sandbox.turn(ctx, "stop")
        finally:
            await self._sandbox.close()

    async def on_failure(self, ctx: Context, error: Exception) -> None:
        if self._sandbox.alive and not isinstance(error, SandboxLost):
            await self._sandbox.turn(ctx, "failure", error=error)

    def describe(self) -> Mapping[str, Any]:
        return self.config.manifest

    def terms_of(self, capability: str) -> Terms:
        spec = self._known.capabilities.get(capability)
        if spec is None:
            return PLAIN
        approval = None if spec.approval is None else Approval.from_json(spec.approval)
        return Terms(
            spec.durable,
            spec.effect,
            approval,
            spec.input,
            spec.doc,
            once_per=spec.once_per,
            once_as=spec.once_as,
            may_repeat=spec.may_repeat,
            slow_step_s=spec.slow_step_s,
            step_timeout_s=spec.step_timeout_s,
        )

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        known = await self._admit(capability, ctx)
        sandbox = await self._living(ctx)
        try:
            async with asyncio.timeout(known.timeout_s) as time:
                return await sandbox.turn(ctx, "call", capability, arguments)
        except TimeoutError:
            if not time.expired():
                raise
            raise _too_late(ctx, capability, known) from None

    async def handle_stream(
        self, capability: str, arguments: dict[str, Any], ctx: Context
    ) -> AsyncGenerator[Any]:
        """Run a streaming capability in the sandbox, and yield its parts."""
        known = await self._admit(capability, ctx)
        sandbox = await self._living(ctx)
        try:
            async with asyncio.timeout(known.timeout_s) as time:
                async with aclosing(sandbox.stream(ctx, capability, arguments)) as parts:
                    async for part in parts:
                        yield part
        except TimeoutError:
            if not time.expired():
                raise
            raise _too_late(ctx, capability, known) from None

    async def _admit(self, capability: str, ctx: Context) -> KnownCapability:
        known = self._known.capabilities.get(capability)
        if known is None:
            if not self._known.open_ended:
                names = ", ".join(sorted(self._known.capabilities))
                raise UnknownCapability(
                    f"{ctx.agent} has no capability {capability!r}", hint=f"it has: {names}"
                )
            known = KnownCapability(kind="async")
        if known.cost:
            await ctx.spend(**known.cost)
        return known

    async def _living(self, ctx: Context) -> Sandbox:
        """Return the sandbox, restarting it if it has died. Concurrent callers wait for one start."""
        async with self._starting:
            if self._sandbox.alive:
                return self._sandbox
            clock = asyncio.get_running_loop().time
            if not self._is_loss_counted:
                self._losses.note(clock())
                self._is_loss_counted = True
            if self._losses.too_many(clock()):
                raise SandboxDown(
                    f"the sandbox of {ctx.agent} died more than {LOSSES_MAX} times in {LOSS_WINDOW_S:g} s and is not started",
                    hint="the details of the earlier errors say why; the sandbox is started again when the minute has passed",
                )
            self._is_loss_counted = False
            self._last_will.detach()
            self._sandbox = await self._open(ctx)
            return self._sandbox

    async def _open(self, ctx: Context) -> Sandbox:
        config = self.config
        features = await asyncio.to_thread(host_features)
        demand = Demand() if config.demand is None else Demand.of(config.demand)
        limits = msgspec.convert(config.limits, SandboxLimits)
        rng = random.Random(os.urandom(16))
        if config.image and features.podman:
            await asyncio.to_thread(remove_old_containers)
        sandbox = await Sandbox.open(
            features, demand, limits, config.code_root, rng, self._keep, config.image
        )
        try:
            await sandbox.load(config.entry, config.config)
            await sandbox.turn(ctx, "start", restored=self._saved)
        except BaseException:
            await sandbox.close()
            raise
        # If another cell takes the agent over, this instance is dropped without `on_stop`. The finalizer then ends its sandbox.
        self._last_will = weakref.finalize(self, sandbox.abandon)
        return sandbox

    def _keep(self, state: Any) -> None:
        self._saved = state


class SandboxedReentrant(Sandboxed):
    """An agent in a sandbox whose manifest allows several messages at a time."""

    reentrant: ClassVar[bool] = True


def sandboxed_entry(
    entry: str,
    code_root: Path,
    manifest: Mapping[str, Any],
    config: Mapping[str, Any],
    limits: Mapping[str, int],
    image: str = "",
) -> tuple[str, dict[str, Any]]:
    """Return the class entry and configuration under which a pool hosts an untrusted agent."""
    settings = {
        "entry": entry,
        "code_root": str(code_root),
        "manifest": dict(manifest),
        "config": dict(config),
        "limits": dict(limits),
        "image": image,
    }
    return SANDBOXED_REENTRANT if manifest["reentrant"] else SANDBOXED, settings


def _too_late(ctx: Context, capability: str, known: KnownCapability) -> DeadlineExceeded:
    return DeadlineExceeded(f"{ctx.agent} was still at {capability} after its {known.timeout_s:g} s")
