"""The language of plan.yaml, version 1: its keys with their meaning, the forms of its values, and their limits.

The parser uses the tables for unknown keys and suggestions, the JSON Schema of plan.yaml uses them for hover texts.
"""

from __future__ import annotations

from ..budget import AMOUNT_MAX

API_VERSION, FORMER_API_VERSION = "aip/v2", "aip/v1"
API_VERSIONS = (API_VERSION, FORMER_API_VERSION)

RATES = {
    "input": "USD per million tokens read.",
    "output": "USD per million tokens written.",
    "cached_input": "USD per million tokens read from the endpoint's cache; left out, as input.",
    "cache_write": "USD per million tokens written to the endpoint's cache; left out, as input.",
    "cache_write_1h": "The same for a cache that lasts an hour; left out, as cache_write.",
    "reasoning": "USD per million tokens of reasoning; left out, as output.",
    "request": "USD for each answered request.",
}

KNOWN: dict[str, dict[str, str]] = {
    "plan": {
        "apiVersion": "aip/v2; or aip/v1, which has the older rules of replay and the older defaults.",
        "kind": "Plan.",
        "metadata": "The plan's name, description and labels.",
        "inputs": "What a run is given: `aip submit plan.yaml -i name=value`. An input without default is required.",
        "defaults": "Values for every task that does not set its own.",
        "limits": "Limits of the whole run.",
        "agents": "The agents that do the work.",
        "together": "true: the agents of the plan's own code run on one node, and can pass each other files.",
        "models": "Language models that agents may ask, as agents of their own: `models.NAME`.",
        "tools": "Outside MCP servers, as agents of their own: `tools.NAME`.",
        "tasks": "The work. A task starts when all that it needs or refers to has ended. A plan without tasks is a service.",
        "finally": "Tasks that run last, after success, failure and cancellation; not after a kill.",
        "transcripts": "How long transcripts are kept: 1m to 3660d, or off for no longer than their work; 30d if left out.",
        "rules": "Rules on this plan's calls: a file such as rules.yaml, a list of rules, or a map as in such a file.",
        "untrusted": "approval, deny, allow or {approvers: […]}: for writes after outside text was read; approval if left out.",
        "chat_approvals": "background, or blocking: a turn that awaits approval holds up its chat; background if left out.",
        "approvers_see": "call, or steps: approvers also read the request and the steps that led to a call; call if left out.",
        "ungoverned": "allow or refuse requests to vendors that no model of the plan answers; refuse if left out.",
        "repeat_framework_tools": "The tools of frameworks that are safe to repeat after a crash or an error; none if left out.",
        "env": "Environment variables for the plan's own code; a value may be secret:NAME.",
        "env_file": "A file with more such variables, such as .env, or a list of files. It is read at each submission.",
        "workdir": "The agents' working folder, such as `.`: relative paths then reach the project's real files.",
        "scratch_files": "Files in the copy of the code that agents may write, such as cache/*. An update loses them.",
        "outputs": "The results of the run: values with ${{ … }} over inputs, run and tasks.",
        "schedules": "Of a service: plans that run at set times, and are updated and ended with it.",
        "triggers": "Of a service: messages to its agents at set times, or for signed webhooks.",
    },
    "untrusted": {
        "approvers": "Persons as user:NAME or role:NAME who approve, unless the policy tracks such text."
    },
    "trigger": {
        "agent": "The agent that gets the messages.",
        "capability": "Its only one, else ask, if left out. A parameter `event` gets the event.",
        "prompt": "A text for it. A webhook's event follows, unless it has that parameter.",
        "with": "Further arguments.",
        "key": "Send all events to the agent with this key, in order; else each gets an agent of its own.",
        "cron": "The times: minute hour day month weekday.",
        "timezone": "Such as Europe/Zurich; UTC if left out.",
        "webhook": "The kind of signature: standard, github, stripe or slack.",
        "secret": "The signing secret: secret:NAME.",
        "events": "The events to handle, such as invoice.* or issues.opened; all if left out.",
        "follow_ups": "Of GitHub and Slack: take or drop the later events about a post that `events` does not name.",
        "mode": "Of Stripe: the events to handle, live, test or both; live if left out.",
        "delivers": "In place of an agent: the name of the outside event that a webhook becomes, with ${{ event.… }}.",
        "attempts": "How many attempts an event gets, whatever fails them. If left out, it waits for the end of an outage.",
        "deadline": "No attempt begins later after the event has come, such as 1h.",
        "role": "The role that rules and policies see: user, viewer or operator; user if left out.",
        "budget": "Its own limits, such as {per_day: {usd: 2}}. If left out, it has those of one person.",
    },
    "schedule": {
        "plan": "A plan with tasks in the same folder.",
        "with": "Its inputs.",
        "cron": "The times: minute hour day month weekday.",
        "timezone": "Such as Europe/Zurich; UTC if left out.",
        "overlap": "While an earlier run has not ended: skip (if left out), queue or allow.",
        "catch_up": "Missed times to run after the platform was down: none, one (if left out) or all.",
    },
    "metadata": {
        "name": "The plan's name: lower case letters, digits and - _ .",
        "description": "What the plan is for. Where it is published, models and people choose it by this.",
        "labels": "Texts by name, which policies can use.",
    },
    "defaults": {
        "timeout": "The longest time of one attempt, such as 5m.",
        "retry": "When and how often a failed attempt is repeated.",
    },
    "retry": {
        "attempts": "How many attempts in all, the first included.",
        "backoff": "How long to wait between attempts.",
        "on": "Which failures are retried: transient, timeout, agent_lost, any.",
    },
    "backoff": {
        "initial": "The first wait, such as 1s.",
        "factor": "What each further wait is multiplied by.",
        "max": "The longest wait.",
        "jitter": "The part of a wait that is random, 0 to 1.",
    },
    "limits": {
        "deadline": "The run ends after this time, such as 2h.",
        "concurrency": "Attempts at the same time.",
        "concurrency_by_label": "The same for tasks with a label, such as {effect=external-write: 1}.",
        "dynamic_tasks": "How many tasks agents may add to a run (ctx.add_tasks).",
        "budget": "Integer amounts by unit (tokens, usd_micro, tool_calls) for the whole run, and limits by period.",
        "on_exceeded": "What happens when the budget is used up: pause, fail or finish_running.",
        "slot_price": "The most that it pays for a slot and hour on a kind of node, such as {gpu: 0.40}. Needs a deadline.",
    },
    "budget": {
        "per_day": "Amounts for each day (UTC), which all runs of the plan share.",
        "per_month": "The same for each calendar month.",
        "per_person": "Limits for each person, such as {per_day: {usd: 2}}.",
    },
    "per_person": {"per_day": "Amounts for each day (UTC).", "per_month": "Amounts for each calendar month."},
    "agent": {
        "use": "The agent's class or function, module:Name, beside the plan or installed; or mcp://, one tool server.",
        "key": "One agent for all runs, by its name, such as ${{ inputs.user }}; without it each run has its own.",
        "replicas": "How many of it: a number, or {min, max}.",
        "isolation": "cell: many agents share a process; process: each has its own; container: each in a sandbox.",
        "image": "With isolation: container, the image of the container: NAME@sha256:…, which podman has on this machine.",
        "density": "How many agents of this kind share one cell.",
        "resources": "The resources that one agent reserves.",
        "node": "The kind of node that it runs on, such as edge or gpu; an ordinary node if left out.",
        "data": "The name of its folder `ctx.data_dir`, such as books. The agent then runs on the control node.",
        "restart": "What its supervisor does when it fails.",
        "runtime_env": "Ray's runtime environment for its cells.",
        "config": "The values of its class's `Config`: plain values, and secrets as secret:NAME.",
        "effects": "The connectors of the platform's effects.yaml that it may use; none if left out.",
    },
    "model": {
        "base_url": "The URL of the endpoint, such as http://127.0.0.1:8000/v1; left out, the provider's.",
        "model": "PROVIDER:NAME, such as anthropic:claude-sonnet-5-5, or the endpoint's name for the model.",
        "provider": "The provider behind a base_url, such as anthropic: it gives the API, the key, the window and the prices.",
        "api": "The API that the endpoint speaks: chat (completions), responses or messages.",
        "api_key": "A reference to the key: secret:NAME, or cloud:azure, cloud:vertex or cloud:bedrock; or none.",
        "api_version": "The api-version of an Azure endpoint that needs one, such as 2024-10-21.",
        "prices": "USD per million tokens; left out, the provider's. Required if the plan limits money.",
        "max_output_tokens": "The longest answer, in tokens.",
        "context_tokens": "How many tokens the model can read and write in one call.",
        "timeout": "The longest time of one call; 120s if left out, an hour at most.",
        "idle_timeout": "The longest pause within a streamed answer; 30s if left out.",
        "output_limit_field": "The endpoint's field for the limit of an answer: max_tokens or max_completion_tokens.",
        "structured_output": "json_schema, or validate for endpoints without response_format.",
        "retries": "How often a call is repeated after a temporary failure.",
        "concurrency": "Calls at the same time, in all runs; if left out, as many as the vendor takes.",
        "calls_from": "On a cluster, the node that its requests leave from: caller or control.",
        "reasoning": "How much the model thinks: an effort such as none, low or high, or a number of tokens.",
        "seed": "The seed of sampling, where the API has one.",
        "top_p": "The share of probability that tokens are sampled from, 0 to 1.",
        "headers": "Further headers of each request; secrets as secret:NAME.",
        "extra_body": "Further fields of each request's body.",
        "fallback": "Other models of the plan that are called, in this order, when this one is unavailable.",
        "serves": "The names of models in the agents' code that this one answers for; * stands for any text.",
        "web_search": "Whether calls may use the vendor's web search. Searches cost money that budgets do not bound.",
    },
    "prices": {
        **RATES,
        "tiers": "Other prices for all tokens of a request with a long prompt, in rising order.",
    },
    "tier": {"above": "These prices apply to prompts of more tokens than this.", **RATES},
    "tool": {
        "command": "The program that serves tools over its standard streams, as a list of words.",
        "url": "The URL of a server that is called over HTTP, instead of a command.",
        "env": "The program's environment variables; a value may be secret:NAME. It inherits no others from the platform.",
        "headers": "Headers of every request; a value may be secret:NAME or Bearer secret:NAME.",
        "allow": "The tools that may be called, by name, and resources.read or prompts.get; ['*'] for all.",
        "effects": "Tools that change the outside world, and run only once for each piece of work; ['*'] for all.",
        "approval": "By tool, or '*' for all others: the approval of a person that each call needs first.",
        "timeout": "The longest time of one call; 30s if left out.",
        "start_timeout": "The longest time until the server has listed its tools: 30s if left out, 55s at most.",
        "result_bytes_max": "The largest answer, such as 64Ki: 1Mi if left out, 8Mi at most.",
        "concurrency": "Calls that the server works on at the same time: 8 if left out.",
        "calls_from": "On a cluster, the node that its requests leave from: caller or control.",
        "session": "The owner of each session with the server: shared, person or conversation. If left out, person in a service "
        "of aip/v2 and with personal logins, else shared.",
        "sessions_max": "The most open sessions of persons or conversations: 16 for a command and 256 for a URL if left out.",
        "login": "The login to a server at a URL: the secret:NAME of `aip mcp login`, or personal for each person's own.",
        "client_id": "The OAuth client of personal logins, or the URL of its metadata; one is registered if left out.",
        "client_secret": "That client's password: secret:NAME.",
        "sampling": "The model of the plan, by its name under models, that answers when the server asks for one.",
        "protocol": "The version of the protocol: auto, or 2025-11-25 or 2026-07-28 if a server cannot negotiate it.",
        "cwd": "The program's working directory.",
    },
    "approval": {
        "approvers": "Persons as user:NAME or role:NAME; one of them is enough.",
        "when": "A condition in CEL on the call's arguments, such as usd > 50; always if left out.",
        "question": "Stands before the call, for the approver.",
        "expires": "After this time, such as 24h, the call counts as denied.",
        "exclude_requester": "true: the person for whom the call is made may not decide it.",
    },
    "replicas": {"min": "How many run all the time.", "max": "How many can run at the same time."},
    "resources": {"cpu": "Cores, such as 0.1.", "memory": "Bytes, such as 64Mi."},
    "restart": {
        "strategy": "one_for_one, one_for_all or rest_for_one.",
        "max": "How many restarts are allowed within the time, before the failure is escalated.",
        "within": "The time, such as 1m.",
    },
    "task": {
        "agent": "An agent of this plan; if left out, the registry finds one with the capability.",
        "capability": "What the agent has to do: the name of its method with @capability.",
        "with": "The arguments; ${{ … }} refers to inputs, tasks, run, item and index.",
        "needs": "Tasks that must end first, besides those that expressions refer to.",
        "for_each": "A list: the task runs once for each item, as `item` and `index`.",
        "if": "An expression: false skips the task. It is evaluated before for_each.",
        "when": "Which ends of its needs let the task start: all_ok, none_failed, any_ok, always.",
        "retry": "As under defaults, which holds for whatever is not set here.",
        "timeout": "The longest time of one attempt.",
        "deadline": "The longest time of the task with all its attempts.",
        "idempotency_key": "A text that is the same for every attempt of the same work.",
        "gate": "A question to a person, instead of work.",
        "assign": "How agents are chosen: {mode: direct}, {mode: vote, voters: …} or {mode: market, …}.",
        "budget": "What this task may spend of the run's budget.",
        "priority": "low, normal or high: which of two ready tasks starts first.",
        "max_parallel": "With for_each: attempts of this task at the same time.",
        "allow_failures": "With for_each: how many items may fail, as a number or as 20%; their outputs are null.",
        "labels": "Texts by name on its messages, for policies and limits.concurrency_by_label.",
        "may": "What agents may call while they work on it, as AGENT.CAPABILITY or AGENT.*; all that policy allows if left out.",
        "heartbeat": "An attempt that reports no progress for this long counts as lost, and is repeated.",
        "rates": "An earlier task whose agents it grades: its answer has `quality` (0 to 1), `honest` (true or false) or both.",
        "output": "What a result must be, how long it is kept, and which files are in it.",
        "plan": "The file of another plan, which this task runs: `with` has its inputs, its outputs are the result.",
        "compensate": "What undoes the task if the run fails or is cancelled after the task has succeeded.",
    },
    "output": {
        "schema": "A JSON Schema. A result that does not match it fails the attempt.",
        "ttl": "How long a large result is kept after the last task that needs it, such as 7d.",
        "files": "The field of the result that has files, as texts by name: `aip run files` saves them.",
    },
    "compensate": {
        "agent": "The agent that undoes it; if left out, the task's own agent.",
        "capability": "What the agent has to do. It may be called twice, so it must be repeatable.",
        "with": "The arguments, evaluated after all work has ended: they can refer to any task, run.state and run.error.",
        "retry": "As under defaults.",
        "timeout": "The longest time of one attempt; if left out, as under defaults, or 5m.",
    },
    "gate": {
        "question": "The question to the person.",
        "approvers": "Persons as user:NAME or role:NAME, or one council:NAME; if left out, everybody who may approve runs.",
        "expires": "How long it waits for an answer, such as 24h.",
        "default": "The decision when it expires: approve or deny.",
        "exclude_requester": "true: the person who has submitted the run may not decide.",
    },
    "assign": {
        "mode": "direct, vote or market.",
        "voters": "Agents by name, or a number of replicas of `agent`.",
        "quorum": "How many valid votes must arrive; if left out, those of a majority of the voters.",
        "method": "How votes are counted: majority, weighted or ranked.",
        "weights": "The weight of each voter, by name; 1 if left out.",
        "weight": "reputation: votes count by the voters' reputation; at an auction the lowest price ÷ reputation wins.",
        "deadline": "The longest time of the vote; later answers do not count.",
        "auction": "vickrey: sealed bids, the lowest wins at the second price; in dollars at its own.",
        "max_price": "With mode: market, the most that one item of the work may cost: credits, or {usd: 0.01} for sellers.",
        "bid_timeout": "How long a bidder has to answer; 5s if left out.",
        "bidders": "Agents by name; if left out, every agent under `agents`.",
        "threshold": "The part of the votes that an answer must exceed: 0.5 is a majority.",
    },
    "input": {
        "type": "string, integer, number, boolean, array, object or null.",
        "description": "For people.",
        "default": "The value if none is given.",
        "required": "Whether a value must be given; for an object, the names that it must have.",
        "enum": "The values that are allowed.",
        "minimum": "The smallest value that is allowed.",
        "maximum": "The largest value that is allowed.",
        "exclusiveMinimum": "The value must be more than this.",
        "exclusiveMaximum": "The value must be less than this.",
        "minLength": "The least number of characters.",
        "maxLength": "The largest number of characters.",
        "pattern": "A regular expression that must match a part of the text.",
        "format": "path: a file or folder, made absolute.",
        "items": "What each item must be.",
        "minItems": "The least number of items.",
        "maxItems": "The largest number of items.",
        "uniqueItems": "Whether no two items may be equal.",
        "properties": "What each member must be.",
        "additionalProperties": "Whether other members may be there, or what they must be.",
    },
}

