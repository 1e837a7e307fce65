"""An agent's call inherits fields from the message that caused it."""

import msgspec

import aip
import aip.testing
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import Claims
from aip.runtime.guard.question import encode_answers
from aip.runtime.turns.bookings import SHARED_CALL
from aip.testing.local_platform import CREDENTIALS


class Relay(aip.Agent):
    @aip.capability
    async def relay(self, ctx: aip.Context) -> str:
        answer = await ctx.call("relay/b", "end", {"n": 7}, timeout_s=50.0, idempotency_key="once")
        return str(answer)

    @aip.capability
    async def end(self, n: int) -> str:
        return f"end of {n}"


class Recorder:
    """A check that lets everything pass and remembers it."""

    name = "recorder"

    def __init__(self) -> None:
        self.seen: list[Envelope] = []

    def peek(self, envelope: Envelope, now: float) -> None:
        self.seen.append(envelope)


async def test_call_inherits_fields_from_the_causing_message() -> None:
    recorder = Recorder()
    inherited = {
        "run": "r-1",
        "tenant": "acme",
        "trace": "00-trace",
        "conversation": "talk",
        "labels": (("task", "t"),),
        "answers": encode_answers({"name": "Ada"}),
        "credential": CREDENTIALS.issue(Claims("user:ada", project="acme", expires_at=2e10)),
    }
    async with aip.testing.platform(Relay, checks=[recorder], untrusted="allow") as p:
        assert await p.call("relay/a", "relay", fields=inherited) == "end of 7"
    cause, call = recorder.seen
    told = msgspec.structs.asdict(call)
    assert 0 < told.pop("deadline") <= cause.deadline
    assert told.pop("id").startswith(f"{call.origin}.1.")
    assert msgspec.msgpack.decode(told.pop("payload")) == {"n": 7}
    assert told.pop("deadline_max") > 0
    assert told == {
        **inherited,
        "labels": (("task", "t"), (SHARED_CALL, "1")),  # The call has a key of its author's.
        "kind": Kind.CALL,
        "sender": "relay/a",
        "recipient": "relay/b",
        "capability": "end",
        "sequence": 1 << 32 | 1,
        "origin": "cell-test-0",
        "budget": "",
        "idempotency_key": "once",
        "causation": cause.id,
        "chain": (*cause.chain, "relay/a"),
        "incarnation": 1,
        "log_level": 0,
        "for_model": False,
        "hops": 0,
        "is_counted": False,
    }
