"""Declares every store of the data directory. Code gets its paths here, as in `stores.LEDGER.at(home)`.

    store.py       the fields of a declaration
    lookup.py      finds the declaration of a file
    formats.py     records the format versions, and refuses a data directory of a later AIP
    table.py       generates the manual's table (`scripts/generate/reference`)

    field            what it controls
    files            encryption (`at_rest/encrypted_files.py`), replicas (`consensus/file_treatment.py`),
                     backups (`backup/contents.py`)
    readable         the list of plaintext in `aip doctor`
    version          the refusal of newer data directories, and the sample files that `tests/storage/journals` requires
    erasure          the steps of `aip erase`, and the data that it reports as remaining
    retention        the removal of old files, and the disk usage forecast of `aip doctor`
    quota            a project's stored bytes (`deployment/project_use.py`)

To add a store, declare it in this file. `tests/ray/test_ray_journey.py` fails on any file that no store declares,
and `tests/storage/test_canary.py` on a store that has no row there.
"""

from __future__ import annotations

from .store import ANY, ITSELF, Copy, Encryption, Erasure, Files, Quota, Retention, Rooted, Store, journal

IMPERSONAL = Erasure("", "")
FOR_GOOD = Retention((), "never", by_age=False)
REBUILT = "it is made again"

_PLAIN_FILE = (Files("", ITSELF, Copy.WHOLE, Encryption.NONE),)
_LOCAL_FILE = (Files("", ITSELF, Copy.NONE, Encryption.NONE),)
_LOCAL_FOLDER = (Files("**", ANY, Copy.NONE, Encryption.NONE),)
_OBJECTS = (
    Files("objects/*", "[0-9a-f]{62}", Copy.WHOLE, Encryption.FILE),
    Files("refs/**", ".+", Copy.GROWS, Encryption.NONE),
    Files("temp/**", ANY, Copy.NONE, Encryption.NONE),
)
_SIGNED = (
    Files(".*/**", ANY, Copy.NONE, Encryption.NONE),
    Files("", r"\..*", Copy.NONE, Encryption.NONE),
    Files("**", r".*\.(key|pem)", Copy.KEY, Encryption.NONE),
    Files("**", ".+", Copy.WHOLE, Encryption.NONE),
)
_SPECS = (Files("runs/*", r"spec\.msgpack", Copy.WHOLE, Encryption.FILE),)
_WITH_RUNS = Retention(("runs_days",), "`runs_days`", by_age=False)
_NAMED = "their name, agents' keys and idempotency keys, in the audit log and in records of effects, payments and reputation"
_SAID = "what other people's runs, councils and kill orders say of them, and their decisions in others' work"
_UNMARKED = (
    "events, messages and transcripts of others that have them without this id, such as by their name alone"
)
_KNOWN = "what the documents of `knowledge` say of them"

# Work ---------------------------------------------------------------------------------------------------------------------

