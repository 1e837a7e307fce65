"""The interfaces that a cell depends on. They are implemented with Ray and files, in memory for tests, and in the simulator."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Literal, Protocol

import msgspec

from ..errors import AIPError, ErrorRecord

if TYPE_CHECKING:
    import asyncio

    from .addresses import AddressBook
    from .envelope import Envelope
    from .new_message import NewMessage
    from .spending import Charge

PlannedTools = dict[str, tuple[tuple[str, ...], tuple[str, ...]]]  # By tool server: `safe` and `may_repeat`.
# A test hook that watches a framework's call. It takes the call's name, the objects that the call may change, and the
# framework's context objects. It returns a function to call when the call ends.
WatchCall = Callable[[str, Sequence[Any], Sequence[Any]], Callable[[], None]]


# An agent lists at most so many people as the writers of its state. A longer list stands for everybody.
WRITERS_MAX = 64


class NotSent(Exception):
    """The destination could not be reached and has received nothing: its messages may be sent elsewhere."""


class CellLost(Exception):
    """The destination cell exited after the frame was sent, and may or may not have handled it."""


class Transport(Protocol):
    """Moves frames between cells. The cell ensures that only one frame per destination is in flight at a time."""

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        """Hand `frame` to `cell`, return its ack. Raises `NotSent` or `CellLost`."""


class KeyName(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The name of a business key, and the code that has used it (`state/key_names.py`)."""

    name: str
    kind: str  # The agent's class, as in its address.
    server: str = ""  # The name of the tool server, if the agent is one.
    plan: str = ""
    capability: str = ""
    by: tuple[str, ...] = ()  # The arguments in `once_per`. A key from `ctx.once` has none.
    effect: str = ""  # The name of the `ctx.effect`, unless it is the last part of `name`.
    # An older key has no claim. It is the author's own text, which holds for an "agent", or holds across the runs of a "plan".
    scope: str = ""


