"""The states of a run and of its tasks, and the transitions between them.

This module is separate so that clients and the command line can import the states without the rest of the run's code.

    state of a run  meaning                                            may become
    ACCEPTED        the journal has its first event                    RUNNING, FAILED, CANCELLED, KILLED
    RUNNING         tasks are being started                            PAUSED, HELD, SERVING, COMPENSATING, CLOSING, or an end
    PAUSED          a person, its budget or a kill order paused it     RUNNING, COMPENSATING, CLOSING, or an end
    HELD            it waits only for people's decisions               RUNNING, PAUSED, COMPENSATING, CLOSING, or an end
    SERVING         a plan without tasks waits for outside calls       PAUSED, COMPENSATING, CLOSING, or an end
    COMPENSATING    a failed or cancelled run undoes its work          CLOSING, or an end
    CLOSING         the tasks of `finally` run                         SUCCEEDED, FAILED, CANCELLED, KILLED
    SUCCEEDED, FAILED, CANCELLED, KILLED                               terminal

    state of a task  meaning                                           may become
    PENDING          its dependencies have not ended                   READY, SKIPPED, CANCELLED
    READY            it can start                                      RUNNING, WAITING, SKIPPED, CANCELLED, FAILED
    RUNNING          an attempt is in flight                           READY (retry), WAITING, SUCCEEDED, FAILED, CANCELLED
    WAITING          it waits for a person                             READY, RUNNING, SUCCEEDED, FAILED, CANCELLED
    SUCCEEDED, FAILED, SKIPPED, CANCELLED                              terminal

"An end" means a terminal state. A paused run ends if its attempts in flight finish its last tasks, since nothing is left to
resume. A run that succeeds passes COMPENSATING only to cancel a child run whose failure `allow_failures` has tolerated.
Only a retry by a person or by the parent run can leave a terminal state. The retried tasks are reset, and begin a new
*generation*.
"""

from __future__ import annotations

from enum import StrEnum

BY_KILL_ORDER = "kill order"  # The `by` value recorded when a kill order pauses a service until it is lifted.
BY_RELEASE = (
    "release "  # This begins the `by` value of a pause for work that does not fit an application's release.
)


class RunState(StrEnum):
    ACCEPTED = "accepted"
    RUNNING = "running"
    PAUSED = "paused"
    HELD = "held"
    SERVING = "serving"
    COMPENSATING = "compensating"
    CLOSING = "closing"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    KILLED = "killed"

    @property
    def terminal(self) -> bool:
        return not RUN_TRANSITIONS[self]


_S = RunState
_LAST_PHASES = frozenset({_S.COMPENSATING, _S.CLOSING})
ENDED = frozenset({_S.SUCCEEDED, _S.FAILED, _S.CANCELLED, _S.KILLED})
RUN_TRANSITIONS: dict[RunState, frozenset[RunState]] = {
    _S.ACCEPTED: frozenset({_S.RUNNING, _S.FAILED, _S.CANCELLED, _S.KILLED}),
    _S.RUNNING: frozenset({_S.PAUSED, _S.HELD, _S.SERVING}) | _LAST_PHASES | ENDED,
    _S.PAUSED: frozenset({_S.RUNNING}) | _LAST_PHASES | ENDED,
    _S.HELD: frozenset({_S.RUNNING, _S.PAUSED}) | _LAST_PHASES | ENDED,
    _S.SERVING: frozenset({_S.PAUSED}) | _LAST_PHASES | ENDED,
    _S.COMPENSATING: frozenset({_S.CLOSING}) | ENDED,
    _S.CLOSING: ENDED,
    _S.SUCCEEDED: frozenset(),
    _S.FAILED: frozenset(),
    _S.CANCELLED: frozenset(),
    _S.KILLED: frozenset(),
}


class TaskState(StrEnum):
    PENDING = "pending"
    READY = "ready"
    RUNNING = "running"
    WAITING = "waiting"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    SKIPPED = "skipped"
    CANCELLED = "cancelled"

    @property
    def terminal(self) -> bool:
        return not TASK_TRANSITIONS[self]


_T = TaskState
TASK_TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    _T.PENDING: frozenset({_T.READY, _T.SKIPPED, _T.CANCELLED}),
    _T.READY: frozenset({_T.RUNNING, _T.WAITING, _T.SKIPPED, _T.CANCELLED, _T.FAILED}),
    _T.RUNNING: frozenset({_T.READY, _T.WAITING, _T.SUCCEEDED, _T.FAILED, _T.CANCELLED}),
    _T.WAITING: frozenset({_T.READY, _T.RUNNING, _T.SUCCEEDED, _T.FAILED, _T.CANCELLED}),
    _T.SUCCEEDED: frozenset(),
    _T.FAILED: frozenset(),
    _T.SKIPPED: frozenset(),
    _T.CANCELLED: frozenset(),
}


def by_release(id: str) -> str:
    return BY_RELEASE + id[:8]
