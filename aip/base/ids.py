"""Addresses of agents, names of capabilities, and ids of messages and runs.

An *address* is `type/key`. `type` names the agent's code. After deployment, the type also names the pool of processes that runs
the code: `greeter@3f2a9c01d2e4`, or `greeter@acme.3f2a9c01d2e4` in the project acme. `key` names one agent of the type. Every
sender and receiver has an address: agents, runs (`run/r-…`) and clients (`client/…`).

A *capability* is named `name` or `domain.name`. The same name is used in code, in YAML, in agent cards and in discovery.

An agent of a run has the key `RUN.NAME.REPLICA`, where NAME is its name in the plan. An agent of a service has the key
`RUN.NAME:KEY`, where KEY is the key that its callers use. Agents of one class that are configured differently have different
types: `reviewer.1a2b3c4d@…` and `reviewer.5e6f7a8b@…`.

A caller may write any text as a key. Each entrance to the platform passes an address through `escaped` once, which gives each
key a stored spelling of its own. So an `@` in a stored address always begins the name of a pool.

    key as written       stored as              because
    A17, id=42           the same               it is plain
    ada@example.org      ada=40example.org      it has an `@` (`key_of`); so is every name of a memory
    Zoë K/7              Zo~C3~AB~20K~2F7       it has other characters; no plain key has a `~`
    ada=40example.org    ada~3D40example.org    it reads like the stored spelling of another key

A *complete* address, whose type has a code digest, comes from AIP and already holds the stored spelling. So do the keys that AIP
makes for the agents of runs and conversations.

Ids sort by time: 48 bits of milliseconds, then 40 random bits, in Crockford's base 32 (the alphabet of the ULID spec).

Some built-in agents have well-known addresses, such as `memory/ada`. Their type has no code version (`memory@000000000000`, or
`memory@acme.000000000000` in a project), so that the address survives an upgrade of AIP. They are deployed on their first
message. `key_of` converts any name to a key.
"""

from __future__ import annotations

import random
import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache

from ..errors import NotFound, UsageError

