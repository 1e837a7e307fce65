"""The JSON Schema of plan.yaml (2020-12). Editors use it for completion, hover texts and errors while typing.

It accepts every plan that `parse` accepts, and some that `parse` refuses: a schema cannot check that a name exists, that there is
no cycle, that an expression is valid, or that two keys are the same.
"""

from __future__ import annotations

from typing import Any

from ...base.formats.amounts import DURATION_FORM, SIZE_FORM
from ...models.profiles.names import PROVIDERS
from ...runtime.guard.credential import CAPABILITIES_FORM, PATTERNS_MAX
from ...storage.settings import DEFAULT_LIMITS
from ..budget import AMOUNT_MAX
from ..plan import OnExceeded, When
from ..webhook_senders import SENDERS
from . import vocabulary as v
from .agents import ANY_TOOL
from .tasks import CALL_FIELDS, GATE_FIELDS

DIALECT = "https://json-schema.org/draft/2020-12/schema"
EXPRESSION = {"type": "string", "pattern": r"^\s*\$\{\{"}

Schema = dict[str, Any]


def plan_schema() -> Schema:
    """Return the JSON Schema of a complete plan file."""
    return {
        "$schema": DIALECT,
        "title": f"AIP plan, {v.API_VERSION}",
        **_section("plan", _plan(), ("apiVersion", "kind", "metadata")),
        "anyOf": [{"required": ["tasks"]}, {"required": ["agents"], "properties": {"outputs": False}}],
        "$defs": {
            "agent": _section("agent", _agent(), ("use",)) | {"allOf": _tool_agent()},
            "model": _model_entry(),
            "tool": _tool(),
            "input": _section("input", _input({"$ref": "#/$defs/input"})),
            "retry": _section("retry", _retry()),
            "task": _task(),
            "closing_task": _closing_task(),
            "schema": {"anyOf": [{"type": "boolean"}, _section("schema", _value_schema())]},
            "names": {"type": "array", "items": {"type": "string"}, "uniqueItems": True},
            "budget": _named(v.UNIT_FORM, _integer(0, AMOUNT_MAX)) | {"properties": {"usd": _usd(v.USD_MAX)}},
        },
    }


def _section(name: str, properties: Schema, required: tuple[str, ...] = ()) -> Schema:
    """Return the schema of a plan section, with each key's description from the vocabulary as its hover text."""
    meaning = v.KNOWN[name]
    assert properties.keys() == meaning.keys(), (
        f"{name}: schema and vocabulary differ: {properties.keys() ^ meaning.keys()}"
    )
    described = {key: {"description": meaning[key], **schema} for key, schema in properties.items()}
    result: Schema = {"type": "object", "properties": described, "additionalProperties": False}
    return result | ({"required": list(required)} if required else {})