class PlanKeys(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a plan together with its code, and lists the keys that it declares."""

    release: str = ""
    declared: tuple[KeyName, ...] = ()


class Activated(msgspec.Struct, frozen=True, array_like=True):
    """A checkpoint shard's answer to `activate`: a new incarnation with its last state, or the cell that holds the agent.

    `held_by` is the cell that holds the agent. That cell got the agent under version `epoch` of the list of live cells. An
    older list may omit the cell although it is alive.

    After an upgrade, `successor` is the address that replaces the requested agent, and no incarnation is granted. `predecessor`
    is set if an older version of the agent still runs in `held_by`. `written_by` is the older agent type that wrote the state.
    """

    incarnation: int = 0
    state: bytes | None = None
    held_by: str = ""
    epoch: int = 0
    successor: str = ""
    predecessor: str = ""
    written_by: str = ""
    logging: tuple[str, ...] = ()  # The agent's capabilities that have logs of acts (`state/act_log.py`).
    twin: str = ""  # The agent that this one has taken over (`state/twins.py`).
    refusal: ErrorRecord | None = None  # Why the agent may not start now.
    renamed_from: tuple[
        str, ...
    ] = ()  # One address of the agent for each name that its class has had before.
    keys: tuple[KeyName, ...] = ()  # The business keys that its class has used.


class EffectRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Says with which arguments an effect is asked for, and by whom (`state/effect_table.py`). It holds no personal data."""

    arguments: bytes = b""  # Their digest, or nothing if they cannot be compared.
    is_call: bool = (
        False  # Whether they are those of a whole call, which its requester may repeat with others.
    )
    is_exact: bool = False  # Whether even such a repeat must have the same arguments.
    # The requester of a call: its run, task and item, and the digests of its person and its calling agent. None is unknown.
    run: str = ""
    task: str | None = None
    person: str | None = None
    agent: str | None = None
    work: str = ""  # The digest of the work that asks, if a restart of that work may bring other arguments.
    has_receipt: bool = (
        False  # Whether the act is an `aip.transaction`, which only its receipt makes safe to repeat.
    )
    marks: tuple[bytes, ...] = ()  # The `marks.summary` of the arguments.
    # Whether the person is an end user or a buyer, who gets no other person's result.
    is_outsider: bool = False
    # The digests of the agents that wait for a call whose key AIP has derived: by their classes, and by their names in plans.
    callers: tuple[str, ...] = ()
    owner: str = ""  # The `owner_digest` of the person, by which an erasure finds the result.
    # Whether a person's own agent asks under a key that all people's agents share. No other person's record answers it.
    is_personal: bool = False
    retried_by: str = (
        ""  # In an intent, this is the work whose next attempt would look the effect up without a person.
    )


ANY_REQUEST = EffectRequest()


class EffectGrant(msgspec.Struct, frozen=True, array_like=True):
    """A checkpoint shard's answer to `begin_effect`.

    `status` is `go` (the intent is on disk, so perform the effect), `done` (it has ended) or `doubt` (it is open). With the last
    two, `result` is the stored record, which `effect_table.read` decodes.

    With `go`, `result` is None unless the effect was begun before an upgrade. It is then the address that the agent had at that
    time, or that of the replica which began it.

    With `doubt`, `is_elsewhere` says that another instance has begun the effect, and is not known to have failed.
    """

    status: str
    result: bytes | None = None
    is_elsewhere: bool = False


class Act(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One entry in the log of a piece of work (`state/act_log.py`). `id` is equal in all attempts that ask for the same thing.

    status       meaning
    made         The act is about to begin. `token` names this try of it.
    undone       The try `token` has certainly changed nothing.
    result       `data` is the act's result.
    failed       `data` is the error of an act or a call. Without data, a later try has not failed.
    waits        An attempt has ended while this call, effect or question was open. `data` may hold an `OpenCall`.
    adopted      The capability has become durable, and its steps now hold this act.
    succeeded    An attempt has succeeded. `data` may hold its answer.
    """

    status: Literal["made", "undone", "result", "failed", "waits", "adopted", "succeeded"]
    id: str = ""
    data: bytes = b""
    token: str = ""
    what: str = ""  # The kind and name of the act, such as `call charge`.
    # The order in which acts were asked for: the length of the log that the attempt has read, and a count within the attempt.
    place: tuple[int, int] = (0, 0)
    is_concurrent: bool = False  # True if another asyncio task than the capability's own has asked for it.
    until: int = 0  # For a wait that has ended its attempt: the count within the attempt at that end.


class Attempted(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Names a log and the attempt that adds to it. `known` is the number of entries that the attempt has read."""

    agent: str
    key: str
    attempt: str
    known: int
    owner: str = ""  # As in `EffectRequest`.


class Logged(msgspec.Struct, frozen=True, array_like=True):
    """The facts stored in one commit with a state: its people, and the entries of a `ctx.update` (`turns/updates.py`)."""

    entries: list[tuple[Attempted, list[Act]]]  # The additions to the logs of the work and of its callers.
    counter: str = ""  # The key of a counter that becomes 1 (`turns/repeats.py`). The commit is then synced.
    writers: tuple[str, ...] = ("",)  # The `writers_of` the messages from which the state may have data.
    owner: str = ""  # The `owner_digest` of the person whom the agent's `belongs_to` names.


class Claim(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Says which work holds a business key, and how far it has come (`state/business_keys.py`)."""

    id: str = ""
    work: str = ""  # The holder, or "" if the key is free.
    arguments: tuple[str, ...] = ()  # Their digests. A request is equal if it shares one.
    root: str = ""  # The message, the task's item or the client's call that has led to the holder.
    since_s: float = 0.0
    is_effect: bool = False
    status: str = ""  # As that of an effect: "", `begun`, `made` or `done`.
    month: int = 0  # The month, by the archive's count, under which the `Details` are stored.
    releases: int = 0
    record: bytes | None = None  # The stored record of the effect, or of the result of durable work.
    attempt: str = ""  # The holder's latest attempt.
    cell: str = ""  # The cell in which that attempt runs, as `NAME#GENERATION`; "" after its end.
    until_s: float = (
        0.0  # The attempt's deadline. After its end, the time by which its work should be known to go on.
    )
    acts: tuple[str, ...] = ()  # The tokens of the acts of durable work.
    is_of_former: bool = False  # Whether the holder's class had been replaced by one of another name.
    marks: tuple[bytes, ...] = ()  # The `marks.summary` of the arguments.
    # The rest is never stored, and says how a request has found the claim.
    is_rival: bool = False  # The claim is that of a rival spelling (`durable/key_spellings.py`).
    is_of_other: bool = False  # The request is an outsider's, and the claim is not known to be that person's.
    held: tuple[str, str] | None = None  # The id and the cause of a hold (`state/key_names.py`).


class Details(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The part of a claim that may hold personal data."""

    person: str = ""
    agent: str = ""
    idempotency_key: str = ""
    record: bytes | None = None


class KeyUse(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Says which code asks under which name. By itself, it asks whether work may act without a claim."""

    release: str
    asked: KeyName
    beside: tuple[KeyName, ...] = ()  # The further keys that the attempt has asked for, or has replayed.
    declared: tuple[
        tuple[str, tuple[str, ...]], ...
    ] = ()  # The `name` and `by` of each key that the code declares.
    plan_release: str = (
        ""  # As in `PlanKeys`. Unlike `release`, it is the same for a plan's classes and tool servers.
    )
    lost: tuple[KeyName, ...] = ()  # The stored keys that an effect without a key may have had.
    call: str = ""  # The digest of the call's arguments, its agent's key and its planned time.
    request: str = ""  # The digest of `call` and the effect's arguments, from which a key's value is expected to be made.
    value: str = ""  # The text of an older key.
    root: str = ""  # As in `Claim`.
    is_step: bool = False  # As in `TakeClaim`.


class TakeClaim(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Asks for a business key. `follows` is the `attempt` and `cell` of a claim whose holder was found to have ended."""

    name: str
    value: str
    claim: Claim
    works: tuple[str, ...]
    details: Details
    follows: tuple[str, str] = ("", "")
    is_step: bool = (
        False  # Durable work that asks again after a release means a new act, since it replays the old one.
    )
    spellings: tuple[str, ...] = ()  # Further texts of the same value (`durable/key_spellings.py`).
    rivals: tuple[str, ...] = ()
    is_outsider: bool = False  # As in `EffectRequest`.
    use: KeyUse | None = None


class NoteAct(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Counts an act under the marked `key` before it begins, or takes it back if it `has_failed`."""

    key: str
    token: str
    syncs: bool
    has_failed: bool = False


class LeaveClaim(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Ends the holder's `attempt` with a `result`, with a wait, or else with an error."""

    name: str
    value: str
    attempt: str
    result: bytes | None = None
    waits: bool = False
    until_s: float = 0.0
    spellings: tuple[str, ...] = ()


ClaimChange = TakeClaim | NoteAct | LeaveClaim | KeyUse


class Checkpoints(Protocol):
    """Stores agents' checkpoints, incarnations and effect records, in one or more shards (semantics A2, A3, A5, E1-E3)."""

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        """Grant `cell` a new incarnation of `agent`. `force` takes the agent from any other cell.

        `epoch` is the version of the list of live cells that `cell` knows.
        """

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        """Store the agent's state, together with `logged` or not at all. Raises `Fenced` and `Superseded`."""

    async def release(self, agent: str, incarnation: int) -> None: ...
    async def begin_effect(
        self,
        agent: str,
        incarnation: int,
        key: str,
        name: str,
        idempotent: bool,
        request: EffectRequest = ANY_REQUEST,
    ) -> EffectGrant: ...
    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        """Return the record of `key` without beginning anything; `go` means that it has none. It then gets `default`, if given.

        With `syncs`, an ended record is on disk before it is returned.
        """

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None: ...
    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        """Return how many tries of the effect `key` have failed.

        If the stored count is below `at_least`, first increase it to `at_least`. Without `syncs`, the new count is
        durable only with the outcome that follows it.
        """

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        """Change a business key's claim if that is allowed, and return it. Raises `Superseded` for an act of no holder."""

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        """Return the entries of one of the agent's logs of acts. With an `attempt`, the log takes no new act of any other."""

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        """Add entries to a log of `agent` or of one of its callers. Raises `Superseded` if another attempt has acted."""


class PlatformCheckpoints(Checkpoints, Protocol):
    """The checkpoints of a platform on which services run."""

    async def stand_for_twin(self, agent: str, incarnation: int, heir: str) -> None:
        """Let the record of `heir`, which is `agent` or another agent of its service, outlast the service (`state/twins.py`)."""


class RunningTurn(Protocol):
    """The interface of a turn (`turns/turn.py`) that lower layers can use."""

    agent: str
    envelope: Envelope
    task: asyncio.Task[Any] | None
    stopped: AIPError | None
    waited_until: float  # The end of the latest wait that has stopped the deadline, or else the turn's start.
    behind: tuple[str, ...]  # The queues of that wait (`Waited`).

    def remaining_s(self) -> float: ...
    def stop(self, error: AIPError) -> None: ...
    def seen_labels(self, more: Sequence[str]) -> Sequence[str]: ...


class Audit(Protocol):
    """Writes a cell's entries to the audit log. Only `record` waits until the entry is on disk."""

    def admitted(self, envelope: Envelope) -> None: ...
    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        """Record the end of a call made for a run. `code` is the error code, or "". Only the caller's cell reports it."""

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None: ...
    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None: ...


class Workspaces(Protocol):
    """Stores the objects and steps of a message's workspace (`workspace/steps.py`). Objects are addressed by SHA-256."""

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]:
        """Return the digests of two step records in the workspace of the message `work`: its latest step, and the step `key`.

        The digest of a missing step is "".
        """

    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]:
        """Return the objects with these `digests`, in order, or as many as fit in one answer. Raises `NotFound`."""

    async def write_workspace(self, work: Envelope, objects: list[bytes], key: str, base: str) -> bool:
        """Store `objects` durably in the workspace of the message `work`.

        With a `key`, the last object is the record of a new step. Return False, without adding the step, if `base` is no longer
        the digest of the latest step.
        """


class Resolver(Protocol):
    """A cell's access to the registry, runs and the broker: it finds agents, stores files, sends messages and adds tasks."""

    @property
    def workspaces(self) -> Workspaces: ...

    async def resolve(self, capability: str, person: str = "", waiting: Sequence[str] = ()) -> str:
        """Return the address of an agent with this capability, chosen by its reputation with `person` ("" for the owner).

        The agents in `waiting` wait for the call, so they are avoided. Raises `NotFound`.
        """

    async def named(self, run: str, name: str, key: str = "") -> str:
        """Return the address of one replica of the agent that has this name in the run's plan. Raises `NotFound`.

        One idempotency `key` always gets the same replica.
        """

    async def plan_name(self, run: str) -> str: ...
    async def plan_keys(self, run: str) -> PlanKeys: ...
    async def planned_tools(self, run: str) -> PlannedTools: ...

    async def is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        """Return whether a message, a task's item or a client's call goes on, or None if nothing is known of it."""

    async def models(self, run: str) -> list[Any]:
        """Return the models of the run's plan as `aip.models.profiles.serving.Served`, or [] if the run has ended."""

    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        """Store a file for the person and conversation of the message `work`.

        With `is_read`, refuse a file whose content cannot be extracted for a model.
        """

    async def read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        """Return (content, extracted text, why no text could be extracted) for the stored file at `link`.

        The content is empty unless the file is an image or `is_whole` is set.
        """

    async def view_file(self, work: Envelope, link: str, page: int) -> bytes:
        """Return the encoded `aip.documents.view.View` of a stored file."""

    async def read_files(self, work: Envelope, call: bytes) -> Any:
        """List, search or open stored files, as requested by an encoded `aip.documents.view.FilesCall`."""

    async def resource_updated(self, uri: str) -> None:
        """Notify the subscribers of this resource that it has changed."""

    async def send(self, message: NewMessage) -> str:
        """Submit an agent's durable message to the broker, and return its id."""

    async def note_charge(self, work: Envelope, id: str, usage: dict[str, int]) -> None:
        """Add a charge to the cost of the chat turn that caused this work."""

    async def note_effect(self, work: Envelope, id: str, name: str) -> None:
        """Durably record that a chat turn has caused the effect `name`.

        The message `work` belongs to that chat turn, and `id` identifies the entry. An empty `name` removes the entry, for an
        effect that was not performed after all.
        """

    async def claim_event(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        """Claim an event called `name` for the wait with the id `wait`, and return the event's payload.

        A wait that has already claimed an event gets the same event again. Return None if no event arrived by `until_s`.
        """

    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        """Durably return the events claimed by these waits to their queues. Each wait is an (event name, wait id) pair."""

    async def add_tasks(
        self, run: str, attempt: str, tasks: Mapping[str, Any], may: Sequence[Sequence[str]], account: str
    ) -> None:
        """Add tasks to `run` on behalf of one of its attempts; durable when this returns.

        `may` has the lists of capabilities to which the adding work is restricted, and `account` is the account that pays for it.
        """


class Budgets(Protocol):
    """A cell's access to budgets. It spends from a local lease, which it renews at the account's ledger when used up."""

    async def spend(self, account: str, amounts: Mapping[str, int], person: str = "") -> None: ...
    async def hold(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        """Reserve these amounts without spending them. Raises `BudgetExceeded`."""

    def unhold(
        self, account: str, held: Mapping[str, int], spent: Mapping[str, int], person: str = ""
    ) -> None:
        """End a `hold` and charge the amount spent, which may be more or less than the amount held."""

    def count(self, tenant: str, person: str, charge: Charge, run: str) -> None:
        """Add a cost to the spending report."""

    def count_for(self, attempt: str, cost: dict[str, int]) -> asyncio.Future[None] | None:
        """Add a cost to that of the task or item to which a run's `attempt` belongs. The future ends when the run has it."""

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> bool:
        """Open `part`, an account under `account` with limits of its own, and return whether it is new. Idempotent."""

    def limits(self, account: str, unit: str) -> bool:
        """Return whether the account's lease shows a limit of `unit`, be it for a period or for good."""

    async def fill(self, account: str, need: Mapping[str, int]) -> None: ...
    async def close(self, account: str) -> None: ...


class DataLabels(Protocol):
    """Tracks the labels of the data that runs and conversations have seen (`sessions.py`)."""

    def label_facts(self) -> int:
        """Return a counter that grows whenever any session gets a new label. It is 0 while there are no labels."""

    def keep_labels(self, envelope: Envelope) -> None:
        """Save the data labels of `envelope` for the sending agent, whose checkpoint may contain the labelled data."""

    def restore_labels(self, envelope: Envelope) -> None:
        """Apply the data labels of the sending agent's checkpoint to the run or conversation of `envelope`."""

    def data_labels(self, envelope: Envelope, more: Sequence[str], origin: str = "") -> Sequence[str]:
        """Add the labels `more` durably and visibly to all processes, then return all labels of the message's run."""


class AgentQuota(Protocol):
    """Limits the number of agents in a project."""

    async def admit(self, address: str, run: str) -> None:
        """Return when this agent may start, on behalf of `run`. Raises `BudgetExceeded`."""


class Effects(Protocol):
    """Performs effects through the effect gateway, which holds the secrets, sockets and files."""

    async def perform(
        self,
        cause: Envelope,
        agent: str,
        incarnation: int,
        connector: str,
        request: Any,
        key: str,
        until: float,
        in_queue: AbstractContextManager[None] | None = None,
    ) -> Any:
        """Perform the effect and return its result. Raises `EffectInDoubt`, or another typed error if nothing was done.

        `in_queue` is given if `until` is a default. It encloses the wait for the connector, which then does not count (D1′).
        """


class Clock(Protocol):
    def __call__(self) -> float:
        """Return the time in seconds since the Unix epoch."""


class Locator(Protocol):
    """Maps agents to cells under the current membership (`placement.Placement`). All methods are local and never block."""

    @property
    def epoch(self) -> int: ...
    @property
    def addresses(self) -> AddressBook: ...
    def locate(self, address: str) -> str | None:
        """Return the cell that owns this agent, or None if no cell does. `absent` gives the reason."""

    def absent(self, address: str) -> AIPError:
        """Return the error for an address that no cell owns: retryable if its pool has no live cell, else `NotFound`."""

    def need_of(self, address: str) -> str:
        """Return a name that is the same for all agents that one request for a cell serves."""

    def generation(self, cell: str) -> int | None:
        """Return the generation of a cell, or None if the cell is not a member."""

    def hosts(self, cell: str, address: str) -> bool:
        """Return whether the cell is in this agent's pool, and so may send messages in its name."""

    def versions(self, address: str) -> list[str]:
        """Return an agent's addresses under all known versions of its type, beginning with `address`."""

    def precedes(self, cell: str, address: str) -> bool:
        """Return whether `cell` runs an older version of the agent at `address`, and so may hand over that version's messages."""
