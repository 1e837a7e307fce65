"""Keeps renamed modules importable under their former names, which older programs and stored data use.

For example, `import actors.cell` returns the module `aip.actors.cell` itself, so its classes are never duplicated. If a program
has its own `actors.py`, that file takes precedence.

A program may import `actors` before it imports `aip`. To support that, the wheel also installs this folder as the top-level
package `actors`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

# Modules that moved to another package under the same name: (former package, current package) -> modules.
_MOVED = {
    ("aip", "aip.base"): "formats former_names ids principals system",
    ("aip", "aip.client"): "deployment stored_task",
    ("aip", "aip.compute"): "workspace",
    ("aip", "aip.consensus"): "council",
    ("aip", "aip.governance"): "projects",
    ("aip", "aip.identity"): "threshold",
    ("aip", "aip.operations"): "backup cluster pod",
    ("aip", "aip.orchestration"): "rehearsals stored_runs",
    ("aip", "aip.storage"): "at_rest crypto settings stores",
    ("aip", "aip.storage.crypto"): "key_pair sealed_box",
    ("aip", "aip.base.formats"): "amounts canonical_json json_schema pattern spelling text_file uri_template",
    ("aip", "aip.runtime"): "backoff model_tools notifications terms",
    ("aip.models", "aip.runtime"): "window",
    ("aip", "aip.base.system"): "extras private_file",
    ("aip.actors", "aip.actors.bank"): "paid_calls sales slot_payments stakes",
    ("aip.actors", "aip.actors.base"): "metrics process supervisor",
    ("aip.actors", "aip.actors.broker"): "kept_effects webhooks",
    ("aip.actors", "aip.actors.cell"): "watchdog",
    ("aip.actors", "aip.actors.clients"): "client_cell waiting_calls",
    ("aip.actors", "aip.actors.guard"): "central_opa local_policy principal",
    ("aip.actors", "aip.actors.ipc"): "label_sync link peers platform_keys",
    ("aip.actors", "aip.actors.kill"): "headquarters",
    (
        "aip.actors",
        "aip.actors.records",
    ): "declarations deployed_types health live_settings membership name_resolution pool",
    (
        "aip.actors",
        "aip.actors.registry",
    ): "agent_directory reputation_records resource_updates seen_signatures",
    ("aip.actors", "aip.actors.retention"): "background_sealing",
    ("aip.actors", "aip.actors.root"): "leftovers orchestrator project_quotas readiness schedules well_known",
    ("aip.actors", "aip.actors.serving"): "guarded_server issuer shared_port",
    ("aip.actors", "aip.actors.shard"): "step_store trial_watch",
    ("aip.actors", "aip.cli"): "doctor",
    ("aip.actors.consensus", "aip.actors.launch"): "formation",
    ("aip.actors.keys", "aip.actors.launch"): "unsealing",
    ("aip.actors.launch", "aip.actors.records"): "processes running",
    ("aip.actors.nodes", "aip.actors.base"): "clock",
    ("aip.actors.nodes", "aip.actors.ipc"): "paths",
    ("aip.actors.nodes", "aip.actors.root"): "autoscaler_hints capacity colocation",
    ("aip.actors.runs", "aip.actors.root"): "slot_markets",
    (
        "aip.adapters",
        "aip.runtime.inference",
    ): "context_changes context_snapshots global_variables kept_context repeated_changes shared_values",
    ("aip.adapters", "aip.runtime.turns"): "reach",
    (
        "aip.runtime.durable",
        "aip.runtime.inference",
    ): "repeats source state_cache state_notes state_values state_view values",
    ("aip.models.input", "aip.models.routing"): "fallback model_calls vendor_call vendor_gate vendor_queue",
    ("aip.runtime", "aip.models.input"): "chat_history history_refs model_tools tool_list window",
    ("aip.runtime", "aip.models.routing"): "fallback vendor_call vendor_gate vendor_queue",
    (
        "aip.runtime",
        "aip.runtime.delivery",
    ): "calls frame_auth frames mailbox peer_identity placement platform_time router",
    (
        "aip.runtime",
        "aip.runtime.durable",
    ): "branches introspection playback recorder replay sequencer turn_keys",
    (
        "aip.runtime",
        "aip.runtime.guard",
    ): "approval arguments conversations credential question restore_note sessions",
    ("aip.runtime", "aip.runtime.hosting"): "cell drain host own_call",
    ("aip.runtime", "aip.runtime.journal"): "disk disk_space paged_map simulated_disk state_journal",
    ("aip.runtime", "aip.runtime.state"): "agent_store checkpoint doubt sleepers succession trial",
    ("aip.runtime", "aip.runtime.transcripts"): "step_log transcript typed_values",
    (
        "aip.runtime",
        "aip.runtime.turns",
    ): "activation audit_note caller_log context_propagation durable_turn own_effect state_labels turn",
    ("aip.runtime", "aip.orchestration.stored_runs"): "transcript_reader transcript_search transcript_view",
    (
        "aip.orchestration.stored_runs",
        "aip.orchestration.rehearsals",
    ): "call_arguments recorded_turn turn_changes",
    (
        "aip.gateway",
        "aip.gateway.transport",
    ): "body disconnect event_stream http_server listen openapi overload problem rate_limits replicas",
    ("aip.gateway", "aip.gateway.access"): "auth claims credentials end_users people privacy untrusted_plan",
    (
        "aip.gateway",
        "aip.gateway.mounts",
    ): "a2a acp anp cors front_ends mcp model_proxy mount protocols proxy_http "
    "proxy_keys resource_metadata signatures",
    (
        "aip.gateway",
        "aip.gateway.rest",
    ): "approval_context approval_routes chat_routes council_routes decided_requests"
    " decisions hooks inbox_routes kill_routes login_routes message_routes "
    "paid_calls routes run_routes secret_routes service_routes spending_routes "
    "transcript_routes",
    ("aip.adapters", "aip.adapters.calls"): "application_spans configurable declared_context extra_fields "
    "open_transactions own_client raised_tools recorded_call request_view "
    "turn_limits turn_loop ungoverned",
    (
        "aip.adapters",
        "aip.adapters.vendors",
    ): "chat_completions hosted_search missing_keys model_choice vendor_embeddings "
    "vendor_formats vendor_sdk_hooks",
    (
        "aip.adapters",
        "aip.adapters.langchain",
    ): "langchain_functions langchain_hooks langchain_requests langgraph_by_hand "
    "langgraph_checkpointer langgraph_hooks langgraph_interrupts langgraph_model "
    "langgraph_nodes langgraph_rewind langgraph_run langgraph_state "
    "langgraph_stream langgraph_tool_wrappers langgraph_tools",
    (
        "aip.orchestration",
        "aip.orchestration.expressions",
    ): "cel cel_functions conditions expression strict_conditions",
    (
        "aip.orchestration",
        "aip.orchestration.machine",
    ): "added_tasks alarms decision ready_queue replica_loads result_expiry retry "
    "run run_children run_driver run_end run_events run_gates run_lifecycle "
    "run_messages run_retries run_starts run_state run_step run_tasks run_values "
    "unit_queue",
    ("aip.orchestration", "aip.orchestration.views"): "drawing run_view stored_journal task_detail",
}
# Maps each former module name to its current name. An entry also covers the module's submodules.
MODULES = {
    "actors": "aip.actors",
    "aip.actors.audit_log": "aip.actors.audit.process",
    "aip.actors.audit_witnesses": "aip.actors.nodes.witnesses",
    "aip.actors.bank_client": "aip.actors.clients.bank",
    "aip.actors.broker_approvals": "aip.actors.broker.approvals",
    "aip.actors.broker_chat": "aip.actors.broker.chat",
    "aip.actors.broker_client": "aip.actors.clients.broker",
    "aip.actors.broker_expiry": "aip.actors.broker.expiry",
    "aip.actors.broker_guard": "aip.actors.broker.guard",
    "aip.actors.broker_requests": "aip.actors.broker.requests",
    "aip.actors.cell.rehearsal_player": "aip.actors.cell.rehearsal.player",
    "aip.actors.cell.rehearsal_sandbox": "aip.actors.cell.rehearsal.sandbox",
    "aip.actors.checkpoint_shard": "aip.actors.shard.process",
    "aip.actors.effect_gateway": "aip.actors.effects.process",
    "aip.actors.effects_client": "aip.actors.clients.effects",
    "aip.actors.gateway": "aip.actors.serving.deployment",
    "aip.actors.kill_enforcement": "aip.actors.kill.enforcement",
    "aip.actors.kill_report": "aip.actors.kill.report",
    "aip.actors.kill_service": "aip.actors.kill.service",
    "aip.actors.kill_switch": "aip.actors.kill.process",
    "aip.actors.launch.record": "aip.actors.records.platform",
    "aip.actors.process_node": "aip.actors.launch.local_nodes",
    "aip.actors.runs.log": "aip.actors.base.run_log",
    "aip.actors.runs.queue": "aip.actors.root.run_queue",
    "aip.actors.runs.resting": "aip.actors.clients.run",
    "aip.actors.runs.spec": "aip.actors.records.run_spec",
    "aip.actors.stamping": "aip.actors.clients.effects",
    "aip.adapters.own_model": "aip.adapters.adapted_agent",
    "aip.cli.replay": "aip.cli.run.replay",
    "aip.gateway.house": "aip.gateway.service",
    "aip.governance.note": "aip.governance.audit.signed_note",
    "aip.governance.notify.delivery": "aip.runtime.notifications",
    "aip.llm": "aip.models.input",
    "aip.model_catalogue": "aip.models.profiles.catalogue",
    "aip.model_input": "aip.models.input",
    "aip.model_profiles": "aip.models.profiles",
    "aip.model_providers": "aip.models.profiles.names",
    "aip.model_routing": "aip.models.routing",
    "aip.orchestration.planner.method_file": "aip.orchestration.planner.methods",
    "aip.place": "aip.client.interface",
    "aip.providers": "aip.models.profiles",
    "aip.remote": "aip.client.remote",
    "aip.run_catalog": "aip.orchestration.stored_runs.catalog",
    "aip.run_index": "aip.orchestration.stored_runs.index",
    "aip.run_list": "aip.orchestration.stored_runs.listing",
    "aip.runtime.journal_format": "aip.runtime.journal.records",
    "aip.runtime.journal_pages": "aip.runtime.journal.pages",
    "aip.runtime.replicated_journal": "aip.runtime.journal.replicated",
    "aip.runtime.sealed_journal": "aip.runtime.journal.sealed",
    "aip.runtime.supervisor_runner": "aip.runtime.supervision.runner",
    "aip.runtime.transcript_files": "aip.runtime.transcripts.files",
    "aip.runtime.transcript_index": "aip.runtime.transcripts.index",
    "aip.runtime.transcript_lifetime": "aip.runtime.transcripts.lifetime",
    "aip.runtime.turn_rules": "aip.runtime.turns.rules",
    "aip.runtime.turn_services": "aip.runtime.turns.services",
    "aip.testing.work": "aip.testing.local_platform",
    "aip.testing_effects": "aip.testing",
    "aip.testing_transcripts": "aip.testing.transcripts",
    "aip.actors.retention.background_sealing": "aip.actors.retention.background_encryption",
    "aip.actors.runs.room": "aip.actors.runs.full_disk",
    "aip.actors.shard.trial_watch": "aip.actors.shard.canary_watch",
    "aip.cli.trial": "aip.cli.canary",
    "aip.client.patient_http": "aip.client.retrying_http",
    "aip.consensus.home_files": "aip.consensus.replication_rules",
    "aip.documents.sealed": "aip.documents.encrypted",
    "aip.governance.effects.keeping": "aip.governance.effects.store_and_forward",
    "aip.messaging.suspects": "aip.messaging.poison_messages",
    "aip.runtime.inference.state_pictures": "aip.runtime.inference.state_diffs",
    "aip.runtime.journal.sealed": "aip.runtime.journal.encryption",
    "aip.runtime.state.sleepers": "aip.runtime.state.passivated_agents",
    "aip.runtime.state.succession": "aip.runtime.state.version_routing",
    "aip.runtime.state.trial": "aip.runtime.state.canary",
    "aip.runtime.turns.reach": "aip.runtime.turns.reachability",
    "aip.actors.guard.plan_books": "aip.actors.guard.plan_rules",
    "aip.actors.root.leftovers": "aip.actors.root.cleanup",
    "aip.client.deployment.own_agents": "aip.client.deployment.builtin_agents",
    "aip.gateway.late_answer": "aip.gateway.event_stream",
    "aip.gateway.opening": "aip.gateway.lifecycle",
    "aip.messaging.moving": "aip.messaging.partition_moves",
    "aip.runtime.durable.asked": "aip.runtime.durable.step_request",
    "aip.runtime.guard.restore_note": "aip.runtime.guard.restore_record",
    "aip.runtime.state.update_trial": "aip.runtime.state.update_verdict",
    "aip.runtime.turns.held_code": "aip.runtime.turns.tool_functions",
    "aip.runtime.turns.tries": "aip.runtime.turns.effect_attempts",
    "aip.storage.at_rest.places": "aip.storage.at_rest.encrypted_files",
    "aip.testing.trial": "aip.testing.replay_run",
    "aip.consensus.replication_rules": "aip.consensus.file_treatment",
    "aip.operations.cluster.kuberay_rules": "aip.operations.cluster.kuberay_validation",
    "aip.runtime.durable.rules": "aip.runtime.durable.api_versions",
    "aip.runtime.inference.context_rules": "aip.runtime.inference.inferred_contexts",
    "aip.runtime.inference.step_rules": "aip.runtime.inference.inferred_steps",
    "aip.protocols.opa.rules": "aip.protocols.opa.compiler",
    "aip.actors.cell.outcomes": "aip.actors.cell.process",
    "aip.actors.effects.keeper": "aip.actors.effects.process",
    "aip.actors.registry.resource_updates": "aip.actors.registry.process",
    "aip.actors.registry.seen_signatures": "aip.actors.registry.process",
    "aip.actors.retention.background_encryption": "aip.actors.retention.wiring",
    "aip.actors.nodes.ray_logs": "aip.actors.nodes.agent",
    "aip.actors.audit.sealing": "aip.actors.audit.process",
    "aip.cli.guard.dotenv": "aip.cli.guard.vendors",
    "aip.cli.dev.edits": "aip.cli.dev.loop",
    "aip.documents.formats.xlsx_colours": "aip.documents.formats.xlsx",
    "aip.messaging.bugs": "aip.messaging.retries",
    "aip.models.paused": "aip.models.exchange",
    "aip.models.large_pictures": "aip.models.attachments",
    "aip.models.proxy.limits": "aip.models.proxy.exchange",
    "aip.models.proxy.answer": "aip.models.proxy.exchange",
    "aip.operations.pod.mounted": "aip.operations.pod.head",
    "aip.orchestration.stored_runs.transcript_search": "aip.orchestration.stored_runs.transcript_reader",
    "aip.protocols.mcp.completion": "aip.protocols.mcp.server",
    "aip.protocols.mcp.reports": "aip.protocols.mcp.server",
    "aip.runtime.durable.older_requests": "aip.runtime.durable.step_request",
    "aip.runtime.inference.kept_context": "aip.runtime.inference.inferred_contexts",
    "aip.runtime.turns.spent_budgets": "aip.runtime.turns.services",
    "aip.runtime.turns.earlier_acts": "aip.runtime.turns.acts",
    "aip.testing.folders": "aip.testing.harness",
    "aip.testing.memories": "aip.testing.harness",
    "aip.actors.cell.rehearsal.sandbox": "aip.actors.cell.rehearsal.confinement",
    "aip.actors.root.run_queue": "aip.actors.root.admission",
    "aip.actors.broker.kill_orders": "aip.actors.broker.store",
    "aip.memory.bert": "aip.memory.transformer",
    "aip.orchestration.expressions.cel_functions": "aip.orchestration.expressions.expression",
    "aip.protocols.mcp.server_questions": "aip.protocols.mcp.tool_server",
    "aip.runtime.inference.context_guesses": "aip.runtime.inference.inferred_contexts",
    "aip.client.async_transports": "aip.client.async_platform",
    "aip.memory.written_times": "aip.memory.importing",
    "aip.protocols.mcp.changes": "aip.protocols.mcp.server",
    "aip.actors.broker.restored": "aip.actors.broker.process",
    **{f"{old}.{name}": f"{new}.{name}" for (old, new), names in _MOVED.items() for name in names.split()},
}
# Maps each module that was split to the modules that hold its classes and functions. A renamed class or function is written
# FORMER=CURRENT.
SPLIT = {
    "aip.actors.clients.broker": {"aip.actors.clients.broker": "Who=ChatCaller"},
    "aip.client.chat_client": {"aip.client.chat_client": "How=ChatSendOptions"},
    "aip.memory.search": {"aip.memory.search": "Asked=ParsedQuery"},
    "aip.runtime.durable.step_request": {"aip.runtime.durable.step_request": "Asked=StepRequest"},
    "aip.runtime.guard.approval": {"aip.runtime.waits": "Asked=WaitRequest"},
    "aip.runtime.supervision.runner": {"aip.runtime.supervision.runner": "Living=RunningChild"},
    "aip.runtime.waits": {"aip.runtime.waits": "Asked=WaitRequest"},
    "aip.actors.bank": {"aip.actors.bank.process": "Bank"},
    "aip.actors.broker": {"aip.actors.broker.process": "Broker ProjectMessages"},
    "aip.actors.broker.chat": {"aip.actors.broker.live_turns": "LiveTurns"},
    "aip.actors.broker.process": {"aip.actors.broker.project": "Senders"},
    "aip.actors.cell": {
        "aip.actors.cell.process": "CellProcess guard_of",
        "aip.actors.clients.checkpoints": "ShardCheckpoints",
        "aip.actors.clients.resolver": "RegistryResolver choose",
    },
    "aip.actors.ipc.platform_keys": {"aip.actors.keys.issuing": "issuing_key is_spread"},
    "aip.actors.launch": {"aip.actors.launch.launcher": "add_nodes find start stop"},
    "aip.actors.launch.boot": {
        "aip.actors.launch.step": "join_ray",
        "aip.actors.records.running": "sockets_of",
    },
    "aip.actors.launch.launcher": {"aip.actors.records.processes": "stop_from_inside"},
    "aip.actors.launch.replicas": {"aip.actors.clients.replicas": "await_majority is_confirmed"},
    "aip.actors.registry": {"aip.actors.registry.process": "Registry"},
    "aip.actors.runs.budget": {"aip.actors.clients.ledger": "LedgerClient"},
    "aip.actors.runs.run": {"aip.actors.runs.host": "RunProcess"},
    "aip.adapters.openai_agents": {"aip.adapters.openai_agents_sdk": "DISTRIBUTION"},
    "aip.cli.transcript": {"aip.cli.framework.transcripts": "views_of_run"},
    "aip.client.local": {"aip.client.local_runs": "StoredRuns"},
    "aip.cli.run.replay": {"aip.cli.run.replay.command": "replay"},
    "aip.client": {
        "aip.compute.inspection": "inspect_code",
        "aip.client.deployment.build": "inspect_contained",
        "aip.base.former_names.functions": "stored_runs",
        "aip.orchestration.stored_runs": "stored_events stored_files stored_logs stored_run",
    },
    "aip.compute.sandbox": {
        "aip.compute.sandbox": "Mean=HostFeature Means=HostFeatures MeansMissing=HostFeatureMissing"
    },
    "aip.client.deployment.releases": {"aip.client.deployment.releases.source": "code_of"},
    "aip.client.deployment.schedule": {"aip.client.deployment.build": "prepare_schedule"},
    "aip.gateway.chat": {"aip.gateway.chat_load": "ChatLoad RETRY_AFTER_S"},
    "aip.gateway.service": {
        "aip.gateway.service": "House=Service",
        "aip.errors": "AIPError PlatformUnavailable",
    },
    "aip.governance.audit": {
        "aip.base.former_names.functions": "entry_hash",
        "aip.governance.audit.entry": "GENESIS Noted=Note canonical line_hash",
        "aip.governance.audit.verification": "PROBLEMS_MAX",
    },
    "aip.governance.audit.signed_note": {
        "aip.base.former_names.functions": "cosign",
        "aip.governance.audit.signed_note": "Opened=VerifiedNote opened=open_note",
    },
    "aip.governance.kill": {
        "aip.governance.kill.orders": "Conduct=LevelRules Fate=Treatment LADDER=LEVEL_RULES"
    },
    "aip.governance.kill.lease": {"aip.governance.kill.renewal": "LeaseHolder LeaseIssuer"},
    "aip.messaging.failures": {"aip.messaging.states": "AGAIN FRESH"},
    "aip.models.structured_output": {"aip.models.chat": "response_format"},
    "aip.orchestration.planner": {
        "aip.orchestration.planner.capabilities": "Capability Offer=Capability Offers=Capabilities "
        "offers_of=capabilities_of offers_of_registry=capabilities_of_registry",
        "aip.orchestration.planner.make": "Made=MadePlan",
        "aip.orchestration.planner.methods": "templates",
    },
    "aip.governance.projects": {
        "aip.governance.projects": "Book=ProjectStore Change=ProjectChange InLine=RunQueued Living=LiveAgents "
        "Sharing=FairScheduler Tally=ProjectUsage"
    },
    "aip.orchestration.rehearsals": {
        "aip.orchestration.rehearsals.reporting": "DEFAULT_MAXIMA FALSE_ALARM GROWTHS KINDS NOISY_SHARE_MAX growth"
    },
    "aip.runtime.durable.recorder": {
        "aip.runtime.durable.attempt_bounds": "SERVER_LOST",
        "aip.runtime.durable.step_numbering": "STEPS_MAX",
        "aip.runtime.durable.entry_writer": "WORK_BYTES_MAX",
        "aip.runtime.durable.step_request": "Asked=StepRequest",
    },
    "aip.runtime.journal": {
        "aip.runtime.journal.log": "COPY_TRIES_MAX Chain DiskFull FAST_SYNC_S FIRST Form Found GroupCommit INDEX_MAX "
        "Journal JournalFailed JournalHeld Position RECORD_HEAD_BYTES Record "
        "SEGMENT_HEAD_BYTES SNAPSHOTS_KEPT SegmentHead SimulatedDisk Snapshot Storage "
        "corrupt decode_head decode_snapshot encode_record encode_snapshot journal_files "
        "needed open_copy opened page_name segment_name segments snapshot_name "
        "snapshots valid_behind"
    },
    "aip.runtime.supervision": {
        "aip.runtime.supervision.supervisor": "CHILDREN_MAX ChildExited ChildSpec ChildStarted ChildState Command Desired "
        "Escalate Event Exit Phase REASON_CHARS_MAX RESTART_BACKOFF Restart Start "
        "StartFailed Stop StopRequested Stopped Strategy Supervisor SupervisorSpec Timer"
    },
    "aip.runtime.guard": {
        "aip.runtime.guard.checks": "Callee Check EffectCheck Fence Guard Judge Permit RULED"
    },
    "aip.runtime.ports": {"aip.runtime.transcripts.transcript": "Steps"},
    "aip.runtime.turns.activation": {"aip.runtime.turns.agent_type": "AgentType"},
    "aip.runtime.turns.turn": {
        "aip.runtime.agent_error": "agent_error",
        "aip.runtime.turns.actions": "OWN_CALL_S_MAX PART PARTS_MAX SENT URI_CHARS_MAX",
    },
    "aip.secret": {"aip.base.system": "SERVICE=KEYRING_SERVICE"},
    "aip.testing": {
        "aip.governance.effects.connector": "EffectFailed",
        "aip.orchestration.budget": "BudgetLeases",
        "aip.testing.local_platform": "ACCOUNT Approver CLIENT CREDENTIALS RUN Work",
        "aip.testing.ports": "AllowAll CallableConnector CallableEffect EffectLedger LocalBudgets LocalEffects LocalFence "
        "LocalKillOrders LocalLabels LocalResolver Outside STAMP_KEY effect_gateway gateway=effect_gateway",
    },
    "aip.identity.threshold.groups": {"aip.identity.threshold.records": "group_named"},
    "aip.runtime.state.checkpoint": {
        "aip.runtime.state.checkpoint_records": "encode_record FORM",
        "aip.runtime.state.memory_checkpoints": "MemoryCheckpoints",
    },
    "aip.models.llm_agent": {"aip.models.llm_settings": "TURNS_MAX RECALLED_MAX Memory"},
    "aip.messaging.messages": {
        "aip.messaging.states": "progress_then",
        "aip.messaging.audit_trail": "TRAIL_AGAIN_S",
        "aip.messaging.message_limits": "OVERHEAD_BYTES",
    },
    "aip.compute.sandbox.wire": {"aip.compute.sandbox.wire": "Progress=ProgressFrame"},
    "aip.runtime.delivery.calls": {"aip.runtime.delivery.calls": "Call=PendingCall"},
    "aip.runtime.envelope": {"aip.runtime.envelope": "Progress=ProgressUpdate"},
    "aip.runtime.inference.context_changes": {"aip.runtime.inference.context_changes": "Call=TrackedCall"},
    "aip.runtime.durable.turn_keys": {"aip.runtime.durable.turn_keys": "Progress=FunctionProgress"},
    "aip.consensus.requests": {"aip.consensus.requests": "Report=ReportRequest"},
    "aip.orchestration.rehearsals.recorded_turn": {
        "aip.orchestration.rehearsals.recorded_turn": "Call=TurnCall"
    },
    "aip.orchestration.stored_runs.catalog": {
        "aip.orchestration.stored_runs.catalog": "Progress=CatalogState"
    },
    "aip.orchestration.schedules": {"aip.orchestration.schedules": "Progress=ScheduleState"},
    "aip.governance.kill.drill": {"aip.governance.kill.drill": "Report=DrillResult"},
    "aip.governance.audit_export.compliance_report": {
        "aip.governance.audit_export.compliance_report": "Report=ComplianceReport"
    },
    "aip.models.routing.vendor_gate": {"aip.models.routing.vendor_gate": "Report=ConcurrencyReport"},
    "aip.storage.backup_status": {"aip.storage.backup_status": "Progress=BackupState"},
    "aip.cli.guard.program": {"aip.cli.guard.program": "Report=GuardSummary"},
    "aip.protocols.a2a.server": {"aip.protocols.a2a.server": "Call=RequestState"},
    "aip.protocols.mcp.listing": {"aip.protocols.mcp.listing": "Call=MappedCall"},
    "aip.protocols.mcp.guard": {"aip.protocols.mcp.guard": "Call=HeldRequest Report=GuardLogLine"},
    "aip.operations.pod.messages": {"aip.operations.pod.messages": "Report=PodReport"},
    "aip.operations.backup.report": {"aip.operations.backup.report": "Report=BackupResult"},
    "aip.adapters.adapted_agent": {"aip.adapters.adapted_agent": "Report=ReportedUsage"},
    "aip.actors.kill.process": {"aip.actors.kill.process": "Progress=KillSwitchState"},
    "aip.actors.clients.consensus": {"aip.actors.clients.consensus": "Progress=ReplicationStatus"},
    "aip.actors.guard.recall": {"aip.actors.guard.recall": "Call=RecalledCall"},
    "aip.agent.context": {"aip.agent.effects": "ENCLOSING_EFFECT STEP"},
    "aip.messaging.states": {"aip.messaging.states": "Progress=MessageProgress"},
    "aip.orchestration.machine.run_messages": {
        "aip.orchestration.machine.run_messages": "Progress=AttemptProgress"
    },
    "aip.client.interface": {"aip.client.interface": "Call=CallRequest"},
    "aip.actors.ipc.request": {"aip.actors.ipc.request": "Call=BoundRequest"},
}
# Renamed members (`Class.FORMER=CURRENT`) and keyword arguments (`function:FORMER=CURRENT`), by current module.
RENAMED = {
    "aip.actors.audit.process": "AuditLog.whereabouts=node_name",
    "aip.actors.broker.process": "Broker.accept=store.accept Broker.admitted=store.admitted Broker.keep=store.keep "
    "Broker.project=store.project Broker.projects_of=store.projects_of Broker.approved=store.approved",
    "aip.compute.sandbox.host_features": "Demand.means=features Demand.__init__:means=features",
    "aip.compute.sandbox.sandbox": "Sandbox.open:means=features inspect_sandboxed:means=features",
    "aip.governance.kill.check": "KillCheck.take=begin KillCheck.born=record_spawn KillCheck.conduct=rules "
    "KillCheck.__init__:on_birth=on_spawn KillCheck.__init__:look_again=invalidate",
    "aip.governance.kill.fence": "Fence.untold=unreported Fence.born=record_spawn Fence.look_again=invalidate",
    "aip.governance.kill.orders": "KillOrders.inherit:born=children",
    "aip.orchestration.planner.capabilities": "Capability.capability=name Capability.__init__:capability=name "
    "Capabilities.capabilities=names Capabilities.of=named Capabilities.lexicon=words "
    "Capabilities.__init__:offers=capabilities Capabilities.named:capability=name",
    "aip.orchestration.planner.make": "make:offers=capabilities",
    "aip.orchestration.planner.proposal": "answer_schema:offers=capabilities propose:offers=capabilities",
    "aip.models.errors": "ModelFailed.tried_again=retried",
    "aip.governance.projects.fair_scheduler": "FairScheduler.came=enqueue FairScheduler.starts=start_next "
    "FairScheduler.enqueue:rooms=pools FairScheduler.began:rooms=pools",
    "aip.governance.projects.quota": "ProjectUsage.crowd=agents_and_slots ProjectUsage.lodge=admit_agents",
    "aip.runtime.new_message": "NewMessage.content=payload",
    "aip.testing.ports": "LocalTransport.deliver=transmit",
}


def current(name: str) -> str:
    """Return the current name of a module, or of a class given as `module:Class`."""
    former = name.partition(":")[0]
    while former and former not in MODULES:
        former = former.rpartition(".")[0]
    return current(MODULES[former] + name[len(former) :]) if former else name


class _AliasLoader:
    """Loads a module under its former name by importing the current module."""

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(current(module.__name__))

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs for the former module name `name`.

        This is needed because users' existing `ray up` configuration files still start modules by their former names.
        """
        return compile(
            f"import runpy; runpy.run_module({current(name)!r}, None, '__main__', True)", name, "exec"
        )