def _plan() -> Schema:
    text = {"type": "string"}
    schedule = {"plan": _text(v.BESIDE_FORM), "with": {"type": "object"}, "cron": text, "timezone": text}
    schedule["overlap"] = {"enum": ["skip", "queue", "allow"]}
    schedule["catch_up"] = {"enum": ["none", "one", "all"]}
    trigger: Schema = dict.fromkeys(
        ("agent", "capability", "prompt", "cron", "timezone", "secret", "delivers"), text
    )
    trigger |= {"with": {"type": "object"}, "key": _text(v.PART_FORM), "webhook": {"enum": list(SENDERS)}}
    periods = {key: {"$ref": "#/$defs/budget"} for key in v.KNOWN["per_person"]}
    trigger |= {"role": {"enum": list(v.TRIGGER_ROLES)}, "budget": _section("per_person", periods)}
    approvers = {"type": "array", "minItems": 1, "items": _text(v.PERSON_OR_ROLE_FORM)}
    trigger["events"] = {"type": "array", "items": text}
    trigger |= {"follow_ups": {"enum": list(v.FOLLOW_UPS)}, "mode": {"enum": list(v.EVENT_MODES)}}
    trigger |= {"attempts": _integer(1, v.ATTEMPTS_MAX), "deadline": _text(DURATION_FORM)}
    return {
        "apiVersion": {"enum": list(v.API_VERSIONS)},
        "kind": {"const": "Plan"},
        "metadata": _section(
            "metadata",
            {
                "name": _text(v.PLAN_NAME_FORM),
                "description": {"type": "string"},
                "labels": _named("", {"type": "string"}),
            },
            ("name",),
        ),
        "inputs": _named(v.NAME_FORM, {"$ref": "#/$defs/input", "required": ["type"]}),
        "defaults": _section(
            "defaults", {"timeout": _text(DURATION_FORM), "retry": {"$ref": "#/$defs/retry"}}
        ),
        "limits": _section(
            "limits",
            {
                "deadline": _text(DURATION_FORM),
                "concurrency": _integer(1, v.CONCURRENCY_MAX),
                "concurrency_by_label": _named(v.LABEL_LIMIT_FORM, _integer(1, v.CONCURRENCY_MAX)),
                "dynamic_tasks": _integer(0, DEFAULT_LIMITS.plan_tasks_max),
                "budget": _plan_budget(),
                "on_exceeded": {"enum": [str(action) for action in OnExceeded]},
                "slot_price": _named(v.NODE_FORM, _usd(v.SLOT_PRICE_USD_MAX))
                | {"minProperties": 1, "maxProperties": 1},
            },
        )
        | {"dependentRequired": {"slot_price": ["deadline"]}},
        "agents": _named(v.AGENT_FORM, {"$ref": "#/$defs/agent"}),
        "together": {"type": "boolean"},
        "models": _named(v.PART_FORM, {"$ref": "#/$defs/model"}),
        "tools": _named(v.PART_FORM, {"$ref": "#/$defs/tool"}),
        "tasks": _named(v.NAME_FORM, {"$ref": "#/$defs/task"}) | {"minProperties": 1},
        "finally": _named(v.NAME_FORM, {"$ref": "#/$defs/closing_task"}) | {"minProperties": 1},
        "rules": {"anyOf": [_text(v.LOCAL_PATH_FORM), {"type": "array"}, {"type": "object"}]},
        "untrusted": {
            "anyOf": [
                {"enum": list(v.UNTRUSTED)},
                _section("untrusted", {"approvers": approvers}, ("approvers",)),
            ]
        },
        "chat_approvals": {"enum": list(v.CHAT_APPROVALS)},
        "approvers_see": {"enum": list(v.APPROVERS_SEE)},
        "ungoverned": {"enum": list(v.UNGOVERNED)},
        "repeat_framework_tools": _texts(v.TOOL_PATTERN_FORM),
        "env": _named(v.VARIABLE_FORM, {"type": "string"}),
        "env_file": {"anyOf": [_text(v.LOCAL_PATH_FORM), _texts(v.LOCAL_PATH_FORM)]},
        "workdir": _text(v.LOCAL_PATH_FORM),
        "scratch_files": _texts(v.LOCAL_PATH_FORM),
        "transcripts": {"anyOf": [{"enum": ["off", False]}, _text(DURATION_FORM)]},
        "outputs": _named(v.NAME_FORM, {}),
        "schedules": _named(v.PART_FORM, _section("schedule", schedule, ("plan", "cron"))),
        "triggers": _named(
            v.PART_FORM,
            _section("trigger", trigger) | {"anyOf": [{"required": ["agent"]}, {"required": ["delivers"]}]},
        ),
    }