COUNCIL = "council:"  # The prefix that marks a council's name among the approvers of an approval gate.
PROJECT = re.compile(r"[a-z][a-z0-9-]{0,23}\Z")  # Project names appear in socket paths, which must be short.
TYPE = re.compile(r"[a-z][a-z0-9_.-]{0,62}(@([a-z][a-z0-9-]{0,23}\.)?[0-9a-f]{12})?\Z")
SPELLED_CHARS_MAX = 250  # The limit for a stored key with a `~`, which may still name a folder.
KEY = re.compile(
    r"[A-Za-z0-9=][A-Za-z0-9_.:+=-]{0,127}\Z"
    rf"|(?=.*~)(?=[^_.:+-].{{0,{SPELLED_CHARS_MAX - 1}}}\Z)(?:[A-Za-z0-9_.:+=-]|~[0-9A-F]{{2}})+\Z"
    # A person's agent in a service has the run, the agent's name, the person's name and a hash in its key.
    rf"|(?=r-[^:]*:user:.*\+[0-9a-f]{{32}})[A-Za-z0-9_.:+=-]{{1,{SPELLED_CHARS_MAX}}}\Z"
)
CAPABILITY = re.compile(r"[a-z][a-z0-9_]{0,62}(\.[a-z][a-z0-9_]{0,62}){0,3}\Z")
RUN = re.compile(r"r-[0-9a-hjkmnp-tv-z]{18}\Z")
ANY = "any"  # The key in `type/any`: the address that callers use if any agent of the type will do.
ANY_RUN = "r-" + "0" * 18  # Stands for the id of a run where only its length matters.
LAST = "last"  # Selects the newest run on the command line.
OWN_CODE = "aip."  # The prefix of built-in classes in the `use:` of a plan's agents.
NOTEBOOK = "__notebook__"  # The module that has a notebook's classes (`aip/compute/notebook.py`).
WELL_KNOWN = {"memory": "aip.memory:Memory"}  # Built-in agents with well-known addresses: type -> class.
# The agent settings `knowledge` and `skills` each name a folder (`aip/agent/folders.py`). This maps each setting to the
# built-in agent class that gives access to such a folder. Agents of these classes run in the same process as the built-in
# `memory` agents.
SERVED_BY = {"knowledge": "aip.memory.knowledge:Knowledge", "skills": "aip.memory.skills:Skills"}
# The name and the class of the agent that `workspace: true` adds to a plan.
WORKSPACE, WORKSPACE_CLASS = "aip-workspace", "aip.compute.workspace.agent:Workspace"
# The address types that receive messages but are not agents: `queue/NAME`, `topic/NAME`.
QUEUE, TOPIC = "queue", "topic"
EVENTS = f"{QUEUE}/aip.event."  # The address prefix of the queues for outside events.
EVENT_CHARS_MAX = 200
SERVERS = ("tools", "models")  # The plan sections whose name prefixes their agents' names, as in `tools.git`.
GUARDED = "guard."
PROJECT_PAYS = "project:"
CALLS = "calls"  # The name of a project's sub-account that pays for its users' calls to agents.
# The name of a label on a run and on its messages. The label's value is the plan's `untrusted:` setting.
PLAN_SETTING = "aip.untrusted"
# The name of a message label. Its value identifies the policy rules of the run's plan. The name has a colon so that it cannot
# clash with a task's labels.
PLAN_RULES = "aip:rules"
# The name of a label on a call that a service forwards for another run. Its value is that run's id and the task's attempt.
CALLER = "aip:caller"
# The name of a label on the calls that a client's call makes. Its value is the attempt at that call, and its `call_root`.
CLIENT_CALL = "aip:call"
# The name of a label on a message that was sent to a twin, and on the calls that it causes. Its value is the service's run id.
FOR_TWIN = "aip:twin"
# Names the run of a service in which work was cancelled: in the details of an error, and as a label of the retries.
BEGAN_IN = "aip:began_in"
UNDOABLE = (
    "aip:undoable"  # The name of a label on the work of a task that has `compensate`, and on its calls.
)
ACROSS_RUNS = "across-runs:"  # An idempotency key that begins with this text holds in all runs of a plan.
ONCE = "aip.once:"  # A key from `ctx.once` begins with this text.
# The key in an agent's configuration, and the attribute of its instance, with the plan's `once_per` for the tools of frameworks.
TOOLS_ONCE_PER = "aip:once_per"
CALL_ROOT = "call-"  # The beginning of the id by which a business key names a client's call as its holder.
_OF_RUN = re.compile(r"[^/]*/r-[0-9a-hjkmnp-tv-z]{18}\.")
_IN_PLAN = re.compile(r"[^/]*/r-[0-9a-hjkmnp-tv-z]{18}\.([a-z][a-z0-9_.-]*)(?:\.[0-9]+|:([^.]+))\Z")
_CHILD = re.compile(r":child-([0-9])-[0-9a-f]{16}\Z")
_OF_CONVERSATION = re.compile(r"/user:.*\+[0-9a-f]{32}(?:\.|\Z)")
_HUMP = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_CONFIGURED = re.compile(r"\.[0-9a-f]{8}\Z")
_VERSIONED = re.compile(r"([^/@]+@(?:[^/.]+\.)?)[0-9a-f]{12}(/.*)")
_NO_VERSION = "0" * 12
_UNSAFE = re.compile(r"[^A-Za-z0-9_.:+-]|\A[^A-Za-z0-9]|\Ar(?=-[0-9a-hjkmnp-tv-z]{18}\.)")
_SPELLED_OUT = re.compile(rf"{_UNSAFE.pattern}|(?<![^:])c(?=hild-[0-9]-[0-9a-f]{{16}}\Z)")
_ESCAPED = re.compile(r"(?:[=~][0-9A-F]{2})+")
ID_RANDOM_BITS = 40
PERSONS_MAX = 10_000  # The size of the cache of persons' addresses.
_BASE32 = "0123456789abcdefghjkmnpqrstvwxyz"
_PAIRS = [first + second for first in _BASE32 for second in _BASE32]
_DIGITS = _BASE32.encode() * 8  # Maps each byte value to a base 32 digit.


def new_id(prefix: str, now_s: float, rng: random.Random) -> str:
    """Return a new id such as `r-01jd…`: sortable by time, random enough not to collide, and easy to read aloud."""
    # Map each of eight random bytes to one base 32 digit, which gives 40 random bits.
    suffix = rng.getrandbits(64).to_bytes(8).translate(_DIGITS).decode()
    return f"{prefix}-{_time_part(int(now_s * 1000))}{suffix}"


