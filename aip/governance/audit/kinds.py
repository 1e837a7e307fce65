"""The kinds of the entries that AIP writes to the audit log, so that a filter can refuse a misspelt one."""

# A kind is a family, a dot and an event, such as `effect.done`. `kill` and `messages` are also kinds by themselves.
EVENTS = {
    "agent": """announced blocked_loop failed fenced hand_over_timeout label_cleared on_failure_failed start_failed
        started stop_failed took_over withdrawn""",
    "approval": "asked decided used void withdrawn",
    "artifacts": "not_swept swept",
    "audit": """archived disputed dropped erased gap index_failed messages_not_kept not_compressed
        not_signed segment""",
    "backup": "failed handed_over not_recorded written",
    "bank": "credit decided promise_broken sale sale_repeated stake transfer",
    "border": "refused unheard",
    "budget": "not_settled sums",
    "cell": "killed_blocked killed_by_order not_adopted outlived_order outlived_sigkill task_failed",
    "clean_up": "begun done failed",
    "clock": "off",
    "code": "removed trusted",
    "consensus": """majority_held majority_lost member_added member_promoted member_removed not_repaired
        not_replicated""",
    "conversation": "read searched",
    "conversations": "erased expired",
    "council": "decided equivocation made not_started view_changed voted",
    "credential": "issued revoked unbound",
    "deployment": "changed pinned unpinned",
    "disk": "freed full",
    "effect": """begun connectors connectors_refused done failed in_doubt kept refused resolution_void
        resolved unknown unrecorded""",
    "event": "claimed released",
    "files": "expired",
    "gate": "opened",
    "gateway": "refused",
    "guard": "ended started",
    "home": "not_sealed restored sealed settled",
    "keys": "dealing dealt failed holder_lied recovered recovery_dealt signing",
    "kill": "lifted",
    "lease": "not_renewed renewed",
    "login": "granted revoked",
    "mail": "sent",
    "mentions": "erased",
    "message": "refused states waits_in_inbox",
    "messages": "dismissed retried",
    "node": "asked attested cannot_visit joined leaving left lost not_asked refused visits_again",
    "notify": "failed given_up not_read told",
    "once": "acted held release_void released retired shown unacted",
    "person": "erased",
    "platform": "cut_off",
    "policy": "activated fault not_taken rejected rolled_back",
    "process": "ended killed_blocked killed_by_ray recycled start_failed started task_failed",
    "project": "changed made removed",
    "question": "answered",
    "registry": "lease_expired",
    "restored": "decided",
    "retention": "failed overdue",
    "role": "granted removed",
    "rule": "logged sums",
    "run": """agents_forgotten cancel decide ended evidence_lost history_unreadable not_started pause
        recoded redo refused release removed resolve resolved resume retry rollback_waits rolled_back
        old_release_ended tasks_added update_failing updated""",
    "schedule": "not_started paused removed resumed started trouble",
    "secret": "removed set",
    "service": "forgetting_void forgotten",
    "settings": "changed invalid not_kept refused",
    "site": "alone heard",
    "slots": "not_given",
    "speaker": "refused",
    "stranded": "decided",
    "supervisor": "escalated gave_up",
    "tell": "failed lost",
    "tool": "repeated",
    "transcript": "not_filed redone",
    "transcripts": "erased",
    "ungoverned": "passed refused",
    "upgrade": "done judged taken_back waits",
    "webhook": "failed given_up told",
}
KINDS = tuple(f"{family}.{event}" for family, events in EVENTS.items() for event in events.split())
OF_AGENTS = "note."  # An agent's code names the rest of such a kind, with `ctx.note`.


def is_known(prefix: str) -> bool:
    """Return whether an entry may have a kind that begins with `prefix`."""
    return prefix.startswith(OF_AGENTS) or any(kind.startswith(prefix) for kind in (*KINDS, OF_AGENTS))