def _agent() -> Schema:
    replicas = _section("replicas", {"min": _integer(0), "max": _integer(1)})
    size = {"anyOf": [_text(SIZE_FORM), _integer(1)]}
    return {
        "use": {
            "anyOf": [_text(v.USE_FORM), _text(v.MCP_COMMAND_FORM), _text(v.MCP_HOST_FORM), _text(v.A2A_FORM)]
        },
        "key": {"type": "string", "minLength": 1},
        "replicas": {"anyOf": [_integer(1), replicas]},
        "isolation": {"enum": list(v.ISOLATIONS)},
        "image": _text(v.IMAGE_FORM),
        "density": _integer(1),
        "resources": _section("resources", {"cpu": _number(0, 1024), "memory": size}),
        "node": _text(v.NODE_FORM),
        "data": _text(v.DATA_FORM),
        "restart": _section(
            "restart",
            {
                "strategy": {"enum": list(v.STRATEGIES)},
                "max": _integer(0, 1_000),
                "within": _text(DURATION_FORM),
            },
        ),
        "runtime_env": {"type": "object"},
        "config": {"type": "object"},
        "effects": _texts(v.CONNECTOR_FORM, maxItems=v.CONNECTORS_MAX),
    }


def _model_entry() -> Schema:
    """Return the schema of a model entry: a `PROVIDER:NAME` string, or a map that has such a name or a URL."""
    with_provider = _text(f"^({'|'.join(PROVIDERS)}):.+$")
    forms = [
        {"required": ["base_url"]},
        {"required": ["provider"]},
        {"properties": {"model": with_provider}},
    ]
    # JSON Schema applies `pattern` only to strings, and the other keywords here only to maps.
    return (
        _section("model", _model(), ("model",))
        | with_provider
        | {"type": ["object", "string"], "anyOf": forms}
    )


def _model() -> Schema:
    rates = dict.fromkeys(v.RATES, _usd(v.PRICE_USD_MAX))
    tier = _section("tier", {"above": _integer(1, v.TOKENS_MAX), **rates}, ("above", "input", "output"))
    prices = {**rates, "tiers": {"type": "array", "maxItems": v.TIERS_MAX, "items": tier}}
    return {
        "base_url": _text(v.MODEL_URL_FORM),
        "model": _text(v.MODEL_FORM),
        "provider": {"enum": list(PROVIDERS)},
        "api": {"enum": list(v.MODEL_APIS)},
        "api_key": {"anyOf": [_text(v.REFERENCE_FORM), {"enum": [*v.CLOUD_KEYS, v.NO_KEY]}]},
        "api_version": _text(v.API_VERSION_FORM),
        "prices": _section("prices", prices, ("input", "output")),
        "max_output_tokens": _integer(1, v.TOKENS_MAX),
        "context_tokens": _integer(1, v.TOKENS_MAX),
        "timeout": _text(DURATION_FORM),
        "idle_timeout": _text(DURATION_FORM),
        "output_limit_field": {"enum": list(v.OUTPUT_LIMIT_FIELDS)},
        "structured_output": {"enum": list(v.STRUCTURED_OUTPUTS)},
        "retries": _integer(0, v.CALL_RETRIES_MAX),
        "concurrency": _integer(1, v.CALLS_MAX),
        "calls_from": {"enum": list(v.CALLS_FROM)},
        "reasoning": {"anyOf": [_text(v.EFFORT_FORM), _integer(1, v.TOKENS_MAX)]},
        "seed": _integer(0, v.SEED_MAX),
        "top_p": _number(0, 1),
        "headers": _named(v.HEADER_FORM, {"type": "string"}),
        "extra_body": {"type": "object"},
        "fallback": _texts(v.PART_FORM, maxItems=v.FALLBACKS_MAX),
        "serves": _texts(v.SERVED_FORM, maxItems=v.SERVED_MAX),
        "web_search": {"type": "boolean"},
    }


def _tool() -> Schema:
    """Return the schema of a tool server, which has either a command to start or a URL to call."""
    properties = {
        "command": {**_WORDS, "items": {"type": "string"}},
        "url": _text(v.TOOL_URL_FORM),
        **_tool_config(),
    }
    variants: list[Schema] = [
        {"required": ["command"], "properties": _PROGRAM_ONLY},
        {"required": ["url"], "properties": _URL_ONLY},
    ]
    return {**_section("tool", properties, ("allow",)), "oneOf": variants}