@lru_cache(16)
def _time_part(at_ms: int) -> str:
    """Encode a time as the first ten digits of an id."""
    return "".join(_PAIRS[at_ms >> shift & 1_023] for shift in range(40, -1, -10))


def id_of_number(prefix: str, number: int) -> str:
    pairs = (_PAIRS[number >> shift & 1_023] for shift in range(80, -1, -10))
    return f"{prefix}-{''.join(pairs)}"


def number_of_id(id: str) -> int:
    """Decode an id to its number: the time in milliseconds, followed by `ID_RANDOM_BITS` random bits."""
    number = 0
    for digit in id.partition("-")[2]:
        number = number * 32 + _BASE32.index(digit)
    return number


def time_of_id(id: str) -> float | None:
    """Return the time at which `new_id` has made an id, or None for any other text."""
    return (number_of_id(id) >> ID_RANDOM_BITS) / 1000 if RUN.match(f"r{id[1:]}") else None


def check_address(address: str) -> str:
    """Return the address, or raise `UsageError`."""
    kind, slash, key = address.partition("/")
    if not slash or not TYPE.match(kind) or not KEY.match(key):
        raise UsageError(
            f"not an agent address: {address!r}", hint="an address is type/key, such as greeter/ada"
        )
    return address


def key_of(name: str) -> str:
    """Encode any name as an agent key: `ada@example.org` becomes `ada=40example.org`.

    Letters, digits and `_.:+-` are kept. Any other character is encoded as UTF-8, and each byte is written as `=` and two
    hexadecimal digits. The keys of a run's agents begin with a run id. If `name` begins that way too, its first character is
    escaped. Raises `UsageError` if the name is empty or too long.
    """
    key = _spelled(unicodedata.normalize("NFC", name), _UNSAFE, "=")
    if not KEY.match(key):
        problem = f"a name of {len(name)} characters" if name else "an empty name"
        raise UsageError(
            problem, hint="write 1 to 128 letters and digits; any other character counts as three or more"
        )
    return key


def _spelled(text: str, unsafe: re.Pattern[str], mark: str) -> str:
    """Write each byte of the `unsafe` characters as `mark` and two hexadecimal digits."""
    try:
        return unsafe.sub(lambda match: "".join(f"{mark}{byte:02X}" for byte in match[0].encode()), text)
    except UnicodeEncodeError:
        raise UsageError(f"not a name: {text!r}", hint="it contains an unpaired surrogate") from None


@lru_cache(PERSONS_MAX)
def sender_of(person: str) -> str:
    """Return the address that appears as the sender of a person's messages: `client/` and the person's encoded id."""
    return f"client/{key_of(person)}"


def name_of_key(key: str) -> str:
    """Decode all escapes in a key; the inverse of `key_of`."""
    return _ESCAPED.sub(
        lambda match: bytes.fromhex(re.sub("[=~]", "", match[0])).decode("utf-8", "replace"), key
    )


def stored_key(kind: str, key: str) -> str:
    """Return the spelling in which an address of the type `kind` holds `key`. No other key has that spelling.

    Raises `UsageError` if the key is empty or too long.
    """
    is_name = "@" in key or base_type(kind) in WELL_KNOWN
    with suppress(UsageError):
        if is_name and name_of_key(named := key_of(key)) == key:
            return named
    stored = _spelled(key, _SPELLED_OUT, "~")
    # A service writes a dot as `=2E`, so a key that has those characters is not plain.
    is_plain = stored.replace("~3D", "=") == key and "=2E" not in key and _written(kind, key) == key
    if is_plain and not is_name and KEY.match(key):
        return key
    if not KEY.match(stored):
        raise UsageError(
            f"the key {key[:80]!r} is too long: {len(stored)} characters as it is stored"
            if key
            else "the key is empty",
            hint=f"write 1 to 128 letters and digits, or up to {SPELLED_CHARS_MAX} bytes with each byte of another character "
            "counted as three",
        )
    return stored


def _written(kind: str, stored: str) -> str:
    """Return the key that is spelled `stored`; the inverse of `stored_key`."""
    name = name_of_key(stored)
    if "~" in stored:
        return name
    with suppress(UsageError):
        is_name = "@" in name or base_type(kind) in WELL_KNOWN
        if is_name and key_of(name).replace("=2E", ".") == stored.replace("=2E", "."):
            return name
    return stored