RUNS = Store(
    name="runs",
    path="runs/{run}",
    holds="each run's plan, journal and log",
    version=12,
    files=(
        *journal("journal"),
        Files("", r"log\.jsonl", Copy.LOG, Encryption.FILE),
        Files("", r"spec\.msgpack|view\.json|held\.json|log\.old\.jsonl", Copy.WHOLE, Encryption.FILE),
    ),
    readable="",
    erasure=Erasure("runs", _SAID),
    retention=_WITH_RUNS,
    quota=Quota.RUN,
    if_lost="runs cannot be read or resumed",
)
ATTACHMENTS = Store(
    name="attachments",
    path="artifacts/people/{project}/{owner}",
    holds="people's files and workspaces",
    version=2,
    files=_OBJECTS,
    readable="",
    erasure=Erasure("messages", ""),
    retention=Retention(("conversations_days",), "`conversations_days`", by_age=False),
    quota=Quota.FOLDER,
    if_lost="conversations lack their files, and workspaces are empty",
)
ARTIFACTS = Store(
    name="artifacts",
    path="artifacts",
    holds="results over 4 KiB, named by their SHA-256",
    version=1,
    files=_OBJECTS,
    readable="",
    erasure=Erasure("runs", _SAID),
    retention=_WITH_RUNS,
    quota=Quota.RUN,
    if_lost="runs lack these results",
)
DOCUMENTS = Store(
    name="documents",
    path="code/{digest}.documents",
    holds="the documents of `knowledge` with their names; without `at_rest` they lie in their code",
    version=1,
    files=(Files("", ITSELF, Copy.WHOLE, Encryption.FILE),),
    readable="",
    erasure=Erasure("", _KNOWN),
    retention=Retention(("code_days", "runs_days"), "with their code", by_age=False),
    quota=Quota.NONE,
    if_lost="their agents do not start",
)
TEXTS = Store(
    name="parsed documents",
    path="code/{digest}.text",
    holds="the text of each document of `knowledge`, with its terms and vectors",
    version=1,
    files=(Files("", ITSELF, Copy.WHOLE, Encryption.FILE),),
    readable="",
    erasure=Erasure("", _KNOWN),
    retention=Retention(("code_days",), "`code_days` after they were last read", by_age=False),
    quota=Quota.NONE,
    if_lost="the documents are parsed again",
)
CODE = Store(
    name="code",
    path="code",
    holds="submitted code",
    version=1,
    files=(
        Files("**/__pycache__/**", ANY, Copy.NONE, Encryption.NONE),
        Files(".*/**", ANY, Copy.NONE, Encryption.NONE),
        Files("", r"\..*", Copy.NONE, Encryption.NONE),
        Files("*/**", ANY, Copy.WHOLE, Encryption.NONE),
        Files("", r".+\.(json|use|embedded-.+)", Copy.WHOLE, Encryption.NONE),
    ),
    readable="code",
    erasure=IMPERSONAL,
    retention=Retention(("code_days", "runs_days"), "`code_days`, once unused", by_age=False),
    quota=Quota.NONE,
    if_lost="runs cannot be resumed",
)
ORCHESTRATOR = Store(
    name="pools",
    path="state/orchestrator",
    holds="pools, open runs and schedules",
    version=7,
    files=journal(),
    readable="",
    erasure=Erasure("runs", ""),
    retention=Retention((), "with their runs and code", by_age=False),
    quota=Quota.NONE,
    if_lost="no run or schedule goes on",
)
SCHEDULES = Store(
    name="schedules",
    path="state/schedules",
    holds="the plans of schedules",
    version=1,
    files=_SPECS,
    readable="",
    erasure=IMPERSONAL,
    retention=Retention((), "`aip schedule rm`", by_age=False),
    quota=Quota.NONE,
    if_lost="schedules start no run",
)
PUBLISHED = Store(
    name="published plans",
    path="state/published",
    holds="plans that are offered as agents",
    version=1,
    files=_SPECS,
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="publish them again",
)
PLAN_RELEASES = Store(
    name="releases of plans",
    path="state/plans",
    holds="the latest rules of each plan, which also bind its earlier runs",
    version=1,
    files=(Files("", r"[0-9a-f]{32}", Copy.WHOLE, Encryption.FILE),),
    readable="",
    erasure=IMPERSONAL,
    retention=Retention(("runs_days",), "`runs_days`, once no run or schedule has the plan", by_age=True),
    quota=Quota.NONE,
    if_lost="runs have only their own rules until the next release",
)
MESSAGES = Store(
    name="messages",
    path="state/broker/{project}",
    holds="messages, events, timers and conversations",
    version=17,
    files=journal(),
    readable="",
    erasure=Erasure("messages", _UNMARKED),
    retention=Retention((), "by kind; chats after `conversations_days`", by_age=False),
    quota=Quota.FOLDER,
    if_lost="messages are not delivered, and chats are empty",
)
PARTITIONS = MESSAGES._replace(
    name="partitions",
    path="state/partitions/{project}/{number}",
    holds="the conversations of the broker's further partitions",
    if_lost="the chats of some people are empty",
)
CHECKPOINTS = Store(
    name="checkpoints",
    path="state/checkpoint-0",
    holds="agents' states, records of effects, and business keys",
    version=17,
    files=journal(),
    readable="",
    erasure=Erasure(
        "conversations",
        "states and results that others or an earlier version have stored, if they have them without this id",
    ),
    retention=Retention(
        (), "with their run, service or chat; business keys until they are released", by_age=False
    ),
    quota=Quota.NONE,
    if_lost="agents start empty, and effects have no records",
)
STEPS = Store(
    name="steps",
    path="state/steps",
    holds="the recorded steps of unfinished work, and the calls of clients that act",
    version=14,
    files=journal(),
    readable="",
    erasure=Erasure("transcripts", ""),
    retention=Retention((), "they move to their transcript", by_age=False),
    quota=Quota.NONE,
    if_lost="unfinished durable work repeats its steps",
)
TRANSCRIPTS = Store(
    name="transcripts",
    path="state/transcripts",
    holds="the steps of finished work",
    version=1,
    files=(
        Files("due/**", r".*\.index", Copy.GROWS, Encryption.NONE),
        Files("runs", ".+", Copy.WHOLE, Encryption.NONE),
        Files("*", r"w-[0-9a-f]{32}(\.[0-9a-f]{32})?", Copy.WHOLE, Encryption.FILE),
    ),
    readable="",
    erasure=Erasure("transcripts", _UNMARKED),
    retention=Retention((), "the plan's `transcripts`", by_age=False),
    quota=Quota.NONE,
    if_lost="nothing can be shown, replayed or rehearsed",
)
MEMORY = Store(
    name="memory",
    path="memory/{project}/{name}",
    holds="memories",
    version=1,
    files=journal(),
    readable="",
    erasure=Erasure("memories", ""),
    retention=FOR_GOOD,
    quota=Quota.FOLDER,
    if_lost="they are empty",
)
DATA = Store(
    name="data",
    path="data/{project}/{name}",
    holds="agents' own files, in `ctx.data_dir`",
    version=1,
    files=(Files("**", ANY, Copy.IN_PLACE, Encryption.NONE),),
    readable="agents' own files in data/",
    erasure=Erasure("", "what agents have written to their own folders in data/"),
    retention=FOR_GOOD,
    quota=Quota.FOLDER,
    if_lost="the folders are empty",
)
REGISTRY = Store(
    name="registry",
    path="state/registry",
    holds="agent types and their capabilities",
    version=2,
    files=journal(),
    readable="",
    erasure=IMPERSONAL,
    retention=Retention((), "with their code", by_age=False),
    quota=Quota.NONE,
    if_lost="submit the agents again",
)

