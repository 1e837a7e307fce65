"""A call of a test in all its attempts. It is sent again after approvals and sleeps, as by a run or the broker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from ..errors import AIPError, ApprovalDenied, ApprovalNeeded, Cancelled, Sleeping, UsageError
from ..runtime import codec
from ..runtime.envelope import Envelope, Kind
from ..runtime.guard.approval import APPROVED, Asked, Grant, denial, label
from ..runtime.guard.correction import correct
from ..runtime.guard.credential import Credentials, end_after
from ..runtime.guard.question import encode_answers
from ..runtime.waits import CANCEL, WAITS, each

if TYPE_CHECKING:
    from . import TestPlatform

SKIPS_MAX = 1_000  # Of one call. Each replays all steps before it, and more is a loop without an end.
SKIP_HINT = "in a test, `aip.testing.platform(..., skip_time=True)` ends sleeps at once"


@dataclass(eq=False)
class Work:
    platform: TestPlatform
    credentials: Credentials
    target: str
    capability: str
    arguments: Mapping[str, Any]
    timeout_s: float | None
    fields: dict[str, Any]
    skips_time: bool
    grants: list[Grant] = field(default_factory=list)
    denials: dict[str, Any] = field(default_factory=dict)
    decided: set[str] = field(default_factory=set)
    skips: int = 0
    is_cancelled: bool = False

    async def finish(self) -> Any:
        """The answer. Raises the error that ends the work, or a wait that nothing in this test ends."""
        while True:
            cell, envelope = self.platform._envelope(
                self.target, self.capability, self.arguments, Kind.CALL, self.timeout_s, self._fields()
            )
            self.fields["idempotency_key"] = envelope.idempotency_key or envelope.id
            work = self.target, self.capability, self.fields["idempotency_key"]
            self.platform._waiting.pop(work, None)
            try:
                return codec.decode(await self.platform._attempt(cell, envelope) or b"\xc0")
            except WAITS as error:
                waits = error
            if not self._decide(waits) and not await self._sleep(waits, envelope):
                self.platform._waiting[work] = self
                raise waits

    async def cancel(self) -> Any:
        """Send the clean-up. Returns None if the work ends in `Cancelled`, else as `finish`."""
        self.is_cancelled = True
        try:
            return await self.finish()
        except Cancelled:
            return None

    def _fields(self) -> dict[str, Any]:
        given = self.fields.get("labels", ())
        labels, fields = list(given.items() if isinstance(given, Mapping) else given), dict(self.fields)
        if self.is_cancelled:
            labels.append((CANCEL, "1"))
        if self.decided:
            if self.platform.policy:
                labels.append(("message", fields["idempotency_key"]))
            labels.append((APPROVED, label(self.grants)))
            fields["answers"] = encode_answers(self.platform.answers | self.denials)
        return {**fields, "labels": tuple(labels)}

    def _decide(self, error: AIPError) -> bool:
        """Ask the approver; False if there is nothing new to decide. Raises a denial that ends the work."""
        platform, owner = self.platform, self.credentials.owner
        if platform.approver is None or not (
            isinstance(error, ApprovalNeeded) and "approval" in error.details
        ):
            return False
        told = [one.details["approval"] for one in each(error) if "approval" in one.details]
        several = msgspec.convert(told, list[Asked])
        if any(asked.digest in self.decided for asked in several):
            return False
        platform.approvals += several
        for asked in several:
            self.decided.add(asked.digest)
            decision = platform.approver(asked)
            comment = decision if isinstance(decision, str) else ""
            edited = decision if isinstance(decision, dict) else None
            if correction := correct(asked, edited, True, owner, ""):
                self.grants += correction.grants(asked.approvers[0])
            elif decision is True or edited is not None:
                self.grants.append(Grant(asked.digest, asked.approvers[0]))
            elif asked.goes_on:
                self.denials[asked.digest] = denial(owner, comment)
            else:
                raise ApprovalDenied(f"{owner} denied this", by=owner, comment=comment)
        platform._grants[self.fields["idempotency_key"]] = self.grants
        return True

    async def _sleep(self, error: AIPError, envelope: Envelope) -> bool:
        """Skip to the end of the work's sleep; False if it has none, or time is not skipped."""
        sleep = next((one for one in each(error) if isinstance(one, Sleeping)), None)
        if sleep is None or "until_s" not in sleep.details:
            return False
        if not self.skips_time:
            sleep.hint = SKIP_HINT
            return False
        self.skips += 1
        if self.skips > SKIPS_MAX:
            raise UsageError(
                f"{self.target} has slept {SKIPS_MAX} times in {self.capability}, the limit in a test",
                hint="let its loop end in the test, or leave `skip_time` out and expect `Sleeping`",
            )
        await self.platform.clock.reach(sleep.details["until_s"])
        if envelope.credential:
            ends_at = end_after(
                self.platform.clock() + (self.timeout_s or self.platform.limits.call_timeout_s)
            )
            self.fields["credential"] = self.credentials.renewed(envelope.credential, ends_at)
        return True