def escaped(address: str, *, may_be_stored: bool = False) -> str:
    """Return an address with the stored spelling of its key: `customer/Ada L` becomes `customer/Ada~20L`.

    A queue, a topic, a URL and an address that AIP has made are returned unchanged. With `may_be_stored`, so is any address that
    could be the result of this function. Raises `UsageError` if the key is too long.
    """
    kind, _, key = address.partition("/")
    is_kept = _has_no_key(address) or (KEY.match(key) and (may_be_stored or _is_made(address)))
    return address if is_kept else f"{kind}/{stored_key(kind, key)}"


def as_written(address: str) -> str:
    """Return the address that a caller writes to reach a stored one; the inverse of `escaped`."""
    kind, _, key = address.partition("/")
    return address if _has_no_key(address) or _is_made(address) else f"{kind}/{_written(kind, key)}"


def url_path(address: str) -> str:
    """Percent-encode an address as two segments of a URL's path. Clients would remove the segments `.` and `..`."""
    from urllib.parse import quote

    kind, slash, key = address.partition("/")
    return f"{quote(kind, safe='@')}{slash}{quote(key, safe='@') if key.strip('.') else '%2E' * len(key)}"


def _has_no_key(address: str) -> bool:
    kind, _, key = address.partition("/")
    return not key or is_channel(kind) or kind.endswith(":")


def _is_made(address: str) -> bool:
    """Return whether the address has a form that only AIP makes, in which the key has its stored spelling."""
    kind = type_of(address)
    is_other_party = kind in ("client", "run") or is_guarded(kind)
    # The run of `aip.testing` has no real id, by which its sub-agents would be known.
    is_child = address.startswith(f"{kind}/r-test.") and _CHILD.search(address) is not None
    return (
        "@" in kind
        or is_other_party
        or is_child
        or not is_standing(address)
        or bool(_OF_CONVERSATION.search(address))
    )


def key_as_written(address: str) -> str:
    """Return the key by which callers know an agent, under any of its addresses; the inverse of `escaped` and `served_key`.

    Return "" for an agent whose run has made up its key, such as a replica or a sub-agent.
    """
    if _CHILD.search(address):
        return ""
    if is_standing(address):
        return _written(address, address.partition("/")[2])
    return next((_written("", key) for key in served_parts(address)[2]), "")


def well_known(name: str, project: str = "") -> str:
    """Return the type of a `WELL_KNOWN` agent in a project."""
    return f"{name}@{project}{'.' if project else ''}{_NO_VERSION}"


def served_key(run: str, name: str, key: str) -> str:
    """Return the key `RUN.NAME:KEY` for the full address of a service's agent.

    Clients call that agent by the short address `PLAN.NAME/KEY`. Raises `UsageError` if the stored `key` is too long.
    """
    # Escape the dots in `key`. `ctx.spawn` names a child agent by appending a dot and a suffix to the parent's key. So a key
    # with a plain dot would look like a child's key.
    served = f"{run}.{name}:{key.replace('.', '=2E')}"
    if KEY.match(served):
        return served
    raise UsageError(
        f"the key {key[:80]!r} is too long for an address of the agent `{name}`",
        hint=f"use up to {127 - len(run) - len(name) - 1} characters; a dot or an @ counts as three",
    )


def served_parts(address: str) -> tuple[str, str, tuple[str, ...]]:
    """Return the run, the name and the callers' keys in the address of a service's agent; the inverse of `served_key`.

    A key with dots has two spellings, and the one with plain dots comes first. For any other agent, all parts are empty.
    """
    match = _IN_PLAN.match(address)
    if match is None or match[2] is None:
        return "", "", ()
    run = address.partition("/")[2].partition(".")[0]
    return run, match[1], tuple(dict.fromkeys((match[2].replace("=2E", "."), match[2])))


def child_key(run: str, name: str, levels: int, mark: str) -> str:
    """Return the key for the address of a sub-agent. An agent starts sub-agents to delegate work (`aip/models/team.py`).

    The sub-agent is an instance of the agent `name` in the plan. `levels` is the number of further levels of sub-agents that it
    may start. `mark` is a hexadecimal string that makes the key unique.
    """
    return f"{run}.{name}:child-{levels}-{mark}"


def levels_below(address: str) -> int | None:
    """Return how many levels of descendants a delegated sub-agent may start. None if `address` is not a sub-agent's."""
    match = _CHILD.search(address)
    return int(match[1]) if match else None