# Governance ---------------------------------------------------------------------------------------------------------------

AUDIT = Store(
    name="audit",
    path="audit",
    holds="the audit log, whose personal content is encrypted",
    version=1,
    files=(
        Files("", r"audit\.index.*", Copy.NONE, Encryption.NONE),
        Files("", r"audit\.jsonl", Copy.LOG, Encryption.NONE),
        Files("audit.tree", ".+", Copy.LOG, Encryption.NONE),
        Files("audit.messages", ".+", Copy.LOG, Encryption.NONE),
        Files("**", r"audit[.-].+", Copy.WHOLE, Encryption.NONE),
    ),
    readable="the facts of the audit log",
    erasure=Erasure("audit", _NAMED),
    retention=Retention((), "never; it is archived after `audit_days`", by_age=False),
    quota=Quota.NONE,
    if_lost="a new log begins",
)
WITNESSES = Store(
    name="witnesses",
    path="state/witness-{node}",
    holds="what a node has seen of the audit log",
    version=1,
    files=(Files("**", ".*", Copy.WITNESS, Encryption.NONE),),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the witness begins anew",
)
LEDGER = Store(
    name="ledger",
    path="state/ledger",
    holds="budgets and spending",
    version=2,
    files=journal(),
    readable="",
    erasure=Erasure(
        "transcripts", "the sums of their budgets, under a hash of the name, until a day after each period"
    ),
    retention=Retention((), "after each budget's period", by_age=False),
    quota=Quota.NONE,
    if_lost="budgets begin at zero",
)
RULE_MEMORY = Store(
    name="memory of rules",
    path="state/rules",
    holds="the sums of rules, and the calls and prompts of conversations that rules read",
    version=2,
    files=journal(),
    readable="",
    erasure=Erasure(
        "transcripts",
        "the sums of rules, under hashes, until the end of their period or conversation, if they have one",
    ),
    retention=Retention(
        (), "with their run or chat; sums after their period, or with their conversation", by_age=False
    ),
    quota=Quota.NONE,
    if_lost="sums begin at zero, and rules know no earlier call",
)
KILL = Store(
    name="kill orders",
    path="state/kill",
    holds="kill orders, and which agent has spawned which",
    version=1,
    files=(
        *journal(),
        Files("", r"fence|.*\.commits", Copy.NONE, Encryption.NONE),
        Files("nodes/**", ANY, Copy.NONE, Encryption.NONE),
        Files("", r".*\.jsonl", Copy.GROWS, Encryption.NONE),
        Files("lineage", ".+", Copy.GROWS, Encryption.NONE),
        Files("", r"identity|follows|.*\.json", Copy.WHOLE, Encryption.NONE),
    ),
    readable="kill orders",
    erasure=Erasure("", _SAID),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the orders end",
)
POLICY = Store(
    name="policies",
    path="policy",
    holds="the versions of the policy, and its trusted keys",
    version=1,
    files=_SIGNED,
    readable="policies",
    erasure=Erasure("", "their name in policies, rules and settings"),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the default policy applies",
)
LABELS = Store(
    name="session labels",
    path="state/sessions",
    holds="which sessions have seen untrusted or private data",
    version=1,
    files=(
        Files("", r"labels(\.index.*)?", Copy.NONE, Encryption.NONE),
        Files("", r".*\.jsonl", Copy.GROWS, Encryption.NONE),
    ),
    readable="session labels",
    erasure=IMPERSONAL,
    retention=Retention((), "those of runs after `runs_days`", by_age=False),
    quota=Quota.NONE,
    if_lost="sessions lose their labels",
)
PROJECTS = Store(
    name="projects",
    path="state/projects.json",
    holds="projects, members, and hashes of API keys",
    version=2,
    files=_PLAIN_FILE,
    readable="projects",
    erasure=Erasure("", "their name on revoked and expired keys"),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="only the owner has access",
)
NAMES = Store(
    name="names",
    path="state/names.json",
    holds="the names of issuers, the spelling of e-mail addresses, and the account of each person",
    version=2,
    files=_PLAIN_FILE,
    readable="e-mail addresses in state/names.json",
    erasure=Erasure("name", ""),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="issuers without a `name` are named anew, by their order; the next account with a name gets its person",
)
LOGINS = Store(
    name="logins",
    path="state/logins/{person}",
    holds="people's tokens for MCP servers",
    version=1,
    files=(Files("", "[0-9a-f]+", Copy.WHOLE, Encryption.OWN),),
    readable="",
    erasure=Erasure("logins", ""),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="people log in again",
)
RELEASES = Store(
    name="releases",
    path="releases",
    holds="the root of signed releases, and the newest release seen",
    version=1,
    files=_SIGNED,
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="`aip upgrade` accepts any code, or an older release that has not expired",
)

