"""The forms and limits of the values in plan.yaml, and the words that are reserved for later versions.

The keys themselves are declared beside the code that reads them (see `reader.Key`).
"""

from __future__ import annotations

from ...base.formats.amounts import AMOUNT_MAX
from ...migrations.versions import API_VERSION as API_VERSION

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

ASSIGN_FIELDS: dict[str, frozenset[str]] = {
    "direct": frozenset(),
    "vote": frozenset({"voters", "quorum", "threshold", "method", "weights", "weight", "deadline"}),
    "market": frozenset({"auction", "max_price", "bid_timeout", "bidders", "weight"}),
}
INPUT_TYPES = ("string", "integer", "number", "boolean", "array", "object", "null")
SESSIONS_MAX = 4_096
RETRY_ON = ("transient", "timeout", "agent_lost", "any")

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
RULES_HINT = "write rules: rules.yaml, or a list of rules"
VARIABLE_FORM = r"^[A-Za-z_][A-Za-z0-9_]{0,127}$"
HEADER_FORM = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}$"  # RFC 9110, 5.1.
MONEY_FORM = r"^[0-9]{1,9}(\.[0-9]{1,6})?$"  # USD, to the micro-dollar.
LABEL_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"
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
EFFORT_FORM = r"^[a-z]{1,16}$"  # Any word is allowed, since vendors add effort levels with new models.
SEED_MAX = 2**53 - 1
FALLBACKS_MAX = 8
# The maximum number of model name patterns in one model's `serves` list, since all pairs of patterns are checked for overlap.
REASONS_MAX = 16
SERVED_MAX = 32
SERVED_FORM = r"^(?!.*\*\*)[A-Za-z0-9*][A-Za-z0-9*._:/@+-]{0,199}$"
# The maximum number of entries in a command, an environment, a set of headers or a tool list.
WORDS_MAX = 256
# These repeat the limits in aip.protocols.mcp, so that a plan that exceeds them is refused before any server starts.
TOOL_START_S_MAX = 55.0  # A tool server must start sooner than the cell's own timeout for starting an agent.
TOOL_RESULT_BYTES_MAX = 8 * 2**20  # This equals the largest message size.
TOOL_CALLS_MAX = 256
# With less memory, the interpreter does not start (aip.compute.sandbox).
SANDBOX_MEMORY_BYTES_MIN = 128 * 2**20
TEXT_CHARS_MAX = 4_096  # The maximum length of a question, label or description.

EXCLUDE_REQUESTER = (
    "By default they approve only as the platform's owner, or if `approvers` has `role:user` or only their name. "
    "With `true` they never do, and with `false` like any approver."
)
