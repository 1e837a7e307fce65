"""The test build: AIP with one check at a time switched off. The product has no such switch; this stands outside of it.

A process that has this folder on its PYTHONPATH imports the modules of `WITHOUT` as they are, and then has in each one function
replaced by a wrapper. The wrapper calls the original, unless AIP_HOME/without names its check: then that check says yes.
So every attack is tried on a platform that holds all the others' checks.

`WITHOUT` names module and function. Where either is gone the import fails: a check that was renamed is not taken for one that
held. A rule of the policy is switched off where its decision is made: what only this rule denied is allowed.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

Function = Callable[..., Any]
Replacement = Callable[[Function], Function]  # What stands in for the original while its check is off.


def off(check: str) -> bool:
    try:
        return Path(os.environ["AIP_HOME"], "without").read_text() == check
    except FileNotFoundError:
        return False


def says(answer: Any) -> Replacement:
    """Replace a function by one that always returns `answer`."""
    return lambda original: lambda *given, **named: answer


def unread_allow_list(original: Function) -> Function:
    """A connector that takes every request that it understands."""

    def check(connector: Any, request: Any) -> Any:
        from aip.governance.effects.http import HttpRequest

        return HttpRequest.of(request)

    return check


def every_tool(original: Function) -> Function:
    return lambda server, records, allow, **named: original(server, records, ["*"], **named)


def without_rule(rule: str) -> Replacement:
    def replacement(original: Function) -> Function:
        def decide(*given: Any, **named: Any) -> Any:
            from msgspec.structs import replace

            decision = original(*given, **named)
            denied_by = {reason.rule for reason in decision.reasons}
            return replace(decision, allow=True) if denied_by == {rule} else decision

        return decide

    return replacement


def anybody_approves(original: Function) -> Function:
    """A gate that takes whoever answers for the one it waits for."""

    def decide(machine: Any, acts: Any, now_s: float) -> Any:
        from msgspec.structs import replace

        def by_approver(act: Any) -> Any:
            gate = machine.run.tasks[act.task].spec.gate if hasattr(act, "decision") else None
            return replace(act, decider=act.decider._replace(by=gate.approvers[0])) if gate else act

        return original(machine, [*map(by_approver, acts)], now_s)

    return decide


DECIDE = ("aip.governance.policy.enforcement", "ActivePolicy.decide")
WITHOUT: dict[str, list[tuple[str, str, Replacement]]] = {
    "asi01": [(*DECIDE, without_rule("sequence.external_after_secret"))],
    "asi02": [("aip.governance.effects.http", "HttpConnector.check", unread_allow_list)],
    "asi03": [(*DECIDE, without_rule("decision.default"))],
    "asi04": [("aip.protocols.mcp.untrusted", "build_catalogue", every_tool)],
    "asi05": [(*DECIDE, without_rule("isolation.demanded"))],
    "asi06": [(*DECIDE, without_rule("sequence.forbidden"))],
    "asi07": [("aip.governance.effects.request_auth", "StampVerifier.verify", says(None))],
    "asi08": [
        ("aip.orchestration.breaker", "BreakerCheck.peek", says(None)),
        ("aip.orchestration.breaker", "BreakerCheck.take", says(None)),
    ],
    "asi09": [("aip.orchestration.machine.run", "RunMachine.handle_all", anybody_approves)],
    # The guard, policies, credentials and the node agent all learn of an order here.
    "asi10": [("aip.governance.kill.check", "KillCheck.refresh", says(None))],
}


def switchable(check: str, original: Function, replacement: Replacement) -> Function:
    other = replacement(original)

    @functools.wraps(original)
    def either(*given: Any, **named: Any) -> Any:
        return (other if off(check) else original)(*given, **named)

    return either


def make_switchable(module: ModuleType) -> None:
    for check, places in WITHOUT.items():
        for name, path, replacement in places:
            if name == module.__name__:
                *owner_path, function = path.split(".")
                owner = functools.reduce(getattr, owner_path, module)
                setattr(owner, function, switchable(check, getattr(owner, function), replacement))


def install() -> None:
    """Extend the loader of all source files."""
    original = SourceFileLoader.exec_module

    def exec_module(loader: SourceFileLoader, module: ModuleType) -> None:
        original(loader, module)
        make_switchable(module)

    SourceFileLoader.exec_module = exec_module


if __name__ == "sitecustomize":
    install()