# Identity, councils and economy -------------------------------------------------------------------------------------------

CREDENTIALS = Store(
    name="credentials",
    path="state/credentials",
    holds="issued credentials of agents",
    version=1,
    files=journal(),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="revoked credentials count again",
)
REPUTATION = Store(
    name="reputation",
    path="state/reputation",
    holds="the reputation of agents",
    version=1,
    files=journal(),
    readable="",
    erasure=Erasure("", _NAMED),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="run `aip reputation rebuild`",
)
OUTSIDE = Store(
    name="outside agents",
    path="state/outside",
    holds="agents that have announced themselves",
    version=1,
    files=journal(),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="they announce themselves again",
)
COUNCILS = Store(
    name="councils",
    path="state/councils/{name}",
    holds="the members, questions and votes of councils",
    version=1,
    files=(*journal("*"), Files("", r"council\.json", Copy.WHOLE, Encryption.NONE)),
    readable="the members of councils",
    erasure=Erasure("", _SAID),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="councils cannot decide",
)
BANK = Store(
    name="bank",
    path="state/bank",
    holds="accounts and payments",
    version=1,
    files=journal(),
    readable="",
    erasure=Erasure("", _NAMED),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="accounts are empty",
)

# Keys and settings --------------------------------------------------------------------------------------------------------