class _MemberAlias:
    """A descriptor that exposes a class or instance attribute under its former name."""

    def __init__(self, today: str) -> None:
        self._read = attrgetter(today)

    def __get__(self, instance: object, owner: type) -> object:
        return self._read(owner if instance is None else instance)


def _with_keyword(function: Any, former: str, today: str) -> Any:
    if isinstance(function, classmethod):
        return classmethod(_with_keyword(function.__func__, former, today))

    @wraps(function)
    def call(*arguments: Any, **named: Any) -> Any:
        renamed = {today: named.pop(former)} if former in named else {}
        return function(*arguments, **named, **renamed)

    vars(call)["former_keywords"] = {**vars(function).get("former_keywords", {}), former: today}
    return call


class _CompatLoader(SourceFileLoader):
    """Loads a module, and adds aliases for the names that were moved out of it or renamed."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for rename in RENAMED.get(self.name, "").split():
            former, _, today = rename.partition("=")
            path, _, keyword = former.partition(":")
            kind, _, name = path.rpartition(".")
            owner = getattr(module, kind) if kind else module
            setattr(
                owner,
                name,
                _with_keyword(vars(owner)[name], keyword, today) if keyword else _MemberAlias(today),
            )
        fallback = vars(module).get("__getattr__")

        def find(name: str) -> object:
            for other, names in SPLIT.get(self.name, {}).items():
                for former, _, today in (entry.partition("=") for entry in names.split()):
                    if name == former:
                        return getattr(importlib.import_module(other), today or name)
            if fallback is None:
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            return fallback(name)

        vars(module)["__getattr__"] = find


class FormerNames:
    """The import finder for former module names. It is first on `sys.meta_path`."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if (name in SPLIT or name in RENAMED) and (spec := PathFinder.find_spec(name, path)) and spec.origin:
            spec.loader = _CompatLoader(name, spec.origin)
            return spec
        if current(name) == name:
            return None
        parent = name.rpartition(".")[0]
        # A former name that begins with `aip.` always resolves to the renamed module. A file with the former name may still
        # exist, but it is only a stub for type checkers.
        if name.startswith("aip."):
            ours = True
        elif parent in MODULES:
            ours = sys.modules.get(parent) is sys.modules.get(MODULES[parent])
        else:
            found = PathFinder.find_spec(name, path)
            ours = found is None or _is_ours(found)
        return ModuleSpec(name, _AliasLoader()) if ours else None  # type: ignore[arg-type]


def _is_ours(found: ModuleSpec) -> bool:
    package = Path(__file__).resolve().parents[2]
    places = (package / "actors", package.parent / "actors")
    return found.origin is not None and not {place.resolve() for place in places}.isdisjoint(
        Path(found.origin).resolve().parents
    )


def install() -> None:
    """Install the import finder for former module names in this interpreter."""
    if FormerNames not in sys.meta_path:
        sys.meta_path.insert(0, FormerNames)


if __name__ in MODULES:
    sys.modules[__name__] = importlib.import_module(MODULES[__name__])
