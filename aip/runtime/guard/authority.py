"""Passes authority on to new work: its project, person, rules, budget, data labels and kill orders (G8).

A *carrier* is a way to start work, such as a call, a timer or a task. A carrier reads an `Authority` from the work that causes
it, and has that build its envelope or message. It copies no field itself, so it cannot forget one.

    authority = Authority.of(turn.envelope, turn.run, turn.session())
    new = authority.message(sender, recipient, payload, capability, key)

    restriction       is found through
    project           `tenant`
    person, `may`     `credential`
    budget            `budget`, the name of an account
    kill orders       `run` and `tenant`
    rules             the label `PLAN_RULES`, which names a run
    `untrusted`       the label `PLAN_SETTING`
    data labels       the label `DATA_LABEL` for those that a plan declares, and `session` for those of data that was read

The label `PRIORITY` restricts nothing, but is passed on in the same way.

An authority holds references, never snapshots: the amounts, orders, rights and rules behind it are looked up when the work
acts. So a stored message gets a renewed credential and the current rules for each attempt.

A run starts other runs with `copy_for_run` in `actors/records/run_spec.py`, and each of their attempts has an `Authority`. A
service exchanges its caller's run, rules and budget for its own (`ActiveRun.passed_on`).
"""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from ...base.ids import PLAN_RULES, PLAN_SETTING
from ..envelope import Envelope
from ..new_message import PRIORITY, NewMessage
from .sessions import DATA_LABEL, is_served_apart

Labels = tuple[tuple[str, str], ...]


class Sent(Protocol):
    """The fields in which a durable message, new or stored, has its sender's authority."""

    @property
    def tenant(self) -> str: ...
    @property
    def run(self) -> str: ...
    @property
    def budget(self) -> str: ...
    @property
    def session(self) -> str: ...
    @property
    def untrusted(self) -> str: ...
    @property
    def priority(self) -> str: ...


class Authority(msgspec.Struct, frozen=True, gc=False):
    """The restrictions under which a piece of work acts, and under which all work that it starts acts too."""

    tenant: str = ""
    credential: str = ""
    run: str = ""
    budget: str = ""
    session: str = ""
    labels: Labels = ()

    @staticmethod
    def of(work: Envelope, run: str = "", session: str = "") -> Authority:
        """Return the authority of the work that handles an envelope. `run` and `session` apply if the envelope has none."""
        return Authority(
            work.tenant,
            work.credential,
            work.run or run,
            work.budget,
            work.conversation or session,
            work.labels,
        )

    @staticmethod
    def of_message(sent: Sent, credential: str, rules: str = "", data: str = "") -> Authority:
        """Return the authority of a durable message, with the present values of its credential, rules and declared labels."""
        labels: Labels = ()
        if sent.untrusted or rules or data or sent.priority:
            given = (PLAN_SETTING, sent.untrusted), (PLAN_RULES, rules), (DATA_LABEL, data)
            labels = tuple(label for label in (*given, (PRIORITY, sent.priority)) if label[1])
        return Authority(sent.tenant, credential, sent.run, sent.budget, sent.session, labels)

    def for_start(self, agent: str, run: str, rules: str) -> Authority:
        """Return the authority of `on_start` and `on_stop`, for an agent of `run` whose plan has these `rules`.

        Both serve all callers of the agent, so they get no person and no declared labels from the first one. An agent that the
        conversations of a service share gets no session either: what it reads at its start labels the whole run.
        """
        labels = [label for label in self.labels if label[0] == PLAN_SETTING]
        labels += [(PLAN_RULES, rules)] if rules else []
        session = self.session if is_served_apart(agent) else ""
        return Authority(self.tenant, "", run, self.budget, session, tuple(labels))

    def message(
        self,
        sender: str,
        recipient: str,
        payload: bytes,
        capability: str,
        key: str,
        priority: str = "",
        **more: Any,
    ) -> NewMessage:
        """Return a durable message with this authority. `more` has its other fields. The broker finds the rules by the run."""
        labels = dict(self.labels)
        return NewMessage(
            sender,
            recipient,
            payload,
            capability,
            key,
            self.tenant,
            self.credential,
            self.run,
            self.budget,
            session=self.session,
            untrusted=labels.get(PLAN_SETTING, ""),
            data=labels.get(DATA_LABEL, ""),
            priority=priority or labels.get(PRIORITY, ""),
            **more,
        )

    def envelope(
        self,
        id: str,
        kind: int,
        sender: str,
        recipient: str,
        capability: str,
        payload: bytes,
        sequence: int = 0,
        deadline: float = 0.0,
        origin: str = "",
        idempotency_key: str = "",
        causation: str = "",
        trace: str = "",
        chain: tuple[str, ...] = (),
        incarnation: int = 0,
        answers: bytes = b"",
        deadline_max: float = 0.0,
        for_model: bool = False,
    ) -> Envelope:
        """Return an envelope with this authority."""
        return Envelope(
            id,
            kind,
            sender,
            recipient,
            capability,
            payload,
            sequence,
            deadline,
            origin,
            self.run,
            self.budget,
            idempotency_key,
            self.session,
            causation,
            trace,
            self.credential,
            self.tenant,
            chain,
            self.labels,
            incarnation,
            answers,
            0,  # log_level
            deadline_max,
            for_model,
        )

    def fields(self, *labels: tuple[str, str]) -> dict[str, Any]:
        """Return this authority as keywords for `Cell.request`. `labels` come last, since the label of approvals must."""
        return {
            "tenant": self.tenant,
            "credential": self.credential,
            "run": self.run,
            "budget": self.budget,
            "conversation": self.session,
            "labels": (*self.labels, *labels),
        }
