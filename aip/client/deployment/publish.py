"""Publishes a plan as an agent type, so that each call starts a run of the plan (`aip.actors.published_plan`).

A plan is published under its name. A new version replaces the previous one; runs in progress keep their version.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aip.actors.published_plan import templates
from aip.actors.records.deployed_types import TypeRecord
from aip.actors.records.plan_releases import release_rules
from aip.actors.records.run_spec import folder, write_spec

from ...base.ids import OWN_CODE, capability_name, plain_type, project_of
from ...base.system.private_file import remove_path
from ...errors import NotFound, UsageError
from ...orchestration.parse import parse
from ...orchestration.plan import Plan
from ...results.deployment import PublishedRow
from ...storage.settings import DEFAULT_LIMITS
from .build import PUBLISHED_PLAN, prepare, read_plan, single_own
from .keyed_agents import continue_keyed_agents

if TYPE_CHECKING:
    from ..connection import Connection

NAME_CHARS_MAX = 54  # An agent type has up to 63 characters, of which 9 identify the version.
Json = dict[str, Any]


def publish(platform: Connection, plan_path: Path, by: str, density: int) -> PublishedRow:
    """Check a plan, pack its code and publish it. Raises `PlanInvalid`, or `UsageError` if its name is taken."""
    home, source = platform.home, read_plan(plan_path)
    plan = parse(source, str(plan_path), DEFAULT_LIMITS)
    if plan.serves:
        raise UsageError(
            f"{plan.name} cannot be published: it has no tasks that a call could run",
            hint=f"start it as a service, so that clients can call its agents: aip submit {plan_path}",
        )
    _check_name(plan.name)
    types = _types(platform)
    taken = [record for record in types if plain_type(record.name) == plan.name and not record.in_plans_only]
    if any("published" not in record.manifest for record in taken):
        raise UsageError(
            f"the plan's name is taken: there is an agent {plan.name!r} already",
            hint="change metadata.name in the plan",
        )
    template = prepare(home, source, str(plan_path), plan_path.resolve().parent, None, by=by, density=density)
    continue_keyed_agents(platform, template)
    write_spec(templates(home), template)
    release_rules(home, template)
    published = {"plan": plan.name, "template": template.run, "by": by, "at_s": time.time()}
    manifest = {**manifest_of(plan), "published": published}
    config = {"template": template.run, "folder": str(Path.cwd()), "manifest": manifest}
    pool = single_own(plan.name, PUBLISHED_PLAN, config)
    manifests = dict.fromkeys(pool.types, manifest)
    platform.get(platform.orchestrator.declare_pool(spec=pool, manifests=manifests))
    for record in taken:
        _retract(platform, record)
    return _shown(manifest)


def _check_name(name: str) -> None:
    if len(name) > NAME_CHARS_MAX or capability_name(name).startswith(OWN_CODE):
        raise UsageError(
            f"a plan cannot be published as {name!r}",
            hint=f"choose a metadata.name of up to {NAME_CHARS_MAX} characters that does not start with `{OWN_CODE}`",
        )


def published(platform: Connection) -> list[PublishedRow]:
    """List the published plans, sorted by name."""
    return [_shown(kind.manifest) for kind in sorted(_published(platform), key=lambda kind: kind.name)]


def unpublish(platform: Connection, name: str) -> PublishedRow:
    """Withdraw a published plan; runs in progress continue. Raises `NotFound`."""
    records = [record for record in _published(platform) if record.manifest["published"]["plan"] == name]
    if not records:
        raise NotFound(f"there is no published plan {name[:80]!r}", hint="see `aip plan published`")
    for record in records:
        _retract(platform, record)
    return _shown(records[-1].manifest)


def _retract(platform: Connection, published: TypeRecord) -> None:
    platform.get(platform.registry.retract(name=published.name))
    template = published.manifest["published"]["template"]
    with suppress(OSError):
        remove_path(folder(templates(platform.home), template))


def _types(platform: Connection) -> list[TypeRecord]:
    """Return the agent types of the default project."""
    types = platform.get(platform.registry.manifests())
    return [record for record in types if not project_of(record.name)]


def _published(platform: Connection) -> Iterator[TypeRecord]:
    return (record for record in _types(platform) if "published" in record.manifest)


def manifest_of(plan: Plan) -> Json:
    """Describe the plan as an agent with one capability, which takes the plan's inputs and returns its outputs."""
    properties = {
        name: spec.schema
        if spec.required or spec.default is None
        else {**spec.schema, "default": spec.default}
        for name, spec in plan.inputs.items()
    }
    takes = {
        "type": "object",
        "properties": properties,
        "required": [name for name, spec in plan.inputs.items() if spec.required],
        "additionalProperties": False,
    }
    gives = {
        "type": "object",
        "properties": {name: {} for name in plan.outputs},
        "required": list(plan.outputs),
    }
    doc = plan.description or f"Run the plan {plan.name}."
    return {
        "type": plan.name,
        "doc": doc,
        "reentrant": True,
        "open_ended": False,
        "config": None,
        "capabilities": {
            capability_name(plan.name): {
                "doc": doc,
                "kind": "async",
                "cost": {},
                "input": takes,
                "output": gives,
            }
        },
    }


def _shown(manifest: Mapping[str, Any]) -> PublishedRow:
    [(capability, described)] = manifest["capabilities"].items()
    record = manifest["published"]
    return {
        "plan": record["plan"],
        "tool": capability,
        "description": described["doc"],
        "inputs": described["input"],
        "by": record["by"],
        "at_s": record["at_s"],
    }