KNOWN["closing_task"] = {
    key: meaning
    for key, meaning in KNOWN["task"].items()
    if key not in ("gate", "budget", "compensate", "plan", "rates")
}
KNOWN["tool_config"] = {  # The keys of `tools:` entries, less those that `use: mcp://…` implies.
    key: meaning for key, meaning in KNOWN["tool"].items() if key not in ("command", "url")
}
KNOWN["a2a_config"] = {  # There is no `url` key, since `use: a2a://…` gives the URL.
    "timeout": "The longest time of one call; 5m if left out.",
    **{key: KNOWN["tool"][key] for key in ("headers", "result_bytes_max")},
}
KNOWN["schema"] = {
    **{key: meaning for key, meaning in KNOWN["input"].items() if key not in ("default", "format")},
    "required": "The names that an object must have.",
    "title": "For people.",
    "const": "The only value that is allowed.",
    "prefixItems": "What the first items must be, one by one.",
    "allOf": "It must be all of these.",
    "anyOf": "It must be at least one of these.",
    "oneOf": "It must be one of these.",
    "$ref": "A place of the same schema: #/$defs/NAME.",
    "$defs": "Schemas by name, for $ref.",
}

NOT_YET: dict[str, frozenset[str]] = {
    "plan": frozenset({"schedule", "plans"}),
    "task": frozenset({"schedule"}),
    "agent": frozenset({"labels"}),
}
NOT_YET_VALUES: dict[str, frozenset[str]] = {
    "mode": frozenset({"auction", "swarm"}),
    "method": frozenset({"approval", "borda", "plurality", "quadratic", "unanimous"}),
}
NOT_YET_USES = ("acp://", "anp://", "builtin:")

