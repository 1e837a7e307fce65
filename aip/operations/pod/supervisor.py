"""The main process of a pod. It competes for the Lease, and runs the pod as the head or as a node accordingly.

It survives every failure of either role, since Kubernetes waits up to five minutes to restart a container that fails often.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import signal
import sys
import time
from collections.abc import Awaitable
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

import msgspec

from aip.actors.consensus.restore import set_aside
from aip.actors.ipc.paths import CONTROL, lasting_folders
from aip.actors.launch import launcher
from aip.actors.launch.drain import DRAIN_S
from aip.actors.records.platform import RESTORING, version_difference, versions_here
from aip.actors.records.restored import SET_ASIDE

from ...base.system import raise_open_files
from ...base.system.tls import refuse_plain_http
from ...consensus.settings import group_of
from ...errors import AIPError, UsageError
from ...runtime.guard.restore_record import last_restore
from ...storage import stores
from ...storage.settings import Home
from ..cluster.node import PORT as RAY_PORT
from . import node
from .api import Api
from .forwarder import CONNECTIONS_MAX, Address, Forwarder
from .keys import KeySecret
from .lease import Lease, Notes
from .messages import AWAITING, GATEWAY_PORT, REPLICAS, PodReport, Start, say, text_of

LEASE_EVERY_S = 1.0
LOOK_EVERY_S = 0.2
KEYS_EVERY_S = 5.0  # How often a node fetches the keys. The head stores a change within a second.
REST_S = 5.0  # The pause after failing as the head, which lets another pod try.
# A pod that stores no replica of the data waits this long before taking the Lease. Pods with a replica are preferred, because
# they become the head faster.
NEWCOMER_S = 30.0
# The head gives up its role after this long without a majority of the Raft replicas. It may be cut off from the network, or may
# run an old AIP version.
NO_MAJORITY_S = 30.0
# The timeout for each step of a start, since a restore that loses a Raft member would wait forever.
STEP_WITHIN_S = 150.0
# The time allowed for the head to shut down. The gateway gives open requests 10 s to finish.
HEAD_ENDS_WITHIN_S = 15.0


@dataclass(frozen=True, slots=True)
class Pod:
    name: str
    ip: str
    port: int
    lease: str  # The name of both the Lease and the Secret.
    slots: int
    home: Home
    mounted: Path
    # If true, only a pod with a restored backup may become the first head. Until then, no other pod takes the Lease.
    awaits_restore: bool = False

    def __post_init__(self) -> None:
        try:
            IPv4Address(self.ip)
        except ValueError:
            raise UsageError(
                f"{self.ip[:80]!r} is not an IPv4 address", hint="pods need an IPv4 network"
            ) from None
        if self.port in (GATEWAY_PORT, RAY_PORT):
            raise UsageError(
                f"--port is reserved: the head needs port {self.port} itself", hint="choose another --port"
            )


def run(pod: Pod) -> None:
    """Run the pod until SIGTERM. Raises `UsageError` outside a pod, without a TLS proxy, or on another platform's data."""
    api = Api.of_pod()
    refuse_plain_http(pod.ip)
    pod.home.make()
    if stores.ORCHESTRATOR.at(pod.home).exists() and not (pod.home.is_replicated or pod.awaits_restore):
        raise UsageError(
            f"{pod.home.root} has the state of a platform without replicas",
            hint="a pod needs an empty volume, or one that a pod used before; for a restored volume, set AIP_AWAIT_RESTORE",
        )
    raise_open_files(4 * CONNECTIONS_MAX)
    asyncio.run(Supervisor(pod, api).run())


