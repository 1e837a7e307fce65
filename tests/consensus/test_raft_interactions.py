"""Members are driven message by message through the interaction tests of etcd's Raft library, and must do what they say there.

The files in `etcd/` are those of github.com/etcd-io/raft (Apache License 2.0, see `etcd/LICENSE`) at cdfbeed. Its log lines are
left out: their words are the library's own.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from simulation.consensus import MemoryDisk

from aip.consensus.log import NO_LIMIT, size_bytes
from aip.consensus.members import Members, MembersChange, Step, Transition, decode_change
from aip.consensus.messages import (
    DISK,
    NOBODY,
    STATE,
    Entry,
    EntryKind,
    HardState,
    Kind,
    MemberIds,
    Message,
    Snapshot,
)
from aip.consensus.progress import Flow, Progress
from aip.consensus.raft import NoMember, NotProposed, Options, Raft, Ready, Role
from aip.errors import UsageError

ETCD = Path(__file__).parent / "etcd"
LOG_LINE = re.compile(r"\s*(DEBUG|INFO|WARN|ERROR|FATAL) ")
KINDS = {
    Kind.PROPOSE: "MsgProp",
    Kind.APPEND: "MsgApp",
    Kind.APPENDED: "MsgAppResp",
    Kind.SNAPSHOT: "MsgSnap",
    Kind.HEARTBEAT: "MsgHeartbeat",
    Kind.HEARTBEAT_HEARD: "MsgHeartbeatResp",
    Kind.PRE_VOTE: "MsgPreVote",
    Kind.PRE_VOTED: "MsgPreVoteResp",
    Kind.VOTE: "MsgVote",
    Kind.VOTED: "MsgVoteResp",
    Kind.TRANSFER: "MsgTransferLeader",
    Kind.CAMPAIGN_NOW: "MsgTimeoutNow",
    Kind.READ: "MsgReadIndex",
    Kind.READ_AT: "MsgReadIndexResp",
    Kind.WRITE: "MsgStorageAppend",
    Kind.WRITTEN: "MsgStorageAppendResp",
    Kind.APPLY: "MsgStorageApply",
    Kind.APPLIED: "MsgStorageApplyResp",
}
ROLES = {
    Role.FOLLOWER: "StateFollower",
    Role.PRE_CANDIDATE: "StatePreCandidate",
    Role.CANDIDATE: "StateCandidate",
    Role.LEADER: "StateLeader",
}
FLOWS = {Flow.PROBE: "StateProbe", Flow.REPLICATE: "StateReplicate", Flow.SNAPSHOT: "StateSnapshot"}
STEPS = {"v": Step.ADD_VOTER, "l": Step.ADD_LEARNER, "r": Step.REMOVE, "u": Step.KEEP}
TRANSITIONS = {
    "auto": Transition.AUTO,
    "implicit": Transition.TWO_STEPS,
    "explicit": Transition.TWO_STEPS_ASKED,
}
SINGLE = b"single"  # The context of a change in the library's older form, which it prints differently.
OPTIONS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "async-storage-writes": ("writes_later", lambda text: text == "true"),
    "prevote": ("pre_vote", lambda text: text == "true"),
    "checkquorum": ("check_quorum", lambda text: text == "true"),
    "disable-conf-change-validation": ("checks_changes", lambda text: text != "true"),
    "step-down-on-removal": ("leaves_when_removed", lambda text: text == "true"),
    "read-only": ("reads_by_lease", lambda text: text == "lease-based"),
    "max-committed-size-per-ready": ("applying_bytes_max", int),
    "inflight": ("sent_max", int),
}


# The library's way to write things ----------------------------------------------------------------------------------------


def steps_of(text: str) -> tuple[tuple[Step, int], ...]:
    return tuple((STEPS[word[0]], int(word[1:])) for word in text.split())


def entry_text(entry: Entry) -> str:
    head = f"{entry.term}/{entry.index}"
    if entry.kind is EntryKind.DATA:
        return f"{head} EntryNormal {json.dumps(entry.data.decode())}"
    change = decode_change(entry.data)
    letters = {step: letter for letter, step in STEPS.items()}
    steps = "".join(f" {letters[step]}{member}" for step, member in change.steps)
    return f"{head} EntryConfChange{'' if change.context == SINGLE else 'V2'}{steps}"


def ids_text(ids: Sequence[int]) -> str:
    return f"[{' '.join(map(str, ids))}]"


def snapshot_text(snapshot: Snapshot) -> str:
    ids = snapshot.members
    return (
        f"Index:{snapshot.index} Term:{snapshot.term} ConfState:Voters:{ids_text(ids.voters)} "
        f"VotersOutgoing:{ids_text(ids.outgoing)} Learners:{ids_text(ids.learners)} "
        f"LearnersNext:{ids_text(ids.learners_next)} AutoLeave:{str(ids.ends_by_itself).lower()}"
    )


def message_text(message: Message, indent: str = "") -> str:
    ends = [
        {DISK: "AppendThread", STATE: "ApplyThread", NOBODY: "None"}.get(end, str(end))
        for end in (message.sender, message.to)
    ]
    text = f"{indent}{'->'.join(ends)} {KINDS[message.kind]} Term:{message.term} Log:{message.log_term}/{message.index}"
    if message.is_refused:
        text += f" Rejected (Hint: {message.hint})"
    text += f" Commit:{message.commit}" if message.commit else ""
    text += f" Vote:{message.vote}" if message.vote else ""
    if len(message.entries) == 1:
        text += f" Entries:[{entry_text(message.entries[0])}]"
    elif message.entries:
        text += " Entries:[" + "".join(f"\n{indent}  {entry_text(one)}" for one in message.entries)
        text += f"\n{indent}]"
    if message.snapshot is not None:
        text += f"\n{indent}  Snapshot: {snapshot_text(message.snapshot)}"
    if message.answers:
        text += " Responses:[" + "".join(f"\n{message_text(one, indent + '  ')}" for one in message.answers)
        text += f"\n{indent}]"
    return text


def ready_text(ready: Ready) -> list[str]:
    lines = []
    if ready.role is not None:
        lines.append(f"Lead:{ready.leader} State:{ROLES[ready.role]}")
    if (hard := ready.hard_state) is not None:
        vote = f" Vote:{hard.vote}" if hard.vote else ""
        lines.append(f"HardState Term:{hard.term}{vote} Commit:{hard.commit}")
    if ready.entries:
        lines += ["Entries:", *map(entry_text, ready.entries)]
    if ready.snapshot is not None:
        lines.append(f"Snapshot {snapshot_text(ready.snapshot)}")
    if ready.committed:
        lines += ["CommittedEntries:", *map(entry_text, ready.committed)]
    if ready.messages:
        lines += ["Messages:", *(line for one in ready.messages for line in message_text(one).split("\n"))]
    return [f"Ready MustSync={str(ready.must_sync).lower()}:", *lines] if lines else ["<empty Ready>"]


def progress_text(raft: Raft, member: int, known: Progress) -> str:
    text = f"{member}: {FLOWS[known.flow]} match={known.match} next={known.next}"
    text += " learner" if member in raft.members.learners else ""
    text += " paused" if known.is_paused else ""
    text += f" pendingSnap={known.pending_snapshot}" if known.pending_snapshot else ""
    text += "" if known.is_active else " inactive"
    if known.sent:
        text += f" inflight={known.sent}{'[full]' if known.is_full else ''}"
    return text


# The group ----------------------------------------------------------------------------------------------------------------


class Node:
    def __init__(self, id: int, options: Options, members: MemberIds, index: int) -> None:
        self.disk = MemoryDisk(members, index, 1 if index else 0)
        self.raft = Raft(id, self.disk, random.Random(id), options, applied=index)
        self.writes: list[Message] = []
        self.applies: list[Message] = []

    def apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            members = self.disk.now.snapshot.members
            if entry.kind is EntryKind.MEMBERS:
                members = self.raft.apply_change(decode_change(entry.data)).ids
            self.disk.keep_snapshot(Snapshot(entry.index, entry.term, members))


class Group:
    """Handles the commands of the files. `messages` are on their way."""

    def __init__(self) -> None:
        self.nodes: dict[int, Node] = {}
        self.messages: list[Message] = []
        self.is_quiet = False
        self.lines: list[str] = []

    def handle(self, command: str, words: list[str], named: dict[str, list[str]], text: str) -> list[str]:
        self.lines = []
        was_quiet = self.is_quiet
        if levels := named.pop("log-level", None):
            self.is_quiet = levels == ["none"]
        error = ""
        try:
            getattr(self, f"do_{command.replace('-', '_')}")(words, named, text)
        except NotProposed:
            error = "raft proposal dropped"
        lines = [] if self.is_quiet else self.lines
        self.is_quiet = was_quiet if levels else self.is_quiet
        return [*lines, error] if error else lines

    def say(self, *lines: str, indent: str = "") -> None:
        self.lines += [indent + line for line in lines]

    def do_add_nodes(self, words: list[str], named: dict[str, list[str]], _: str) -> None:
        ids = MemberIds(*(tuple(map(int, named.get(key, ()))) for key in ("voters", "_", "learners")))
        chosen = {
            OPTIONS[key][0]: OPTIONS[key][1](given[0]) for key, given in named.items() if key in OPTIONS
        }
        plain: dict[str, Any] = {"pre_vote": False, "check_quorum": False, "leaves_when_removed": False}
        plain |= {"applying_bytes_max": NO_LIMIT, "append_bytes_max": NO_LIMIT, "uncommitted_bytes_max": 0}
        options = Options(**{"election_ticks": 3, "sent_max": 2**31, **plain, **chosen})
        for _ in range(int(words[0])):
            id = len(self.nodes) + 1
            self.nodes[id] = Node(id, options, ids, int(named.get("index", ["0"])[0]))

    def do_log_level(self, words: list[str], *_: object) -> None:
        self.is_quiet = words[0].lower() == "none"

    def do_campaign(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].raft.campaign()

    def do_propose(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].raft.propose(words[1].encode())

    def do_propose_conf_change(self, words: list[str], named: dict[str, list[str]], text: str) -> None:
        transition = TRANSITIONS[named.get("transition", ["auto"])[0]]
        context = SINGLE if named.get("v1") == ["true"] else b""
        self.nodes[int(words[0])].raft.propose_change(MembersChange(steps_of(text), transition, context))

    def do_compact(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].disk.compact(int(words[1]))
        self.do_raft_log(words)

    def do_raft_log(self, words: list[str], *_: object) -> None:
        disk = self.nodes[int(words[0])].disk
        self.say(*map(entry_text, disk.now.log))
        if not disk.now.log:
            self.say(f"log is empty: first index={disk.first}, last index={disk.last}")

    def do_raft_state(self, *_: object) -> None:
        for id, node in self.nodes.items():
            raft = node.raft
            voter = "(Voter)" if id in raft.members.all_voters else "(Non-Voter)"
            self.say(f"{id}: {ROLES[raft.role]} {voter} Term:{raft.term} Lead:{raft.leader}")

    def do_status(self, words: list[str], *_: object) -> None:
        raft = self.nodes[int(words[0])].raft
        if raft.role is Role.LEADER:
            self.say(*(progress_text(raft, one, raft.progress[one]) for one in sorted(raft.progress)))

    def do_set_randomized_election_timeout(
        self, words: list[str], named: dict[str, list[str]], _: str
    ) -> None:
        self.nodes[int(words[0])].raft.election_timeout = int(named["timeout"][0])

    def do_tick_election(self, words: list[str], *_: object) -> None:
        for _ in range(3):
            self.nodes[int(words[0])].raft.tick()

    def do_tick_heartbeat(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].raft.tick()

    def do_transfer_leadership(self, _: list[str], named: dict[str, list[str]], __: str) -> None:
        self.nodes[int(named["from"][0])].raft.transfer(int(named["to"][0]))

    def do_forget_leader(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].raft.forget_leader()

    def do_report_unreachable(self, words: list[str], *_: object) -> None:
        self.nodes[int(words[0])].raft.unreachable(int(words[1]))

    def do_send_snapshot(self, words: list[str], *_: object) -> None:
        sender, to = map(int, words)
        node = self.nodes[sender]
        made = Message(
            kind=Kind.SNAPSHOT, sender=sender, to=to, term=node.raft.term, snapshot=node.disk.now.snapshot
        )
        self.messages.append(made)
        self.say(*message_text(made).split("\n"))

    def do_deliver_msgs(self, words: list[str], named: dict[str, list[str]], _: str) -> None:
        kinds = [kind for kind, name in KINDS.items() if name in named.get("type", [name])]
        count = sum(self.deliver(int(one), kinds) for one in words)
        count += sum(self.deliver(int(one), kinds, drop=True) for one in named.get("drop", ()))
        if not count:
            self.say("no messages")

    def do_process_ready(self, words: list[str], *_: object) -> None:
        self.each(words, "handling Ready", self.process_ready)

    def do_process_append_thread(self, words: list[str], *_: object) -> None:
        self.each(words, "processing append thread", self.process_write)

    def do_process_apply_thread(self, words: list[str], *_: object) -> None:
        self.each(words, "processing apply thread", self.process_apply)

    def each(self, words: list[str], what: str, work: Callable[[Node, str], None]) -> None:
        for word in words:
            if len(words) > 1:
                self.say(f"> {word} {what}")
            work(self.nodes[int(word)], "  " if len(words) > 1 else "")

    def do_stabilize(self, words: list[str], *_: object) -> None:
        chosen = {int(word): self.nodes[int(word)] for word in words} or self.nodes
        is_done = False
        while not is_done:
            is_done = True
            for id, node in chosen.items():
                if node.raft.has_ready:
                    is_done = False
                    self.say(f"> {id} handling Ready")
                    self.process_ready(node, "  ")
            for id in chosen:
                if any(one.to == id for one in self.messages):
                    is_done = False
                    self.say(f"> {id} receiving messages")
                    self.deliver(id, list(KINDS), indent="  ")
            for id, node in chosen.items():
                for queue, what, work in (("writes", "append", self.process_write),):
                    if getattr(node, queue):
                        is_done = False
                        self.say(f"> {id} processing {what} thread")
                    while getattr(node, queue):
                        work(node, "  ")
            for id, node in chosen.items():
                if node.applies:
                    is_done = False
                    self.say(f"> {id} processing apply thread")
                while node.applies:
                    self.process_apply(node, "  ")

    def process_ready(self, node: Node, indent: str) -> None:
        ready = node.raft.ready()
        self.say(*ready_text(ready), indent=indent)
        is_later = node.raft.options.writes_later
        if not is_later:
            node.disk.write(ready.hard_state, ready.entries, ready.snapshot)
            node.apply(ready.committed)
        for message in ready.messages:
            queue = {DISK: node.writes, STATE: node.applies}.get(message.to, self.messages)
            queue.append(message)
        if not is_later:
            node.raft.advance()

    def process_write(self, node: Node, indent: str) -> None:
        if not node.writes:
            self.say("no append work to perform", indent=indent)
            return
        write = node.writes.pop(0)
        hard = HardState(write.term, write.vote, write.commit)
        node.disk.write(hard if hard != HardState() else None, write.entries, write.snapshot)
        self.answer(write, indent)

    def process_apply(self, node: Node, indent: str) -> None:
        if not node.applies:
            self.say("no apply work to perform", indent=indent)
            return
        work = node.applies.pop(0)
        self.answer(work, indent)
        node.apply(work.entries)

    def answer(self, work: Message, indent: str) -> None:
        plain = Message(
            **{name: getattr(work, name) for name in Message.__struct_fields__ if name != "answers"}
        )
        self.say("Processing:", *message_text(plain).split("\n"), indent=indent)
        self.say(
            "Responses:",
            *(line for one in work.answers for line in message_text(one).split("\n")),
            indent=indent,
        )
        self.messages += work.answers

    def deliver(self, to: int, kinds: list[Kind], *, drop: bool = False, indent: str = "") -> int:
        def is_meant(one: Message) -> bool:
            is_local = one.sender == one.to or one.sender in (DISK, STATE)
            return one.to == to and one.kind in kinds and not (drop and is_local)

        found = [one for one in self.messages if is_meant(one)]
        self.messages = [one for one in self.messages if not is_meant(one)]
        for message in found:
            text = ("dropped: " if drop else "") + message_text(message)
            self.say(*text.split("\n"), indent=indent)
            if drop:
                continue
            try:
                self.nodes[to].raft.step(message)
            except NoMember:
                self.say("raft: cannot step as peer not found", indent=indent)
            except NotProposed:
                self.say("raft proposal dropped", indent=indent)
        return len(found)


def cases(path: Path) -> Iterator[tuple[int, str, str, list[str]]]:
    """The line, command, input and expected output of each case."""
    lines = [*path.read_text().split("\n"), ""]
    at = 0
    while at < len(lines):
        if not lines[at].strip() or lines[at].startswith("#"):
            at += 1
            continue
        begin, split = at, lines.index("----", at)
        is_long = lines[split + 1] == "----"  # Output with empty lines ends with another such pair.
        at = split + 1 + is_long
        output = []
        while (lines[at : at + 2] != ["----", "----"]) if is_long else lines[at]:
            output.append(lines[at])
            at += 1
        at += 2 * is_long
        yield begin + 1, lines[begin], "\n".join(lines[begin + 1 : split]), output


def arguments(line: str) -> tuple[str, list[str], dict[str, list[str]]]:
    command, *words = re.findall(r"[^\s(]+(?:\([^)]*\))?", line)
    named = {}
    for word in [word for word in words if "=" in word]:
        key, _, value = word.partition("=")
        named[key] = [one.strip() for one in value.strip("()").split(",")]
    return command, [word for word in words if "=" not in word], named


def told(lines: list[str]) -> list[str]:
    return [line.rstrip() for line in lines if line.strip() not in ("", "ok") and not LOG_LINE.match(line)]


@pytest.mark.parametrize("path", sorted(ETCD.glob("*.txt")), ids=lambda path: path.stem)
def test_a_group_passes_etcds_interaction_tests(path: Path) -> None:
    group = Group()
    for line, asked, text, expected in cases(path):
        command, words, named = arguments(asked)
        found = told(group.handle(command, words, named, text))
        assert found == told(expected), f"{path.name}:{line}: {asked}"


@pytest.mark.parametrize("path", sorted(ETCD.glob("confchange/*.txt")), ids=lambda path: path.stem)
def test_members_change_as_in_etcds_library(path: Path) -> None:
    members = Members()
    for line, asked, text, expected in cases(path):
        command, _, named = arguments(asked)
        try:
            if command == "simple":
                members = members.at_once(steps_of(text))
            elif command == "enter-joint":
                members = members.begin(steps_of(text), by_itself=named.get("autoleave") == ["true"])
            else:
                members = members.end()
        except UsageError:
            assert not expected[0].startswith("voters="), f"{path.name}:{line}: {asked}"
            continue
        groups = [members.voters, *([members.outgoing] if members.outgoing else [])]
        shown = "voters=" + "&&".join(map(group_text, groups))
        shown += f" learners={group_text(members.learners)}" if members.learners else ""
        shown += f" learners_next={group_text(members.learners_next)}" if members.learners_next else ""
        shown += " autoleave" if members.ends_by_itself else ""
        assert shown == expected[0], f"{path.name}:{line}: {asked}"
        assert [f"{one}" for one in sorted(members.everybody)] == [
            row.partition(":")[0] for row in expected[1:]
        ]


def group_text(group: frozenset[int]) -> str:
    return f"({' '.join(map(str, sorted(group)))})"


@pytest.mark.parametrize("path", sorted(ETCD.glob("quorum/*.txt")), ids=lambda path: path.stem)
def test_majorities_are_those_of_etcds_library(path: Path) -> None:
    for line, asked, _, expected in cases(path):
        command, _, named = arguments(asked)
        first, second = ([int(one) for one in named.get(key, []) if one.isdigit()] for key in ("cfg", "cfgj"))
        members = Members(frozenset(first), frozenset(second))
        voters, given = dict.fromkeys([*first, *second]), named.get("idx") or named.get("votes") or []
        known = {one: said for one, said in zip(voters, given, strict=False) if said != "_"}
        if command == "vote":
            found = members.outcome({one: said == "y" for one, said in known.items()})
            assert f"Vote{found.value}".lower().replace("open", "pending") == expected[-1].lower(), (
                f"{path.name}:{line}"
            )
        elif voters:
            found_at = members.agreed({one: int(said) for one, said in known.items()})
            assert str(found_at) == expected[-1].split()[0], f"{path.name}:{line}"


def test_entry_size_counts_data_and_overhead() -> None:
    assert size_bytes([Entry(data=b"abc"), Entry()]) == 3 + 2 * 16
