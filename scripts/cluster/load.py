"""Clients that call agents all the time, and check that no answer is lost."""

from __future__ import annotations

import threading
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any, Protocol

from lab import Broken, Refused

TIMEOUT_S = 10.0
LATE_S = 3.0  # Past its deadline, on a machine with two busy cores.
PAUSE_S = 0.1


class Caller(Protocol):
    def call(self, target: str, capability: str, timeout_s: float, /) -> Any:
        """The agent's answer. Raises `Refused`."""


@dataclass(frozen=True, slots=True)
class Asked:
    agent: str
    began_s: float
    took_s: float
    outcome: str  # The host that answered, or the code of the error.
    count: int = 0
    text: str = ""  # Of the error.

    @property
    def is_answered(self) -> bool:
        return self.count > 0


class Load:
    """One thread for each agent, with one call after the other."""

    def __init__(self, client: Caller, agents: list[str]) -> None:
        self._client = client
        self._ends = threading.Event()
        self.asked: list[Asked] = []
        self._threads: list[threading.Thread] = []
        for agent in agents:
            self.add(agent)

    def add(self, agent: str) -> None:
        self._threads.append(threading.Thread(target=self._run, args=(agent,), daemon=True))
        self._threads[-1].start()

    def _run(self, agent: str) -> None:
        while not self._ends.wait(PAUSE_S):
            began_s = time.monotonic()
            try:
                answer = self._client.call(agent, "add", TIMEOUT_S)
            except Broken:
                return  # The client ended with the host that it was on.
            except Refused as error:
                outcome, count, text = error.code, 0, str(error)
            else:
                outcome, count, text = answer["host"], answer["count"], ""
            self.asked.append(Asked(agent, began_s, time.monotonic() - began_s, outcome, count, text))

    def end(self) -> None:
        self._ends.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S + 5 * LATE_S)

    def answered_since(self, when_s: float, agents: list[str]) -> bool:
        """Whether each of these agents has answered a call that began after this."""
        return set(agents) <= {one.agent for one in self.asked if one.is_answered and one.began_s > when_s}

    def first_answer_s(self, agent: str, when_s: float) -> float:
        """The time of this agent's first answer to a call that began later."""
        answers = (
            one for one in self.asked if one.agent == agent and one.is_answered and one.began_s > when_s
        )
        return min(one.began_s + one.took_s for one in answers)

    def outcomes(self, when_s: float) -> dict[str, int]:
        """The outcomes of calls that began later, by host or by error code."""
        return dict(Counter(one.outcome for one in self.asked if one.began_s > when_s).most_common())

    def errors(self, agents: list[str]) -> dict[str, int]:
        return dict(Counter(one.outcome for one in self.asked if one.agent in agents and not one.is_answered))

    def without_one_end(self) -> list[str]:
        """Calls that broke D1: with an untyped error, an end long after the deadline, or no end (a thread still waits)."""
        found = [one.outcome for one in self.asked if one.outcome.startswith("untyped.")]
        found += [
            f"{one.outcome} after {one.took_s:.1f} s" for one in self.asked if one.took_s > TIMEOUT_S + LATE_S
        ]
        return found + ["no end" for thread in self._threads if thread.is_alive()]

    def lost(self) -> dict[str, Any]:
        """Agents that lost a count, or answered one twice: each is called once more now."""
        found = {}
        for agent in sorted({one.agent for one in self.asked}):
            counts = [one.count for one in self.asked if one.agent == agent and one.is_answered]
            knows = self._client.call(agent, "count", 60.0)["count"]
            if knows < max(counts, default=0) or len(counts) != len(set(counts)):
                found[agent] = {
                    "answered": max(counts),
                    "twice": len(counts) - len(set(counts)),
                    "knows": knows,
                }
        return found