def event_queue(name: str) -> str:
    """Return the address of the queue for outside events called `name`.

    A long name is shortened and gets a digest as its suffix. Raises `UsageError` if the name is invalid.
    """
    if (
        not isinstance(name, str)
        or not 0 < len(name) <= EVENT_CHARS_MAX
        or not name.isprintable()
        or name != name.strip()
    ):
        raise UsageError(
            f"not the name of an event: {name!r:.80}",
            hint=f"write 1 to {EVENT_CHARS_MAX} visible characters without spaces around them, such as paid:A17",
        )
    plain = unicodedata.normalize("NFC", name)
    key = _spelled(plain, _UNSAFE, "=")
    if len(key) > 100:
        import hashlib

        key = f"{key[:69]}-{hashlib.sha256(plain.encode()).hexdigest()[:32]}"
    return EVENTS + key


def call_root(idempotency_key: str) -> str:
    """Return the id of a client's call that outlasts it. It hides the key, which may hold personal data."""
    import hashlib

    return CALL_ROOT + hashlib.sha256(idempotency_key.encode(errors="surrogatepass")).hexdigest()[:24]


def is_channel(address: str) -> bool:
    """Return whether the address is that of a queue or a topic."""
    return type_of(address) in (QUEUE, TOPIC)


def is_well_known(address: str) -> bool:
    """Return whether the address or type is that of a built-in agent which every platform has."""
    kind = type_of(address)
    return kind.endswith(_NO_VERSION) and kind.partition("@")[0] in WELL_KNOWN


def memory_address(agent: str, name: str | None = None) -> str:
    """Return the address of the memory `name` in the project of `agent`.

    Without `name`, return the address of the agent's own memory, in work for no person (`own_memory` has the other cases). That
    memory normally has the same key as the agent: `guestbook/ada` uses `memory/ada`. There are three special cases.

    An agent of a run has a different key in each run, so its memory is named after the agent's name in the plan. A service's
    agent with the short address `PLAN.NAME/KEY` uses `memory/KEY`. A sub-agent is an instance of one of the plan's agents, and
    shares that agent's memory.
    """
    if name is None:
        match = _IN_PLAN.match(agent)
        if match is None:
            key = agent.partition("/")[2]
        else:
            key = match[1] if _CHILD.search(agent) else (match[2] or match[1]).replace("=2E", ".")
        if not _is_made(f"/{key}"):
            key = stored_key("memory", _written(agent if match is None else "", key))
    else:
        key = key_of(name)
    # If `agent` has no `@DIGEST`, as in tests, the memory's address has none either.
    return f"{well_known('memory', project_of(agent)) if '@' in agent else 'memory'}/{key}"


def person_name(person: str) -> str:
    """Normalise a person's id for comparison, so that `user:Ada` equals `ada`."""
    return person.removeprefix("user:").casefold()


def owner_of_memory(address: str) -> str:
    """Return the normalised name of the person who owns the memory agent at `address`, or "" if no person owns it.

    A memory belongs to a person if it is named after the person's id, such as `user:ada` or an e-mail address. A conversation's
    memory gives "", because the guard has a separate access check for conversations (`aip/runtime/guard/conversations.py`).
    """
    if not is_well_known(address) or _OF_CONVERSATION.search(address):
        return ""
    name = name_of_key(address.partition("/")[2])
    return person_name(name) if name.startswith("user:") or "@" in name else ""


def type_name(kind: type) -> str:
    """Return the address type of an agent class: its name in lower case, with dashes between words."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "-", kind.__name__).lower().strip("_")


def type_of(address: str) -> str:
    """Return the type part of an address, including any code digest."""
    return address.partition("/")[0]


def base_type(address: str) -> str:
    """Return the type part of an address without the code digest."""
    return address.partition("/")[0].partition("@")[0]


def plain_type(address: str) -> str:
    """Return the type part of an address without the digests of code and configuration."""
    return _CONFIGURED.sub("", base_type(address))


def is_guarded(address: str) -> bool:
    """Return whether the address stands for an outside program.

    Such a program was started with `aip guard`, or is a client of the model proxy. Its address has no `@DIGEST`, unlike the
    address of a deployed agent.
    """
    return address.startswith(GUARDED) and "@" not in address


def name_in_plan(address: str) -> str:
    """Return the agent's name in the plan of its run, or "" if no plan names the agent."""
    match = _IN_PLAN.match(address)
    return match[1] if match else ""


