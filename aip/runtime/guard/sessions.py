"""Computes the session that a piece of work belongs to.

*Data labels* describe the data that work has read, such as `untrusted`. All work in one *session* shares its data labels
(`aip/governance/session_labels.py`).

    work                                        its session
    a run with tasks                            one for the whole run
    a person's call to a service                one for each called address; if that ends in `/any`, also one for each person
    a person's call to an agent outside a run   one for that agent, across all versions of its code
    work caused by any of the above             the session of its cause, through any number of agents (`Envelope.conversation`)

Some data labels are stored for a service's whole run, and apply to all conversations of the service. An example is a label that
a shared agent got at its start. If a session's name begins with a run's id, the session ends with that run. The labels of
a service's states go on to its next run, as the states do (`actors/runs/service_end.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from ...base.ids import (
    ANY,
    PLAN_RULES,
    PLAN_SETTING as PLAN_SETTING,
    RUN,
    base_type,
    is_standing,
    name_in_plan,
    plain_type,
    unversioned,
)
from ..envelope import Envelope
from .conversations import conversation_owner
from .credential import person_of

DATA_LABEL = "data"  # The envelope label that carries data labels, such as `data: secret,pii`.
UNTRUSTED = "untrusted"  # The label of text that an outsider may have written.
# A service sets this envelope label when it forwards a one-way message from an agent. Without the label, the message would look
# like a person's call.
RELAYED = "aip.relayed"
# An envelope label for a chat turn. It lists the earlier turns on other branches of the conversation, each by its `turn_mark`.
REPLACED = "aip.replaced"
# These end the names of the sessions that hold the labels of an agent's attributes, and of its module's globals.
OF_STATE, OF_MODULE = " state", " module"
_CLIENT = "client/"
AGENTS_MAX = 10_000  # The size of the cache of agents' session names.

agent_session = lru_cache(AGENTS_MAX)(unversioned)


class Sessions(NamedTuple):
    own: tuple[str, ...]  # The sessions that receive the labels of the data that the work reads.
    wider: tuple[str, ...] = ()  # Enclosing sessions, whose labels also apply to the work.


def declared_data(labels: Mapping[str, str]) -> list[str]:
    """Return the data labels among the labels of a plan, a task or a message."""
    return [label for label in labels.get(DATA_LABEL, "").split(",") if label]


def with_data(labels: Mapping[str, str], more: Sequence[str]) -> Mapping[str, str]:
    """Return the labels of a message with the data labels `more` added."""
    return (
        {**labels, DATA_LABEL: ",".join(dict.fromkeys((*declared_data(labels), *more)))} if more else labels
    )


def sessions_of(envelope: Envelope) -> Sessions:
    """Return the sessions of a message's sender."""
    conversation, run = envelope.conversation, envelope.run
    if run:
        return Sessions((conversation,), (run,)) if conversation not in ("", run) else Sessions((run,))
    first = envelope.chain[0] if envelope.chain else envelope.sender
    if first.startswith(_CLIENT):  # A gateway is one client for many people, so add the person to the name.
        return Sessions((conversation or f"{first} {person_of(envelope.credential)}".rstrip(),))
    agent = agent_session(first)
    # Older releases stored data labels under the agent's versioned address (`first`), so read the labels stored there too.
    return Sessions((conversation, agent) if conversation else (agent,), (first,))


def served_session(call: Envelope, run: str) -> str:
    """Return the name under which data labels are stored for a call that the service `run` forwards to one of its agents."""
    if call.conversation or call.run or not call.sender.startswith(_CLIENT):
        return sessions_of(call).own[0]
    if conversation_owner(call.recipient):  # A person's chat outlasts the run, so omit the run's id.
        return unversioned(call.recipient)
    key = call.recipient.partition("/")[2]
    person = person_of(call.credential) if key == ANY else ""
    return f"{run}/{base_type(call.recipient)}/{key} {person}".rstrip()


def is_served_apart(agent: str) -> bool:
    """Whether an agent of a run works for one conversation only."""
    return not is_standing(agent) and agent.partition(":")[2] not in ("", ANY)


def state_session(agent: str) -> str:
    """Return the name under which the data labels of an agent's checkpointed state, such as a chat history, are stored."""
    run, _, name = agent.partition("/")[2].partition(".")
    return f"{run}/{name}" if RUN.match(run) else unversioned(agent)


def agent_name(agent: str) -> str:
    """Return an agent's name for the origin of a label. It lacks the key, which may name a person."""
    return name_in_plan(agent) or plain_type(agent)


def in_state_of(agent: str) -> str:
    """Return the origin of a label that work inherits from an agent."""
    return f"the state of the agent {agent_name(agent)}"


def kept_sessions(service: str) -> str:
    """Return the prefix of the sessions that keep the labels of a service's states between its runs. `service` is its pool."""
    return f"service:{service}/"


def turn_mark(message: str) -> str:
    """Return a short id for a chat turn, unique within its conversation: the random suffix of the message id `message`."""
    return message[-8:]


def plan_rules(envelope: Envelope) -> str:
    """Return the label that identifies the rules of the message's plan, or "" if there is none."""
    for name, value in envelope.labels:
        if name == PLAN_RULES:
            return value
    return ""


def plan_setting(envelope: Envelope) -> str:
    """Return how the message's plan handles untrusted data (its `untrusted` setting).

    The value is `approval` with a list of approvers, `deny`, or "" if the plan has no such setting.
    """
    for name, value in envelope.labels:
        if name == PLAN_SETTING:
            return value
    return ""
