"""The table of behaviours: what each `apiVersion` means.

    if turn.behaviours.errors_are_final: ...

A behaviour is a row, and a version is a column. Code asks for the row that it depends on, and never compares a version's name.
Each version extends the one before it, as with Rails' `load_defaults`. Rows are no feature switches: no setting selects one.

A change that would break a right program gets a row. Its default is the behaviour of the oldest version, and the newest version
sets the other value. A released version never changes. docs/reference/aip-v1.md prints the table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

# Stored records have this type, so that a release refuses the record of a version that it lacks.
ApiVersion = Literal["aip/v1", "aip/v2", "aip/v3"]


def _row(sentence: str, *, oldest: bool = False) -> bool:
    return field(default=oldest, repr=False, metadata={"doc": sentence})


@dataclass(frozen=True, slots=True)
class Behaviours:
    """The behaviours of one `apiVersion`. The sentence of each row says what happens where it is true."""

    version: ApiVersion  # The name, for records and messages.

    # Replay
    infers_steps: bool = _row(
        "AIP reads the source to tell which step, effect or call is which, and whether an equal one is a retry.",
        oldest=True,
    )
    replays_strictly: bool = _row(
        "A replay stops if the code skips, replaces or reorders a recorded step without declaring the change."
    )
    declares_state: bool = _row(
        "Durable code changes its agent only through `State` and `ctx.update`, not through attributes or checkpoints."
    )
    declares_contexts: bool = _row(
        "A replay restores only the fields of a framework's context, and a chat keeps only those with `aip.Kept`."
    )
    misuse_is_final: bool = _row(
        "A turn that has broken a rule of durable code fails, even if it catches the error."
    )
    timeouts_outlast_waits: bool = _row(
        "A time-out around a wait keeps its deadline, and does not start again with each attempt."
    )
    cancels_called_work: bool = _row(
        "Work that gives up a call also cancels the durable work that the call has started."
    )

    # Effects and keys
    errors_are_final: bool = _row(
        "An effect that raises anything but `EffectFailed` is in doubt, and does not run again by itself."
    )
    effects_compare_arguments: bool = _row(
        "An effect's record holds a digest of its function and arguments, which a repeat must match."
    )
    framework_tools_are_effects: bool = _row(
        "A framework's tool runs at most once, unless `repeat_framework_tools` lists it."
    )
    refuses_method_calls: bool = _row(
        "A capability with an effect or an approval cannot be called as a plain method."
    )
    logs_acts: bool = _row(
        "Work that is not durable keeps a log of its acts, so that a further attempt does not repeat them."
    )
    messages_keep_client_keys: bool = _row(
        "A client's idempotency key names the same work in a message as in a call."
    )
    replicas_share_effects: bool = _row("All replicas of an agent share the records of its effects.")
    keys_bind_arguments: bool = _row(
        "A client's idempotency key that comes again with other arguments is refused; "
        "older versions return the first result, and aip/v2 warns."
    )
    mcp_tools_are_effects: bool = _row(
        "An MCP tool is an effect unless its server's `safe` lists it, and its errors are final by default."
    )
    outside_agents_are_effects: bool = _row(
        "A call of an outside A2A agent is an effect unless its `safe` lists the skill; older versions warn."
    )
    holds_repeated_calls: bool = _row(
        "A model's second equal call in a turn needs an approval before it acts, unless the tool declares that it may repeat."
    )
    holds_resumed_nodes: bool = _row(
        "A tool or an effect that a resumed node of a graph repeats needs an approval."
    )
    refuses_compensated_keys: bool = _row(
        "In a task with `compensate`, a key that would outlast the compensation is refused."
    )
    rules_name_effect_arguments: bool = _row(
        "An effect is refused if a rule on it reads `args.NAME`, and its own `NAME` is not the call's; older versions warn."
    )
    refuses_second_updates: bool = _row(
        "An update is refused if it follows an effect that other work has made and booked; older versions warn."
    )
    refuses_second_callers: bool = _row(
        "An effect is refused if two agents make an equal call of it under one client's key; aip/v2 runs it once, and warns."
    )
    sums_bind_approvals: bool = _row(
        "An approval is bound to the sums that its approver saw, also in a plan without rules."
    )

    # Agents
    chats_show_own_messages: bool = _row(
        "The answer to a message that an agent sends to itself from a chat appears in that chat."
    )
    separates_children: bool = _row("Agents of different types with the same key spawn different children.")
    refuses_outside_addresses: bool = _row(
        "A service's agent cannot use an address that would reach a namesake outside the service."
    )
    tools_follow_pydantic: bool = _row(
        "A model's tool call gets its own copy of mutable defaults, and a result with pydantic's field aliases."
    )
    shares_embedding_models: bool = _row(
        "An OpenAI client with the environment's key gets its embeddings from the plan's model of that name."
    )
    continues_called_work: bool = _row(
        "A client's call of a durable capability that has acted goes on by itself after a crash; older versions list it."
    )
    refuses_lossy_arguments: bool = _row(
        "An argument is refused if its pydantic model would drop one of its fields, or if it may have been sent as another class."
    )
    refuses_shared_memories: bool = _row(
        "A named memory in a chat needs `per_person: false`, since all people share it; older versions warn."
    )
    refuses_writes_to_code: bool = _row(
        "Every write into the deployed copy of the project is refused, not only an effect's write to a project file."
    )

    # Plans
    has_safe_defaults: bool = _row(
        "A setting that the plan omits has its strict default, as for `ungoverned`, `untrusted` and a trigger's `role`."
    )
    llm_agents_follow_plan: bool = _row("An `LLMAgent` has the version and the settings of its plan.")
    built_in_agents_follow_plan: bool = _row(
        "Tool servers, A2A agents, offers, records and workspaces have the version of their plan, and not `aip/v1`."
    )
    rules_bind_child_runs: bool = _row(
        "A plan's rules also bind the runs of its tasks and schedules, and the agents that its agents spawn."
    )
    refuses_dead_settings: bool = _row(
        "A rules file that the plan does not name, or a trigger's filter that never matches, is an error."
    )
    retries_keep_effects: bool = _row(
        "A retry keeps the records of effects, and a further attempt of a task resumes its child run."
    )
    checks_updates: bool = _row(
        "An update plays waiting work back first, and is refused if it would break any."
    )
    refuses_unbound_schedules: bool = _row(
        "A scheduled plan that lacks its service's budget, data label or `untrusted` setting is refused; older versions warn."
    )
    refuses_batches_by_hand: bool = _row(
        "A plan that a service with rules schedules runs only through that schedule; older versions warn."
    )
    refuses_twins: bool = _row(
        "The address of a class never reaches an agent outside the service that has it, as during a pause."
    )

    # Deployments
    refuses_hidden_modules: bool = _row(
        "An application does not start if it imports another module in place of the one beside its plan; older versions warn."
    )
    keeps_business_keys: bool = _row(
        "An update, an upgrade or a release that removes a `once_per`, or replaces it, as by a new name, is refused. "
        "A failing update that has added one is not rolled back."
    )
    holds_unfit_releases: bool = _row(
        "An application's release that would stop waiting work fails `aip plan check`, and does not take over "
        "while the running release has workers; aip/v2 warns."
    )
    holds_copies: bool = _row(
        "A copy of the service's database starts with its work held and its schedules and triggers paused, "
        "also if the state has no name; older versions warn."
    )


_V1 = Behaviours("aip/v1")
_V2 = replace(
    _V1,
    version="aip/v2",
    infers_steps=False,
    replays_strictly=True,
    declares_state=True,
    declares_contexts=True,
    misuse_is_final=True,
    timeouts_outlast_waits=True,
    cancels_called_work=True,
    errors_are_final=True,
    effects_compare_arguments=True,
    framework_tools_are_effects=True,
    refuses_method_calls=True,
    logs_acts=True,
    messages_keep_client_keys=True,
    replicas_share_effects=True,
    sums_bind_approvals=True,
    chats_show_own_messages=True,
    separates_children=True,
    refuses_outside_addresses=True,
    tools_follow_pydantic=True,
    shares_embedding_models=True,
    refuses_writes_to_code=True,
    has_safe_defaults=True,
    llm_agents_follow_plan=True,
    rules_bind_child_runs=True,
    refuses_dead_settings=True,
    retries_keep_effects=True,
    checks_updates=True,
)
_V3 = replace(
    _V2,
    version="aip/v3",
    keys_bind_arguments=True,
    continues_called_work=True,
    refuses_lossy_arguments=True,
    refuses_shared_memories=True,
    refuses_unbound_schedules=True,
    refuses_batches_by_hand=True,
    refuses_twins=True,
    refuses_hidden_modules=True,
    keeps_business_keys=True,
    mcp_tools_are_effects=True,
    outside_agents_are_effects=True,
    holds_repeated_calls=True,
    holds_resumed_nodes=True,
    refuses_compensated_keys=True,
    refuses_second_updates=True,
    refuses_second_callers=True,
    rules_name_effect_arguments=True,
    built_in_agents_follow_plan=True,
    holds_unfit_releases=True,
    holds_copies=True,
)

VERSIONS: dict[str, Behaviours] = {behaviours.version: behaviours for behaviours in (_V1, _V2, _V3)}
UNSTATED = _V1  # Code and records that name no version have the oldest one.


def newest(*given: Behaviours) -> Behaviours:
    return max((UNSTATED, *given), key=list(VERSIONS.values()).index)


def stated_in(record: Mapping[str, object], default: Behaviours = UNSTATED) -> Behaviours:
    """Return the version that a manifest or an exported attempt states. User code may have written any value there."""
    return VERSIONS.get(str(record.get("api_version")), default)


def statement(behaviours: Behaviours) -> dict[str, str]:
    """Return the entries with which a manifest states a version. The oldest version needs none."""
    return {} if behaviours is UNSTATED else {"api_version": behaviours.version}


def flagged(is_explicit: object) -> Behaviours:
    """Return the behaviours of a record from the time of two versions, whose flag `is_explicit` told them apart."""
    return _V2 if is_explicit else _V1


def hashed_fields(behaviours: Behaviours) -> dict[str, Any]:
    """Return the fields with which a pool records its version. They are hashed into addresses, so they must never change."""
    flag = {} if behaviours is _V1 else {"is_explicit": True}
    return flag if behaviours is _V2 else flag | statement(behaviours)