class Supervisor:
    def __init__(self, pod: Pod, api: Api) -> None:
        self._pod = pod
        self._api = api
        self._lease = Lease(api, pod.lease, pod.name)
        self._keys = KeySecret(api, pod.lease, pod.home, say)
        self._forwarder = Forwarder(self._gateway)
        self._versions = versions_here()
        self._writing = asyncio.Lock()  # Serialises writes to the Lease.
        self._is_ending = False
        # Whether this pod has begun to forward requests, which makes it ready for Kubernetes. The flag never goes back to
        # false, since an unready pod would stall a rollout.
        self._has_joined = False
        self._resting_until_s = 0.0
        self._new_until_s = 0.0 if self._has_replica() else time.monotonic() + NEWCOMER_S
        self._standby: asyncio.subprocess.Process | None = None
        self._problems: dict[str, str] = {}

    async def run(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self.end)
        with closing(await self._forwarder.listen("0.0.0.0", self._pod.port)):  # noqa: S104 - the pod's own network
            async with asyncio.TaskGroup() as tasks:
                keeping = tasks.create_task(self._keep_lease())
                while not self._is_ending:
                    await self._head_process()
                    notes = self._lease.notes
                    if self._lease.is_held:
                        await self._lead()
                    elif notes.ip and self._lease.holder != self._pod.name:
                        await self._attempt("node", self._follow(notes))
                    await asyncio.sleep(LOOK_EVERY_S)
                await self._release()
                keeping.cancel()
        await self._api.close()
        if self._standby is not None:
            await _kill(self._standby)

    def end(self) -> None:
        self._is_ending = True

    def _gateway(self) -> Address | None:
        notes = self._lease.notes
        return (notes.ip, GATEWAY_PORT) if notes.is_serving and self._has_joined else None

    async def _attempt(self, what: str, work: Awaitable[object]) -> bool:
        """Await the work, and return whether it succeeded. A persistent problem is logged only once."""
        try:
            await work
        except (AIPError, OSError) as error:
            if self._problems.get(what) != text_of(error):
                say(f"{what}: {text_of(error)}")
            self._problems[what] = text_of(error)
            return False
        self._problems.pop(what, None)
        return True

    async def _keep_lease(self) -> None:
        while True:
            await self._renew()
            self._forwarder.drop_others()
            await asyncio.sleep(LEASE_EVERY_S)

    async def _renew(self) -> None:
        async with self._writing:
            await self._attempt("Lease", self._lease.keep(may_take=self._may_lead()))
            await self._attempt("restore", asyncio.to_thread(self._note_awaiting))

    @property
    def _is_first(self) -> bool:
        """Whether the Lease has been read and shows that no pod has created the platform's Raft group yet."""
        return self._lease.is_known and not self._lease.notes.group

    @property
    def _has_backup(self) -> bool:
        home = self._pod.home
        is_whole = stores.RESTORED.at(home).exists() and not (home.root / RESTORING).exists()
        return is_whole and not last_restore(home).is_unsettled

    def _note_awaiting(self) -> None:
        mark = self._pod.home.platform / AWAITING
        if not (self._pod.awaits_restore and self._is_first and not (self._lease.holder or self._has_backup)):
            mark.unlink(missing_ok=True)
        elif not mark.exists():
            mark.parent.mkdir(mode=0o700, exist_ok=True)
            mark.touch()
            say(f"waiting for a backup: kubectl exec -i {self._pod.name} -- aip restore - < FILE")

    def _may_lead(self) -> bool:
        if self._pod.awaits_restore and not self._lease.notes.group and not self._has_backup:
            return False
        not_before_s = max(self._resting_until_s, 0.0 if self._is_first else self._new_until_s)
        return not self._is_ending and time.monotonic() >= not_before_s

    def _has_replica(self) -> bool:
        return any(lasting_folders(str(self._pod.home.root)).glob("*/replica-*/m-*"))

    async def _release(self) -> None:
        async with self._writing:
            self._resting_until_s = time.monotonic() + REST_S
            await self._attempt("Lease", self._lease.release())

    def _note_members(self, own: str, notes: Notes) -> None:
        """Start forwarding requests once this pod's Raft replica has caught up, or once `REPLICAS` other replicas have.

        `own` is the name of this pod's node. `notes.members` lists the nodes whose replicas have caught up.
        """
        is_settled = own in notes.members or len(notes.members) >= REPLICAS
        if own and notes.is_serving and is_settled and not self._has_joined:
            self._has_joined = True
            say(f"ready at port {self._pod.port}")

    def _is_of(self, group: str) -> bool:
        """Return whether this pod's data directory belongs to the Raft group with the id `group`, or to no Raft group."""
        record = group_of(self._pod.home)
        return record is None or record.group == group

    # Running as the head

    async def _head_process(self) -> asyncio.subprocess.Process:
        """Return the standby process for this pod's next term as the head, starting it if needed."""
        if self._standby is None or self._standby.returncode is not None:
            self._standby = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "aip.operations.pod.head"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                # Give the head its own process group, so that killing the group also kills a running restore subprocess.
                start_new_session=True,
            )
        return self._standby

    async def _lead(self) -> None:
        say(f"this pod holds the Lease {self._pod.lease}, and is the head")
        if not await self._attempt("head", self._run_head()) or not self._is_ending:
            # This pod's data may have caused the failure, so the next head must restore.
            self._lease.note(writer="")
        await self._release()

    async def _run_head(self) -> None:
        pod, notes, record = self._pod, self._lease.notes, group_of(self._pod.home)
        is_writer = notes.writer == pod.name and record is not None and not record.unfinished
        is_writer = is_writer and self._is_of(notes.group)
        has_own_keys = is_writer or (not notes.group and self._has_backup)
        token = await self._keys.take_over(with_files=not has_own_keys)
        self._lease.note(ip=pod.ip, versions=self._versions)
        await self._renew()
        is_first = not notes.group and not self._has_replica()
        start = Start(str(pod.home.root), str(pod.mounted), pod.ip, token, pod.slots, is_writer, is_first)
        process = await self._head_process()
        try:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(msgspec.json.encode(start))
            process.stdin.close()
            say(await self._watch_head(process.stdout, record.group if record else ""))
        finally:
            await self._end_head(process)

    async def _watch_head(self, reports: asyncio.StreamReader, former_group: str) -> str:
        """Publish the head process's status `reports` in the Lease until this pod must stop being the head. Return the reason."""
        deadline_s, has_started = time.monotonic() + STEP_WITHIN_S, False
        while self._lease.is_held and not self._is_ending:
            if time.monotonic() > deadline_s:
                if has_started:
                    return f"the platform has had no majority of its replicas for {NO_MAJORITY_S:g} s"
                return f"the start has made no progress for {STEP_WITHIN_S:g} s"
            try:
                line = await asyncio.wait_for(reports.readline(), LOOK_EVERY_S)
                if not line:
                    return "the platform has ended"
                if not has_started and line.isspace():
                    deadline_s = time.monotonic() + STEP_WITHIN_S
                report = msgspec.json.decode(line, type=PodReport)
            # Keep waiting after a timeout, or after an empty line, which only signals progress during startup.
            except TimeoutError, msgspec.DecodeError:
                continue
            if report.has_majority:
                deadline_s, has_started = time.monotonic() + NO_MAJORITY_S, True
            self._lease.note(members=report.members)
            are_stored = await self._attempt("keys", self._keys.store())
            if report.has_majority and are_stored and not self._lease.notes.is_serving:
                await self._begin_serving(former_group)
            self._note_members(CONTROL, self._lease.notes)
        return "stopping" if self._is_ending else f"{self._lease.holder or 'no pod'} holds the Lease now"

    async def _begin_serving(self, former_group: str) -> None:
        record = group_of(self._pod.home)
        group = record.group if record else ""
        self._lease.note(group=group, writer=self._pod.name, is_serving=True)
        await self._renew()
        say("the platform serves")
        # Delete the data that the restore moved aside, unless it is another platform's.
        if former_group in ("", group):
            await asyncio.to_thread(shutil.rmtree, self._pod.home.root / SET_ASIDE, ignore_errors=True)

    async def _end_head(self, process: asyncio.subprocess.Process) -> None:
        is_orderly = self._is_ending and self._lease.is_held and self._lease.notes.is_serving
        self._lease.note(is_serving=False, members=())
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM if is_orderly else signal.SIGKILL)
        try:
            grace_s, drain_s = (10.0, DRAIN_S) if is_orderly else (0.0, None)
            await asyncio.to_thread(launcher.stop, self._pod.home, grace_s, say, drain_s)
            if is_orderly:
                await self._attempt("keys", self._keys.store())
                with suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), HEAD_ENDS_WITHIN_S)
        finally:
            await _kill(process)

    # Running as a node

    def _follows(self, head: Notes) -> bool:
        return self._lease.notes.term == head.term and not self._is_ending

    async def _follow(self, head: Notes) -> None:
        if difference := version_difference(head.versions, self._versions):
            # This pod and the head run different versions, so Ray would reject this pod as a node. Forward requests anyway, so
            # that Kubernetes counts the pod as ready. The rollout then continues until most pods have the new version.
            say(f"only forwarding to the head {self._lease.holder}: {difference}")
            while self._follows(head):
                self._has_joined |= self._lease.notes.is_serving
                await asyncio.sleep(LOOK_EVERY_S)
            return
        token = await self._keys.fetch(with_files=False)
        say(f"joining the head {self._lease.holder} at {head.ip}")
        own = await asyncio.to_thread(node.Node, self._pod.ip, head.ip, token, self._pod.slots)
        try:
            await self._watch_node(own, head)
        finally:
            await asyncio.to_thread(own.kill)

    async def _watch_node(self, own: node.Node, head: Notes) -> None:
        copied_s = -math.inf
        while self._follows(head) and own.is_running:
            notes = self._lease.notes
            if not self._has_joined:
                self._note_members(own.name, notes)
            if notes.is_serving and time.monotonic() - copied_s > KEYS_EVERY_S and self._is_of(notes.group):
                await self._attempt("keys", self._copy_keys())
                copied_s = time.monotonic()
            await asyncio.sleep(LOOK_EVERY_S)
        if not own.is_running:
            say(f"the node has ended: {own.last_words()}")
            await asyncio.sleep(LEASE_EVERY_S)
        elif self._is_ending and self._lease.notes.is_serving:
            say("stopping: the agents move to other pods")
            own.drain()
            deadline_s = time.monotonic() + node.DRAIN_S + node.END_S
            while own.is_running and self._lease.notes.is_serving and time.monotonic() < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(LOOK_EVERY_S)

    async def _copy_keys(self) -> None:
        await asyncio.to_thread(forget_superseded, self._pod.home)
        await self._keys.fetch(with_files=True)


async def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


def forget_superseded(home: Home) -> None:
    """Delete the platform state that this pod wrote while it was the head.

    That state is never used again, and later erasures of data would not reach it.
    """
    if home.is_replicated:
        set_aside(home)
        shutil.rmtree(home.root / SET_ASIDE, ignore_errors=True)
        stores.GROUP.at(home).unlink()