PRIORITIES = ("low", "normal", "high")
ISOLATIONS = ("cell", "process", "container")
ASSIGN_FIELDS: dict[str, frozenset[str]] = {
    "direct": frozenset(),
    "vote": frozenset({"voters", "quorum", "threshold", "method", "weights", "weight", "deadline"}),
    "market": frozenset({"auction", "max_price", "bid_timeout", "bidders", "weight"}),
}
ASSIGN_MODES = tuple(ASSIGN_FIELDS)
VOTE_METHODS = ("majority", "weighted", "ranked")
WEIGHTS = ("reputation",)
AUCTIONS = ("vickrey",)
INPUT_TYPES = ("string", "integer", "number", "boolean", "array", "object", "null")
SESSIONS = ("shared", "person", "conversation")
SESSIONS_MAX = 4_096
CALLS_FROM = ("caller", "control")
RETRY_ON = ("transient", "timeout", "agent_lost", "any")
STRATEGIES = ("one_for_one", "one_for_all", "rest_for_one")
DECISIONS = ("approve", "deny")

_FILE_NAME = r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,99}"
# The path of a sub-plan. It must be in or below the parent plan's folder, since only that folder is uploaded.
PLAN_FILE_FORM = rf"^(\./)?({_FILE_NAME}/){{0,9}}{_FILE_NAME}\.ya?ml$"
PLAN_NAME_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"
# The form of task, input and output names, which must be valid after a dot in an expression.
NAME_FORM = r"^[A-Za-z][A-Za-z0-9_]{0,62}$"
AGENT_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"  # The type part of an address.
USE_FORM = r"^[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*:[A-Za-z_][A-Za-z0-9_]*$"
# A container image. Its digest is required, because a tag can be moved to another image. A tag is allowed, but has no effect.
IMAGE_FORM = (
    r"^[a-z0-9][a-z0-9._-]{0,252}(:[0-9]{1,5})?(/[a-z0-9][a-z0-9._-]{0,127}){0,8}"
    r"(:[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?@sha256:[0-9a-f]{64}$"
)
CAPABILITY_FORM = r"^[a-z][a-z0-9_]{0,62}(\.[a-z][a-z0-9_]{0,62}){0,3}$"
APPROVER_FORM = r"^((user|role):[^\s:]{1,128}|council:[a-z][a-z0-9-]{0,23})$"
PERSON_OR_ROLE_FORM = r"^(user|role):[^\s:=]{1,128}$"  # The same form as in `aip.Approval`.
APPROVERS_MAX = 64  # The same limit as in `aip.Approval`.
# The maximum number of entries in a budget with daily or monthly limits. The budget ledger counts at most 16 units, such as
# tokens or money. It also counts units without a limit, so room must remain for those.
LIMITS_MAX = 10
# The maximum length in characters of a plan's `untrusted.approvers` list, which is copied into every message of the run.
UNTRUSTED_CHARS_MAX = 180
TRIGGER_ROLES = ("user", "viewer", "operator")
FOLLOW_UPS = ("drop", "take")
EVENT_MODES = ("live", "test", "both")
UNIT_FORM = r"^[a-z][a-z0-9_]{0,62}$"
BESIDE_FORM = r"^\w[\w.-]{0,100}\.ya?ml$"
# The form of model and tool server names. Dots are excluded, so `tools.git.log` can only mean the tool `log` of `git`.
PART_FORM = r"^[a-z][a-z0-9_-]{0,54}$"
PERSONAL = "personal"  # The `login` value that gives each person their own login to a tool server.
REFERENCE_FORM = r"^secret:[A-Za-z_][A-Za-z0-9_]{0,127}$"  # The names are those that aip.secret accepts.
# A secret reference with an optional word before it, as in `Bearer secret:NAME`.
HIDDEN_FORM = r"^([A-Za-z][A-Za-z0-9_-]{0,31} )?secret:[A-Za-z_][A-Za-z0-9_]{0,127}$"
# The form of a model's URL. It may not contain a password, because the plan's text is stored in the journal.
MODEL_URL_FORM = r"^https?://[^\s/@?#]+(/[^\s@?#]*)?$"
MODEL_FORM = r"^[^\x00-\x1f]{1,200}$"
TOOL_URL_FORM = r"^https?://[^\s/@]+(/[^\s@]*)?$"
MCP = "mcp://"
_WORD = r"[A-Za-z0-9_@:,+./=-]+"  # Characters without a meaning for shells and URLs.
MCP_COMMAND_FORM = rf"^mcp://stdio/(\.{{0,2}}/{_WORD}|[A-Za-z0-9_+.-]+)( {_WORD})*$"
MCP_HOST_FORM = (
    r"^mcp://(?!stdio(/|:|$))[A-Za-z0-9][A-Za-z0-9.-]{0,252}(:[0-9]{1,5})?/[A-Za-z0-9._~/-]{0,1000}$"
)
A2A = "a2a://"
A2A_FORM = r"^a2a://[A-Za-z0-9][A-Za-z0-9.-]{0,252}(:[0-9]{1,5})?(/[A-Za-z0-9._~/-]{0,1000})?$"
DATA_FORM = r"^[a-z][a-z0-9_-]{0,62}$"  # The value becomes the name of a folder.
NODE_FORM = r"^[a-z][a-z0-9_]{0,30}$"  # The value becomes part of a Ray resource name.
CONNECTOR_FORM = r"^[a-z][a-z0-9_-]{0,62}$"  # The form of connector names in effects.yaml.
CONNECTORS_MAX = 64  # The maximum number of connectors that one agent may use.
TOOL_FORM = r"^[A-Za-z0-9_][A-Za-z0-9_./-]{0,127}$"  # The form of tool names in MCP 2025-11-25.
TOOL_OR_ANY_FORM = rf"^(\*|{TOOL_FORM[1:-1]})$"
ENVIRONMENT_KEYS = ("env_file", "env", "workdir", "scratch_files")
PLATFORM_VARIABLES = ("AIP_", "RAY_")
LOCAL_PATH_FORM = r"^[^\x00-\x1f]+$"
VARIABLE_FORM = r"^[A-Za-z_][A-Za-z0-9_]{0,127}$"
HEADER_FORM = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}$"  # RFC 9110, 5.1.
MONEY_FORM = r"^[0-9]{1,9}(\.[0-9]{1,6})?$"  # USD, to the micro-dollar.
LABEL_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"
LABEL_HINT = "use lower case letters, digits and - _ .; task, attempt and approved are set by AIP"
LABEL_VALUE_FORM = r"^[^\x00-\x1f=]{1,200}$"
LABEL_LIMIT_FORM = r"^[a-z][a-z0-9_.-]{0,62}=[^\x00-\x1f=]{1,200}$"  # label=value
RESERVED_LABELS = frozenset({"task", "attempt", "approved"})
PERCENT_FORM = r"^(100|[0-9]{1,2}(\.[0-9]{1,2})?)%$"
RESERVED_NAMES = frozenset({"in", "true", "false", "null"})  # Words with a meaning in expressions.