def name_of(key: str, run: str) -> str:
    """Return NAME from a key of the form `RUN.NAME.REPLICA` or `RUN.NAME:KEY`, or "" if the key is not of this run."""
    if not run or not key.startswith(f"{run}."):
        return ""
    words = key[len(run) + 1 :].partition(":")[0].split(".")
    return ".".join(words[: 2 if words[0] in SERVERS else 1])


def unversioned(address: str) -> str:
    """Remove the code digest from an address, so that the address is stable across upgrades. The project is kept.

    For a plan's agent, also remove the digest of its configuration, which may change when the plan is updated.
    """
    match = _VERSIONED.fullmatch(address)
    if match is None:
        return address
    if match[2].startswith("/r-") and name_in_plan(address):
        return f"{plain_type(address)}@{match[1].partition('@')[2]}{match[2]}"
    return match[1] + match[2]


def run_named(typed: str, runs: Iterable[str]) -> str:
    """Resolve a run id, an id prefix or `last` to a run id. Raises `NotFound`, or `UsageError` if several runs match."""
    ids = sorted(runs, reverse=True)  # Newest first: ids sort by time.
    if not ids:
        raise NotFound("there are no runs yet", hint="start one: aip submit plan.yaml")
    if typed == LAST:
        return ids[0]
    if typed in ids:
        return typed
    matches = [run for run in ids if run.startswith((typed, f"r-{typed}"))]
    if not matches:
        raise NotFound(f"no run {typed!r}", hint="see `aip run list`")
    if len(matches) > 1:
        listed = ", ".join(matches[:4]) + (", …" if len(matches) > 4 else "")
        raise UsageError(
            f"ambiguous id: {typed!r} fits {len(matches)} runs: {listed}", hint="type more of the id"
        )
    return matches[0]


def project_of(address: str) -> str:
    """Return PROJECT from an address `type@PROJECT.DIGEST/key`, or "" if it names no project, as in the default project."""
    return address.partition("/")[0].partition("@")[2].rpartition(".")[0]


def project_account(tenant: str) -> str:
    """Return the id of the budget account that pays for calls to the agents of the project `tenant`."""
    return f"{PROJECT_PAYS}{tenant or 'default'}"


def is_standing(address: str) -> bool:
    """Return whether an agent exists outside of any run: the key in its `address` does not begin with a run id."""
    return not _OF_RUN.match(address)


def record_name(address: str) -> str:
    """Return the name under which an agent's reputation is stored.

    The name is normally the agent's address. For an agent of a run, and for the address `type/any`, the name is the agent's
    type.
    """
    return address if is_standing(address) and not address.endswith(f"/{ANY}") else type_of(address)


def lineage(address: str) -> str:
    """Return the name of the group of agents that are upgraded together: `type/RUN` within a run, otherwise `type`."""
    kind, _, key = address.partition("/")
    return kind if is_standing(address) else f"{kind}/{key.partition('.')[0]}"


def pool_of(cell: str) -> str:
    """Return the pool's name from a cell's process name, `cell-POOL-SUFFIX`, or "" for any other process name."""
    return cell.removeprefix("cell-").rpartition("-")[0] if cell.startswith("cell-") else ""


def node_of_cell(cell: str) -> str:
    """Return the node that `cell` makes model and tool calls for, or "" if it is another kind of cell."""
    suffix = cell.rpartition("-")[2]
    return f"node-{suffix[1:]}" if suffix.startswith("n") else ""


def project_of_pool(pool: str) -> str:
    """Return the project prefix of a pool name, or "" for the default project."""
    return pool.rpartition(".")[0]


def check_capability(name: str) -> str:
    if not CAPABILITY.match(name):
        raise UsageError(f"not a capability name: {name!r}", hint="use name or domain.name in lower case")
    return name


def capability_name(tool: str) -> str:
    """Convert an outside server's tool name to a capability name. Return it unchanged if it cannot be converted."""
    words = re.sub(r"[^a-z0-9_.]+", "_", _HUMP.sub("_", tool).lower()).strip("_.")
    return words if CAPABILITY.match(words) else tool


def council_of(approvers: tuple[str, ...]) -> str:
    """Return the name of the council among an approval gate's approvers, or "" if the approvers are people."""
    return next((name.removeprefix(COUNCIL) for name in approvers if name.startswith(COUNCIL)), "")
