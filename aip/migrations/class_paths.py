"""Finds those of AIP's classes that stored data names by an earlier module.

Pools and plans name agent classes as `module:Class`. Transcripts and states name the classes of values and exceptions likewise.
"""

# The present module of each class, by the path that a release has stored.
MOVED = {
    # Agents.
    "actors.sandboxed:Sandboxed": "aip.actors.sandboxed",
    "actors.sandboxed:SandboxedReentrant": "aip.actors.sandboxed",
    "aip.actors.cell.rehearsal.sandbox:Rehearsed": "aip.actors.cell.rehearsal.confinement",
    "aip.workspace.agent:Workspace": "aip.compute.workspace.agent",
    # Exceptions that can be raised in a turn. A transcript records their classes, also as causes.
    "actors.local_policy:UnknownObligation": "aip.actors.guard.local_policy",
    "actors.peers:NotOpen": "aip.actors.ipc.peers",
    "actors.principal:OtherProject": "aip.actors.guard.principal",
    "actors.sandboxed:SandboxDown": "aip.actors.sandboxed",
    "aip.actors.local_policy:UnknownObligation": "aip.actors.guard.local_policy",
    "aip.actors.peers:NotOpen": "aip.actors.ipc.peers",
    "aip.actors.principal:OtherProject": "aip.actors.guard.principal",
    "aip.actors.sales:PriceTooHigh": "aip.actors.bank.sales",
    "aip.actors.stakes:OfferClosed": "aip.actors.bank.stakes",
    "aip.actors.stakes:PromiseBroken": "aip.actors.bank.stakes",
    "aip.adapters.turn_limits:NotRun": "aip.adapters.calls.turn_limits",
    "aip.adapters.turn_loop:CutOff": "aip.adapters.calls.turn_loop",
    "aip.adapters.turn_loop:LoopBlocked": "aip.adapters.calls.turn_loop",
    "aip.at_rest.sealing:HomeKeyNeeded": "aip.storage.at_rest.sealing",
    "aip.canonical_json:NotCanonical": "aip.base.formats.canonical_json",
    "aip.council.messages:NotProven": "aip.consensus.council.messages",
    "aip.formats.canonical_json:NotCanonical": "aip.base.formats.canonical_json",
    "aip.formats.json_schema:SchemaUnusable": "aip.base.formats.json_schema",
    "aip.formats.pattern:PatternUnusable": "aip.base.formats.pattern",
    "aip.formats.text_file:NotText": "aip.base.formats.text_file",
    "aip.governance.effects.keeping:NotTaken": "aip.governance.effects.store_and_forward",
    "aip.json_schema:SchemaUnusable": "aip.base.formats.json_schema",
    "aip.notifications:NotDelivered": "aip.runtime.notifications",
    "aip.pattern:PatternUnusable": "aip.base.formats.pattern",
    "aip.projects.project:KeyRefused": "aip.governance.projects.project",
    "aip.projects.quota:QuotaExceeded": "aip.governance.projects.quota",
    "aip.runtime.credential:CredentialInvalid": "aip.runtime.guard.credential",
    "aip.runtime.disk:JournalHeld": "aip.runtime.journal.disk",
    "aip.runtime.frame_auth:SenderNotAllowed": "aip.runtime.delivery.frame_auth",
    "aip.runtime.journal:DiskFull": "aip.runtime.journal.log",
    "aip.runtime.journal:JournalFailed": "aip.runtime.journal.log",
    "aip.runtime.peer_identity:PeerNotAuthenticated": "aip.runtime.delivery.peer_identity",
    "aip.runtime.placement:NoCell": "aip.runtime.delivery.placement",
    "aip.runtime.playback:NotReplayed": "aip.runtime.durable.playback",
    "aip.runtime.recorder:StepsDiverged": "aip.runtime.transcripts.transcript",
    "aip.runtime.recorder:TooManySteps": "aip.runtime.transcripts.transcript",
    "aip.runtime.router:Overtaken": "aip.runtime.delivery.router",
    "aip.runtime.step_log:StepsErased": "aip.runtime.transcripts.step_log",
    "aip.runtime.step_log:StepsLost": "aip.runtime.transcripts.transcript",
    "aip.runtime.step_log:Superseded": "aip.runtime.transcripts.transcript",
    "aip.text_file:NotText": "aip.base.formats.text_file",
    "aip.workspace.stored:WorkspaceFull": "aip.compute.workspace.stored",
    "aip.workspace.tree:WrongCall": "aip.compute.workspace.tree",
}


def current(path: str) -> str:
    """Return the present path of a class that is given as `module:Class`."""
    return f"{MOVED[path]}:{path.partition(':')[2]}" if path in MOVED else path
