"""Mutants of the runtime, each of which breaks one guarantee that the simulator has to notice.

Each mutant is a small patch of the real modules. `ROWS_OF` in `test_mutants.py` says which promises may be the first to break.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from open_fence import OpenFence

from aip.actors.bank.paid_calls import PaidCalls
from aip.economy.bank import Books
from aip.governance.kill import KillCheck, KillOrders
from aip.orchestration.machine.run_driver import RunDriver
from aip.protocols.mcp.connection import Connection, ToolServerUnasked
from aip.protocols.mcp.tool_server import ToolServer
from aip.runtime.delivery.backlog import Stalls
from aip.runtime.delivery.calls import OpenCalls
from aip.runtime.delivery.frames import FrameReceiver
from aip.runtime.delivery.mailbox import Delivery, Mailbox
from aip.runtime.delivery.placement import Placement
from aip.runtime.delivery.router import Router
from aip.runtime.envelope import Envelope, HandOver
from aip.runtime.guard.checks import Guard
from aip.runtime.hosting.host import Host
from aip.runtime.journal.log import GroupCommit
from aip.runtime.ports import Activated, EffectGrant
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import ActivationRecord, EffectRecord
from aip.runtime.turns.activation import Activation

Mutant = Callable[[pytest.MonkeyPatch], None]


def a_frame_is_taken_twice(patch: pytest.MonkeyPatch) -> None:
    receive = FrameReceiver.receive

    async def mutant(self: FrameReceiver, frame: Any, *rest: Any) -> Any:
        self._last.pop(frame.source, None)
        return await receive(self, frame, *rest)

    patch.setattr(FrameReceiver, "receive", mutant)


def a_mailbox_takes_what_comes_late(patch: pytest.MonkeyPatch) -> None:
    put = Mailbox.put

    def mutant(self: Mailbox, envelope: Envelope) -> Delivery:
        self.seen.pop(envelope.sender, None)
        return put(self, envelope)

    patch.setattr(Mailbox, "put", mutant)


def a_hand_over_drops_the_mail(patch: pytest.MonkeyPatch) -> None:
    send = Router.send

    def mutant(self: Router, destination: str, item: Any, is_deferred: bool = False) -> None:
        emptied = msgspec.structs.replace(item, mail=()) if isinstance(item, HandOver) else item
        send(self, destination, emptied, is_deferred)

    patch.setattr(Router, "send", mutant)


def an_incarnation_is_given_twice(patch: pytest.MonkeyPatch) -> None:
    decide = CheckpointTable.decide_activate

    def mutant(self: CheckpointTable, agent: str, cell: str, epoch: int, force: bool) -> Any:
        answer, record = decide(self, agent, cell, epoch, force)
        if record is None:
            return answer, record
        return Activated(1, answer.state), ActivationRecord(agent, 1, cell)

    patch.setattr(CheckpointTable, "decide_activate", mutant)


def an_activation_starts_without_its_state(patch: pytest.MonkeyPatch) -> None:
    decide = CheckpointTable.decide_activate

    def mutant(self: CheckpointTable, agent: str, cell: str, epoch: int, force: bool) -> Any:
        answer, record = decide(self, agent, cell, epoch, force)
        return msgspec.structs.replace(answer, state=None), record

    patch.setattr(CheckpointTable, "decide_activate", mutant)


def a_fenced_incarnation_still_counts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CheckpointTable, "check", lambda self, agent, incarnation: self.store[agent])


def an_order_is_looked_at_by_the_sender_only(patch: pytest.MonkeyPatch) -> None:
    init = Guard.__init__

    def mutant(self: Guard, fence: Any, checks: Any = ()) -> None:
        init(self, fence, checks)
        self.fence = OpenFence()

    patch.setattr(Guard, "__init__", mutant)


def an_order_is_never_read_again(patch: pytest.MonkeyPatch) -> None:
    refresh = KillCheck.refresh

    def mutant(self: KillCheck) -> None:
        if self._known < 0:
            refresh(self)
        else:
            self._known = self._revision()

    patch.setattr(KillCheck, "refresh", mutant)


def an_answer_is_given_twice(patch: pytest.MonkeyPatch) -> None:
    run = Host._run

    async def mutant(self: Host, one: Any) -> None:
        await run(self, one)
        self._router.answer(one.envelope, payload=b"\xc0")

    patch.setattr(Host, "_run", mutant)


def a_stall_queue_loses_its_order(patch: pytest.MonkeyPatch) -> None:
    release = Stalls.release
    patch.setattr(Stalls, "release", lambda self, *arguments: release(self, *arguments)[::-1])


def a_full_mailbox_swallows(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Router, "_queue", lambda self, envelope: None)


def a_lost_frame_is_nobodys_business(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Router, "lost", lambda self, cell, items, again=True: None)


def a_lost_frame_is_sent_again(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Router, cell: str, items: Any, *, again: bool = True) -> None:
        for item in items:
            self.frames.send(cell, item)

    patch.setattr(Router, "lost", mutant)


def an_intent_is_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    async def mutant(self: GroupCommit, index: int | None = None) -> None: ...

    patch.setattr(GroupCommit, "durable", mutant)


def a_done_effect_is_done_again(patch: pytest.MonkeyPatch) -> None:
    decide = CheckpointTable.decide_begin

    def mutant(self: CheckpointTable, agent: str, incarnation: int, key: str, *more: Any) -> Any:
        grant, record = decide(self, agent, incarnation, key, *more)
        return (
            (EffectGrant("go"), EffectRecord(agent, key, "begun"))
            if grant.status == "done"
            else (grant, record)
        )

    patch.setattr(CheckpointTable, "decide_begin", mutant)


def a_doubtful_effect_is_done_again(patch: pytest.MonkeyPatch) -> None:
    decide = CheckpointTable.decide_begin
    patch.setattr(
        CheckpointTable,
        "decide_begin",
        lambda self, agent, incarnation, key, _, *more: decide(self, agent, incarnation, key, True, *more),
    )


def a_cancellation_is_not_sent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenCalls, "cancel", lambda self, call, reason: None)


def a_deadline_is_not_watched(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenCalls, "_fail_expired", lambda self, call: None)


def a_death_fails_no_call(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenCalls, "fail_calls_to", lambda self, cell, but: None)


def two_turns_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Activation, "reentrant", property(lambda self: True, lambda self, value: None))


def a_circle_of_chains_is_not_probed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenCalls, "probe", lambda self, now: None)


def a_chain_does_not_see_itself(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Host, "_cycle", lambda self, envelope: [])


def a_stream_ends_well_with_parts_missing(patch: pytest.MonkeyPatch) -> None:
    apply_reply = OpenCalls.apply_reply

    def mutant(self: OpenCalls, call: Any, reply: Any) -> None:
        if call.parts is not None and reply.error is None:
            self.answer(reply.id, reply.payload)
        else:
            apply_reply(self, call, reply)

    patch.setattr(OpenCalls, "apply_reply", mutant)


def a_permit_is_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Guard, "settle", lambda self, envelope, now, duration_s, error: None)


def an_old_membership_is_adopted(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Placement, membership: Any) -> bool:
        self._adopt(membership)
        return True

    patch.setattr(Placement, "offer", mutant)


def a_run_dispatches_before_it_writes(patch: pytest.MonkeyPatch) -> None:
    write = RunDriver._write

    def mutant(self: RunDriver, events: Any) -> None:
        import asyncio

        asyncio.get_running_loop().call_soon(write, self, events)

    patch.setattr(RunDriver, "_write", mutant)


# These break a road to the outside, which only `scripts/simulate acts` takes.


def a_listed_tool_is_no_effect(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ToolServer, "_has_effects", lambda self, *arguments: False)


def a_lost_answer_of_a_tool_counts_as_unasked(patch: pytest.MonkeyPatch) -> None:
    lost = Connection._lost
    patch.setattr(Connection, "_lost", lambda self, what="", **_: lost(self, what, kind=ToolServerUnasked))


def a_purchase_is_answered_and_not_paid(patch: pytest.MonkeyPatch) -> None:
    post = Books.post

    def mutant(self: Books, id: str, usd_micro: int, now: float) -> Any:
        return post(self, id, usd_micro if id.startswith("x402") else 0, now)

    patch.setattr(Books, "post", mutant)


def a_paid_key_answers_other_arguments(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Books, "paid_for_other", lambda self, id, call: False)


def a_buyer_under_an_order_buys(patch: pytest.MonkeyPatch) -> None:
    covering = KillOrders.covering
    patch.setattr(
        KillOrders, "covering", lambda self, names: [] if names == ["tenant:beta"] else covering(self, names)
    )


def an_answer_does_not_wait_for_its_settlement(patch: pytest.MonkeyPatch) -> None:
    async def mutant(self: PaidCalls, id: str, *, is_first: bool = False) -> None:
        self._settle(id, is_first=is_first)

    patch.setattr(PaidCalls, "_settled", mutant)