SECRETS = Store(
    name="secrets",
    path="secrets",
    holds="secrets",
    version=1,
    files=(Files("", "[A-Za-z_][A-Za-z0-9_]{0,127}", Copy.KEY, Encryption.FIRST),),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="models and tools that need one do not start",
)
PERSON_KEYS = Store(
    name="keys of people",
    path="keys/persons",
    holds="the keys of personal content in the audit log, and of logins",
    version=1,
    files=(Files("", r"[0-9a-f]{64}\.key", Copy.KEY, Encryption.FIRST),),
    readable="",
    erasure=Erasure(
        "audit", "audit content of no known person, which `aip audit erase aip:anybody` destroys as a whole"
    ),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="that content is unreadable",
)
KEYS = Store(
    name="keys",
    path="keys",
    holds="the keys of the audit log, witnesses and councils; public records of the other keys",
    version=1,
    files=(
        Files("", r"audit\.key", Copy.KEY, Encryption.FIRST),
        Files("", r"witness-.+\.key", Copy.NODE_KEY, Encryption.FIRST),
        Files("councils", r"[a-z][a-z0-9.-]*\.key", Copy.KEY, Encryption.FIRST),
        Files("", r"(at_rest|issuer|home|recovery)\.json", Copy.WHOLE, Encryption.NONE),
    ),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the audit log gets a new key, councils cannot decide, and threshold keys cannot be recovered",
)
OPERATORS = Store(
    name="keys of operators",
    path="operators",
    holds="keys that revoke kill orders",
    version=1,
    files=(
        Files("", r".*\.pub", Copy.WHOLE, Encryption.NONE),
        Files("", r".*\.key", Copy.KEY, Encryption.NONE),
    ),
    readable="keys of operators",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="create them again",
)
PLATFORM = Store(
    name="platform",
    path="platform",
    holds="the identities of the platform and its agents; the token, addresses and health of its processes",
    version=1,
    files=(
        Files("", r"effects\.key|identity\.pem|issuer\.(pem|key)", Copy.KEY, Encryption.FIRST),
        Files("", r".*\.(key|pem)", Copy.KEY, Encryption.NONE),
        Files("*/**", ANY, Copy.NONE, Encryption.NONE),
        Files("", ".+", Copy.NONE, Encryption.NONE),
    ),
    readable="",
    erasure=IMPERSONAL,
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the platform and its agents get new identities",
)
SETTINGS = Store(
    name="settings",
    path="{name}.yaml",
    holds="settings, such as `aip.yaml` and `gateway.yaml`",
    version=1,
    files=_PLAIN_FILE,
    readable="settings",
    erasure=Erasure("", "their name in policies, rules and settings"),
    retention=FOR_GOOD,
    quota=Quota.NONE,
    if_lost="the defaults apply",
)


# The platform's own bookkeeping


