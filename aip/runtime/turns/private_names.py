"""Lists every private name of another package that `aip.adapters` patches, imports or reads.

`frameworks.py` checks each group when its module is imported, so a version that lacks a name fails at once. A test fails if an
adapter uses a private name that is missing here. Private names are needed because the frameworks' public extension points
attach to a single agent or graph, and cannot reach the runs, models and tools that an unmodified program creates itself.
"""

from __future__ import annotations

import importlib
import inspect
from typing import Any

# Each name is `module:attribute`. An empty module means the group's module.
PRIVATE_NAMES = {
    "openai.resources.embeddings": (":Embeddings._client",),
    "pydantic_ai": (
        "pydantic_ai._output:OutputValidator.validate",
        ":Agent._output_validators",
        ":Agent._override_deps",
    ),
    "agents": (
        "agents.run_internal.run_loop:get_all_tools",
        "agents.run_internal.run_loop:get_model",
        "agents.run_internal.run_loop:get_model_settings",
        "agents.run_internal.run_steps:NextStepRunAgain",
        "agents.run_internal.run_steps:SingleStepResult",
        "agents.run_internal.turn_resolution:execute_handoffs",
        "agents.models._openai_shared:get_default_openai_client",
        "agents.tool:_FailureHandlingFunctionToolInvoker._invoke_tool_impl",
        "agents.tracing.processors:BatchTraceProcessor._exporter",
        "agents.util._approvals:evaluate_function_tool_approval",
        ":FunctionTool._agent_instance",
        ":Handoff._agent_ref",
        ":OpenAIProvider._client",
        ":OpenAIProvider._stored_base_url",
        ":RunResultStreaming._event_queue",
    ),
    "langchain_core.language_models.chat_models": (
        ":BaseChatModel._agenerate_with_cache",
        ":BaseChatModel._generate_with_cache",
    ),
    "langchain_core.tools.base": (":BaseTool._filter_injected_args",),
    "langchain_core.tracers.event_stream": (":_AstreamEventsCallbackHandler",),
    "langgraph.pregel": (
        "langgraph._internal._constants:CONFIG_KEY_RUNTIME",
        "langgraph._internal._constants:CONFIG_KEY_SCRATCHPAD",
        "langgraph._internal._constants:CONFIG_KEY_SEND",
        "langgraph._internal._constants:RETURN",
        "langgraph._internal._serde:build_serde_allowlist",
        "langgraph.checkpoint.serde.jsonplus:_create_msgpack_ext_hook",
        "langgraph.pregel._loop:AsyncPregelLoop",
        "langgraph.pregel._loop:SyncPregelLoop",
        "langgraph.pregel._messages:StreamMessagesHandler",
        "langgraph.pregel._retry:_checkpoint_ns_for_parent_command",
        "langgraph.pregel._runner:arun_with_retry",
        "langgraph.pregel._runner:run_with_retry",
    ),
    "langgraph.prebuilt.tool_node": (
        ":ToolNode._arun_one",
        ":ToolNode._awrap_tool_call",
        ":ToolNode._run_one",
        ":ToolNode._wrap_tool_call",
    ),
    "langgraph.store.memory": (":InMemoryStore._data",),
    "opentelemetry.sdk.trace": (":ReadableSpan._status", ":Event._attributes", ":EventBase._name"),
}
# These names exist only in some versions. Their absence lets no request bypass the guard.
OPTIONAL_NAMES = (
    "freezegun.api:_should_use_real_time",
    "anthropic:Anthropic._copy_and_prepare",
    "langchain_openai:ChatOpenAI._use_responses_api",
    "langsmith.run_helpers:_setup_run",
)


def require(group: str) -> None:
    """Raise `ImportError` or `AttributeError` if a name that `PRIVATE_NAMES` lists for the module `group` does not exist."""
    for name in PRIVATE_NAMES.get(group, ()):
        module, _, path = name.partition(":")
        owner_name, _, attribute = path.partition(".")
        owner = getattr(importlib.import_module(module or group), owner_name)
        if attribute and not _has_attribute(owner, attribute):
            raise AttributeError(f"{owner_name} has no attribute {attribute!r}")


def _has_attribute(owner: Any, attribute: str) -> bool:
    """Whether the class has the attribute, or its constructor gives it to each instance."""
    return hasattr(owner, attribute) or attribute in inspect.unwrap(owner.__init__).__code__.co_names