ATTEMPTS_MAX = 100  # A task that has failed this often will fail again.
CONCURRENCY_MAX = 100_000
# The maximum price of one item in credits, so that the total for a `for_each` stays below 2**53.
PRICE_MAX = 10**9
WEIGHT_MAX = 10**9
VOTERS_MAX = 1_000
USD_MAX = AMOUNT_MAX // 1_000_000
PRICE_USD_MAX = 10_000  # The maximum price per million tokens. A higher price is surely a mistake.
SLOT_PRICE_USD_MAX = 10_000  # The highest hourly price for hosting one agent. More is surely a mistake.
TRANSCRIPTS = "aip.transcripts"  # The plan label for how long transcripts are kept: "off", or seconds.
TOOL_PATTERN_FORM = r"^[A-Za-z0-9_.*-]{1,128}$"
CHAT_APPROVALS = ("background", "blocking")
APPROVERS_SEE = ("call", "steps")
UNGOVERNED = ("allow", "refuse")
UNTRUSTED = ("approval", "deny", "allow")
TRANSCRIPTS_S_MIN, TRANSCRIPTS_S_MAX = 60.0, 3_660 * 86_400.0
LABELS_MAX = 32  # The maximum number of labels on a task, since each of its messages carries them.
CALLS_MAX = 1_000  # The maximum number of concurrent calls to one model.
CALL_RETRIES_MAX = 10
TOKENS_MAX = 100_000_000
CALL_S_MAX = 3_600.0
CLOUD_KEYS = ("cloud:azure", "cloud:vertex", "cloud:bedrock")
API_VERSION_FORM = r"^[A-Za-z0-9.-]{1,40}$"
NO_KEY = "none"
TIERS_MAX = 8
MODEL_APIS = ("chat", "responses", "messages")
EFFORT_FORM = r"^[a-z]{1,16}$"  # Any word is allowed, since vendors add effort levels with new models.
SEED_MAX = 2**53 - 1
FALLBACKS_MAX = 8
# The maximum number of model name patterns in one model's `serves` list, since all pairs of patterns are checked for overlap.
SERVED_MAX = 32
SERVED_FORM = r"^(?!.*\*\*)[A-Za-z0-9*][A-Za-z0-9*._:/@+-]{0,199}$"
OUTPUT_LIMIT_FIELDS = ("max_tokens", "max_completion_tokens")
STRUCTURED_OUTPUTS = ("json_schema", "validate")
# The maximum number of entries in a command, an environment, a set of headers or a tool list.
WORDS_MAX = 256
# These repeat the limits in aip.protocols.mcp, so that a plan that exceeds them is refused before any server starts.
TOOL_START_S_MAX = 55.0  # A tool server must start sooner than the cell's own timeout for starting an agent.
TOOL_RESULT_BYTES_MAX = 8 * 2**20  # This equals the largest message size.
TOOL_CALLS_MAX = 256
PROTOCOLS = ("auto", "2025-11-25", "2026-07-28")
# With less memory, the interpreter does not start (aip.compute.sandbox).
SANDBOX_MEMORY_BYTES_MIN = 128 * 2**20
TEXT_CHARS_MAX = 4_096  # The maximum length of a question, label or description.