def _note(name: str, path: str, holds: str, files: tuple[Files, ...], if_lost: str) -> Store:
    """Declare a store that holds no personal data and does not grow."""
    return Store(name, path, holds, 1, files, "", IMPERSONAL, FOR_GOOD, Quota.NONE, if_lost)


FORMATS = _note("formats", "state/formats.json", "the version of each store", _PLAIN_FILE, REBUILT)
GATEWAY = _note(
    "gateway", "state/gateway.json", "the options of an open gateway", _PLAIN_FILE, "run `aip gateway up`"
)
GROUP = _note(
    "replicas",
    "state/consensus.json",
    "the tie to the mirrors",
    _LOCAL_FILE,
    "no mirrors, until `aip up --restore`",
)
IN_FORCE = _note(
    "settings in force",
    "state/settings",
    "the last valid settings",
    (Files("", r".+\.json", Copy.WHOLE, Encryption.NONE),),
    REBUILT,
)
CLUSTER = _note(
    "cluster",
    "state/cluster",
    "that the platform has joined a cluster",
    _PLAIN_FILE,
    "one operator can revoke kill orders",
)
RESTORED = _note(
    "restore",
    "state/restored.json",
    "the last restore, and its hold",
    _PLAIN_FILE,
    "restored work that is not held yet goes on",
)
UPGRADE = _note(
    "upgrade",
    "state/upgrade.json",
    "the work that had begun under the rules of an earlier release, and its hold",
    _PLAIN_FILE,
    "such work that is not held yet goes on",
)
BACKUPS = _note(
    "backups",
    "state/backups",
    "the time of the last backup, and the progress of their schedule",
    (Files("", r".+\.json", Copy.WHOLE, Encryption.NONE),),
    "the schedule begins anew, and no longer removes its earlier files",
)
ALL_SEALED = _note("sealing", "state/all-sealed", "that earlier files are encrypted", _PLAIN_FILE, REBUILT)
MOUNTED = _note("mounted", "state/mounted.json", "which settings came from Kubernetes", _PLAIN_FILE, REBUILT)
CARRIED = _note("carried", "state/carried", "how much of its logs a node has sent", _PLAIN_FILE, REBUILT)
BALANCED = _note(
    "balanced", "state/partitions.json", "the number of the broker's partitions", _PLAIN_FILE, REBUILT
)
RUN_INDEX = Store(
    name="index of runs",
    path="state/runs.index",
    holds="a row for each ended run",
    version=1,
    files=(Files("", ITSELF, Copy.GROWS, Encryption.FILE),),
    readable="",
    erasure=Erasure("runs", ""),
    retention=_WITH_RUNS,
    quota=Quota.NONE,
    if_lost=REBUILT,
)
CACHE = Store(
    name="catalog of runs",
    path="cache",
    holds="the ids, times and sizes of runs",
    version=1,
    files=_LOCAL_FOLDER,
    readable="",
    erasure=Erasure("runs", ""),
    retention=_WITH_RUNS,
    quota=Quota.NONE,
    if_lost=REBUILT,
)
RESERVE = _note("reserve", "reserve", "room that is freed on a full disk", _LOCAL_FOLDER, REBUILT)
TO_BRING = _note("to bring", "to-bring.txt", "the keys that a restore lacks", _LOCAL_FILE, "nothing changes")
# Earlier versions wrote these journals. The first start moves them into the ledger.
FORMER_CALLS = _note(
    "former calls", "state/called", "spending of an earlier version", journal(), "nothing changes"
)
FORMER_PROXY = _note(
    "former proxy", "state/proxy", "spending of an earlier version", journal(), "nothing changes"
)

ALL = tuple(value for value in globals().values() if isinstance(value, Store))


def has_messages(home: Rooted, *project: str) -> bool:
    """Return whether the broker has a journal for this project, or for any project if none is given.

    This checks the disk, since a request to the broker would create the journal.
    """
    return MESSAGES.at(home, *project).exists() or PARTITIONS.at(home, *project).exists()