_WORDS: Schema = {"type": "array", "minItems": 1, "maxItems": v.WORDS_MAX}
_PROGRAM_ONLY: Schema = {"headers": False, "login": False, "client_id": False, "client_secret": False}
_URL_ONLY: Schema = {"env": False, "cwd": False}


def _tool_config() -> Schema:
    names = {"anyOf": [{"const": [ANY_TOOL]}, {**_WORDS, "items": _text(v.TOOL_FORM), "uniqueItems": True}]}
    approval = {
        "approvers": _texts(v.PERSON_OR_ROLE_FORM, minItems=1, maxItems=v.APPROVERS_MAX),
        "when": {"type": "string", "minLength": 1},
        "question": {"type": "string"},
        "expires": _text(DURATION_FORM),
        "exclude_requester": {"type": "boolean"},
    }
    return {
        "env": _named(v.VARIABLE_FORM, {"type": "string"}),
        "headers": _named(v.HEADER_FORM, {"type": "string"}),
        "allow": names,
        "effects": names,
        "approval": _named(v.TOOL_OR_ANY_FORM, _section("approval", approval, ("approvers",))),
        "timeout": _text(DURATION_FORM),
        "start_timeout": _text(DURATION_FORM),
        "result_bytes_max": {"anyOf": [_text(SIZE_FORM), _integer(1, v.TOOL_RESULT_BYTES_MAX)]},
        "concurrency": _integer(1, v.TOOL_CALLS_MAX),
        "calls_from": {"enum": list(v.CALLS_FROM)},
        "session": {"enum": list(v.SESSIONS)},
        "sessions_max": _integer(1, v.SESSIONS_MAX),
        "login": {"anyOf": [_text(v.REFERENCE_FORM), {"const": v.PERSONAL}]},
        "client_id": {"type": "string"},
        "client_secret": _text(v.REFERENCE_FORM),
        "sampling": _text(v.PART_FORM),
        "protocol": {"enum": list(v.PROTOCOLS)},
        "cwd": {"type": "string"},
    }


def _tool_agent() -> list[Schema]:
    """Return the rules for an agent whose `use` is an address: it may have only `config`, with keys of a `tools:` entry."""
    config = _section("tool_config", _tool_config(), ("allow",))
    tool_keys = _tool_config()
    remote = _section("a2a_config", {key: tool_keys[key] for key in v.KNOWN["a2a_config"]})
    by_a2a: Schema = {
        "if": {"properties": {"use": _text(v.A2A_FORM)}, "required": ["use"]},
        "then": {"propertyNames": {"enum": ["use", "config"]}, "properties": {"config": remote}},
    }
    return [
        by_a2a,
        *(
            {
                "if": {"properties": {"use": _text(form)}, "required": ["use"]},
                "then": {
                    "required": ["config"],
                    "propertyNames": {"enum": ["use", "config"]},
                    "properties": {"config": {"allOf": [config, {"properties": unfit}]}},
                },
            }
            for form, unfit in ((v.MCP_COMMAND_FORM, _PROGRAM_ONLY), (v.MCP_HOST_FORM, _URL_ONLY))
        ),
    ]


def _plan_budget() -> dict[str, Any]:
    amount, periods = (
        _integer(0, AMOUNT_MAX),
        {key: {"$ref": "#/$defs/budget"} for key in v.KNOWN["per_person"]},
    )
    scopes = {**periods, "per_person": _section("per_person", periods)}
    described = _section("budget", {key: {"anyOf": [scope, amount]} for key, scope in scopes.items()})
    return _named(v.UNIT_FORM, amount) | {"properties": {"usd": _usd(v.USD_MAX), **described["properties"]}}


