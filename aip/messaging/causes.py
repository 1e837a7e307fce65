"""The causes by which failed and stalled messages are grouped, so that a filter can refuse a misspelt one."""

from ..errors import UsageError

# The codes of all errors, by their first word. Most of their classes are in modules that a client does not import.
_CODES = {
    "a2a": "failed refused",
    "adapter": "failed guardrail interrupted loop_blocked misbehaved steps_exhausted unpriced",
    "agent": "failed output_invalid promise_broken",
    "aip": "error",
    "artifact": "storage_full",
    "audit": "held key_unsafe unverified unwritable",
    "bank": "not_balanced",
    "broker": "other_partition",
    "capability": "unknown",
    "cluster": "invalid not_launched",
    "consensus": "compacted log_broken no_member not_fetched not_now not_proposed out_of_step superseded",
    "effect": "call_refused failed in_doubt not_taken outage unanswered",
    "effects": "invalid",
    "event": "timeout",
    "expression": "failed invalid",
    "gate": "denied limit",
    "input": "declined needed table_invalid",
    "journal": "disk_full failed held",
    "llm": "bad_arguments budget_spent failed looped steps_exhausted",
    "market": "no_bids",
    "memory": "full",
    "model": """cut_off declined dimensions empty failed filtered garbage output_limit quota
        rate_limited rejected script_ended too_long unable unbounded unpriced unreachable
        unstructured""",
    "opa": "rejected",
    "payload": "content invalid malformed media_type payment too_deep too_large unreadable",
    "plan": "invalid invalid.methods invalid.no_method invalid.proposal missing",
    "platform": """not_ended unavailable unavailable.database unavailable.database.stalled unavailable.full
        unavailable.lease_lost unavailable.no_cell unavailable.no_majority unavailable.not_open
        unavailable.out_of_reach unavailable.too_few_holders unavailable.two_states
        unavailable.version unavailable.went_back unreachable""",
    "policy": "approval bundle_rejected engine_died error obligation timeout",
    "refused": """alone already_done approval attestation bank_full budget budget_not_drawn bulkhead_full
        call_limit chat_limit children circuit_open credential denied denied.approval effect
        effect_busy funds grant holder host key killed lease not_replayed opa payment person
        policy price project proof proof.council queue_full queue_full.approvals
        queue_full.timers quota rate registry_full reset role sender service_ended speaker stake
        stamp taken turn ungoverned webhook""",
    "release": "altered expired older too_large unreachable unsigned",
    "result": "expired",
    "sandbox": "broken_frame",
    "settings": "invalid",
    "state": "corrupt corrupt.not_verified from_later",
    "steps": "diverged erased limit lost",
    "tool": "failed login_failed login_needed server_down server_lost server_unusable",
    "undelivered": """agent_lost agent_lost.sandbox agent_lost.workspace cancelled deadline deadline.open deadlock export
        facilitator fenced mailbox_full no_thread not_handled notification overtaken settlement
        step_timeout superseded updates upgraded""",
    "user": """fence_changed home_key key_reused method not_canonical not_found port_taken
        recovery_share unavailable unavailable.extra unavailable.image unavailable.node
        unavailable.sandbox unavailable.sandbox_down usage usage.ambiguous_address
        usage.workspace usage.workspace.full""",
    "vote": "no_quorum undecided",
    "witness": "bad_request conflict inconsistent not_the_log refused unknown_log",
    "work": "clean_up_failed restored sleeping",
}
_WITHOUT_CODE = ("budget", "expired", "key", "outage", "pause")
CAUSES = (*_WITHOUT_CODE, *(f"{word}.{rest}" for word, rests in _CODES.items() for rest in rests.split()))


def is_known(cause: str) -> bool:
    """Return whether `cause` is empty, one of AIP's causes, or the beginning of one up to a dot."""
    return not cause or any(f"{known}.".startswith(f"{cause}.") for known in CAUSES)


def unknown(cause: str) -> UsageError:
    """Return the error for a cause that is not known, and that no listed message has."""
    related = [known for known in CAUSES if known.startswith(f"{cause.partition('.')[0]}.")]
    words = ", ".join(related or dict.fromkeys(known.partition(".")[0] for known in CAUSES))
    return UsageError(
        f"no message has failed with the cause {cause!r:.60}, and AIP has no error with that code",
        hint=f"`aip messages failed` lists the causes; they begin with {words}",
    )