def _task() -> Schema:
    """Return the schema of a task, which has exactly one of `capability`, `plan` and `gate`."""
    gate = _section(
        "gate",
        {
            "question": {"type": "string"},
            "approvers": _texts(v.APPROVER_FORM, minItems=1),
            "expires": _text(DURATION_FORM),
            "default": {"enum": list(v.DECISIONS)},
            "exclude_requester": {"type": "boolean"},
        },
        ("question",),
    )
    compensate = {
        "agent": {"type": "string"},
        "capability": _text(v.TOOL_FORM),
        "with": {"type": "object"},
        "retry": {"$ref": "#/$defs/retry"},
        "timeout": _text(DURATION_FORM),
    }
    properties = {
        **_work(),
        "gate": gate,
        "budget": {"$ref": "#/$defs/budget"},
        "plan": _text(v.PLAN_FILE_FORM),
        "rates": {"type": "string"},
        "compensate": _section("compensate", compensate, ("capability",)),
    }
    return {
        **_section("task", properties),
        **_ITEMS_ONLY,
        "oneOf": [
            {"required": ["capability"], "properties": {"plan": False}},
            {"required": ["plan"], "properties": dict.fromkeys(sorted(CALL_FIELDS | {"gate"}), False)},
            {"required": ["gate"], "propertyNames": {"enum": sorted(GATE_FIELDS)}},
        ],
    }


def _closing_task() -> Schema:
    return {**_section("closing_task", _work(), ("capability",)), **_ITEMS_ONLY}


_NEEDED_BY_A_MODE: dict[str, list[str]] = {"direct": [], "vote": ["voters"], "market": ["max_price"]}
_OF_A_MODE = frozenset().union(*v.ASSIGN_FIELDS.values())
_ITEMS_ONLY: Schema = {"dependentRequired": {"max_parallel": ["for_each"], "allow_failures": ["for_each"]}}


def _work() -> Schema:
    """Return the schemas of the keys of a task that calls an agent."""
    dollars = {
        "type": "object",
        "properties": {"usd": _usd(v.USD_MAX)},
        "required": ["usd"],
        "additionalProperties": False,
    }
    assign = _section(
        "assign",
        {
            "mode": {"enum": list(v.ASSIGN_MODES)},
            "voters": {
                "anyOf": [
                    _integer(1, v.VOTERS_MAX),
                    {"$ref": "#/$defs/names", "minItems": 1, "maxItems": v.VOTERS_MAX},
                ]
            },
            "quorum": _integer(1, v.VOTERS_MAX),
            "method": {"enum": list(v.VOTE_METHODS)},
            "weights": _named(v.AGENT_FORM, _integer(0, v.WEIGHT_MAX)),
            "weight": {"enum": list(v.WEIGHTS)},
            "deadline": _text(DURATION_FORM),
            "auction": {"enum": list(v.AUCTIONS)},
            "max_price": {"anyOf": [_integer(1, v.PRICE_MAX), dollars]},
            "bid_timeout": _text(DURATION_FORM),
            "bidders": {"$ref": "#/$defs/names", "minItems": 1, "maxItems": v.VOTERS_MAX},
            "threshold": {"type": "number", "minimum": 0.5, "exclusiveMaximum": 1},
        },
        ("mode",),
    )
    assign["oneOf"] = [
        {
            "properties": {"mode": {"const": mode}, **dict.fromkeys(sorted(_OF_A_MODE - fields), False)},
            "required": _NEEDED_BY_A_MODE[mode],
        }
        for mode, fields in v.ASSIGN_FIELDS.items()
    ]
    output = {
        "schema": {"$ref": "#/$defs/schema"},
        "ttl": _text(DURATION_FORM),
        "files": _text(v.NAME_FORM),
    }
    return {
        "agent": {"type": "string"},
        "capability": _text(v.TOOL_FORM),
        "with": {"type": "object"},
        "needs": {"$ref": "#/$defs/names"},
        "for_each": {"anyOf": [EXPRESSION, {"type": "array"}]},
        "if": {"anyOf": [EXPRESSION, {"type": "boolean"}]},
        "when": {"enum": [str(when) for when in When]},
        "retry": {"$ref": "#/$defs/retry"},
        "timeout": _text(DURATION_FORM),
        "deadline": _text(DURATION_FORM),
        "idempotency_key": {"type": "string"},
        "assign": assign,
        "priority": {"enum": list(v.PRIORITIES)},
        "max_parallel": _integer(1, v.CONCURRENCY_MAX),
        "allow_failures": {"anyOf": [_integer(0), _text(v.PERCENT_FORM)]},
        "labels": _named(v.LABEL_FORM, _text(v.LABEL_VALUE_FORM)),
        "may": {
            "type": "array",
            "items": _text(CAPABILITIES_FORM),
            "minItems": 1,
            "maxItems": PATTERNS_MAX,
        },
        "heartbeat": _text(DURATION_FORM),
        "output": {**_section("output", output), "minProperties": 1},
    }


def _retry() -> Schema:
    backoff = {
        "initial": _text(DURATION_FORM),
        "factor": _number(1, 100),
        "max": _text(DURATION_FORM),
        "jitter": _number(0, 1),
    }
    return {
        "attempts": _integer(1, v.ATTEMPTS_MAX),
        "backoff": _section("backoff", backoff),
        "on": {"type": "array", "items": {"enum": list(v.RETRY_ON)}, "uniqueItems": True},
    }


def _value_schema() -> Schema:
    """Return the keywords allowed in a result's schema: those of an input, plus those that combine schemas."""
    below = {"$ref": "#/$defs/schema"}
    shared = {key: schema for key, schema in _input(below).items() if key not in ("default", "format")}
    schemas = {"type": "array", "items": below}
    kinds = {"enum": list(v.INPUT_TYPES)}
    return shared | {
        "type": {"anyOf": [kinds, {"type": "array", "items": kinds}]},
        "required": {"$ref": "#/$defs/names"},
        "title": {"type": "string"},
        "const": {},
        **dict.fromkeys(("prefixItems", "allOf", "anyOf", "oneOf"), schemas),
        "$ref": _text(r"^#(/.*)?$"),
        "$defs": {"type": "object", "additionalProperties": below},
    }


def _input(below: Schema) -> Schema:
    properties: Schema = {
        "type": {"enum": list(v.INPUT_TYPES)},
        "description": {"type": "string"},
        "default": {},
        "required": {"anyOf": [{"type": "boolean"}, {"$ref": "#/$defs/names"}]},
        "enum": {"type": "array", "minItems": 1},
        "pattern": {"type": "string"},
        "format": {"enum": ["path"]},
        "items": below,
        "uniqueItems": {"type": "boolean"},
        "properties": {"type": "object", "additionalProperties": below},
        "additionalProperties": {"anyOf": [{"type": "boolean"}, below]},
    }
    numbers = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")
    properties |= {key: {"type": "number"} for key in numbers}
    return properties | {key: _integer(0) for key in ("minLength", "maxLength", "minItems", "maxItems")}


def _named(form: str, schema: Schema) -> Schema:
    """Return the schema of a map whose keys the author chooses. The keys must match `form`, unless it is empty."""
    names: Schema = {"propertyNames": {"pattern": form}} if form else {}
    return {"type": "object", "additionalProperties": schema, **names}


def _text(form: str) -> Schema:
    return {"type": "string", "pattern": form}


def _texts(form: str, **counts: int) -> Schema:
    return {"type": "array", **counts, "uniqueItems": True, "items": _text(form)}


def _usd(high: int) -> Schema:
    return {"anyOf": [_number(0, high), _text(v.MONEY_FORM)]}


def _integer(low: int, high: int | None = None) -> Schema:
    return {"type": "integer", "minimum": low} | ({} if high is None else {"maximum": high})


def _number(low: float, high: float) -> Schema:
    return {"type": "number", "minimum": low, "maximum": high}
