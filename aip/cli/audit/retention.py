"""`aip audit erase | retain`: removes personal values or old entries from the audit log.

Both operations are recorded in the log and cannot be undone.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from ...errors import Corrupt, NotFound, UsageError
from ..framework import text
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session, person
from .log import log_of, offline_log, vault_of

if TYPE_CHECKING:
    from ...governance.audit.log_writer import OfflineLog


@click.command(
    "erase",
    cls=Command,
    examples="""
    aip audit erase ada@example.org --dry-run
    aip audit erase ada@example.org --reason "request 4711"
    """,
)
@click.argument("name", metavar="PERSON")
@click.option(
    "--reason",
    default="",
    metavar="TEXT",
    help="The reason, which stays in the log: do not name the person.",
)
@click.option(
    "--namesakes",
    is_flag=True,
    help="Go on although people whose ids differ only in capitals lose their transcripts and audit content too.",
)
@click.option("--dry-run", is_flag=True, help="Only print what would be erased.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def erase(session: Session, name: str, reason: str, namesakes: bool, dry_run: bool, yes: bool) -> None:
    """Erase a person's values in the log by destroying their key, and remove their transcripts.

    PERSON is the name under which agents recorded the values, or the person's name at the gateway. Letter case is ignored, and
    the prefix `user:` is optional. All proofs stay valid. Copies elsewhere, such as a backup of the keys or a decrypted export,
    are not erased. The entries about the erasure do not name the person.
    """
    from aip.actors.records.stored_ledger import erase_spender, stored_ledger

    from ...client.namesakes import known_people, namesakes_of, refusal
    from ...governance.audit.log_writer import count_sealed_with
    from ...governance.audit.segments import lines
    from ...orchestration.stored_runs.transcript_reader import TranscriptReader

    log = log_of(session, None)
    keys = vault_of(session).spellings(name, lines(log))
    stored = TranscriptReader(session.home.state)
    lost = stored.unindexed(name)
    transcripts = stored.count_of(name, None) + len(lost)
    has_transcripts = (
        transcripts or stored.knows(name) or stored_ledger(session.home).spending.knows(name, None)
    )
    if not keys and not has_transcripts:
        raise NotFound(
            "nothing to erase: the log has no values of that person, and there are no transcripts either",
            hint="use the name that agents passed as `person` to `ctx.note`",
        )
    entries = sum(count_sealed_with(lines(log), key) for key in keys.values())
    with session.platform_if_any() as platform:
        try:
            alike = namesakes_of(session.home, name, known_people(session.home, platform))
        except Corrupt as error:
            if not namesakes:
                raise Corrupt(
                    f"nothing was erased, since the search for namesakes (people whose names differ only in letter case) "
                    f"failed: {error.message}",
                    hint="see `aip doctor`, or add --namesakes to erase the name in every letter case",
                ) from error
            alike = []
    shared = text.line(f"the transcripts and audit content of {', '.join(alike)}")
    if alike and not (namesakes or dry_run):
        raise refusal(shared, name)
    if not dry_run:
        also = f", and {text.count(transcripts, 'transcript')}" if has_transcripts else ""
        also += f", with {shared}" if alike else ""
        confirm(session, yes, f"Erase one person's values in {text.count(entries, 'record')}{also}?")
        with session.platform_if_any() as platform:
            if platform is not None:
                for spelling in keys:
                    platform.get(platform.audit.erase(spelling, person(), reason))
                if has_transcripts:
                    transcripts = platform.get(
                        platform.shard.erase_transcripts(name, None, person(), None, lost)
                    )
                    platform.get(platform.orchestrator.erase_spender(name, None))
            else:
                with offline_log(session) as writer:
                    for spelling in keys:
                        writer.erase(spelling, person(), reason, session.clock())
                    if has_transcripts:
                        transcripts = _erase_transcripts(session, writer, name, lost)
                        erase_spender(session.home, name)

    def render() -> None:
        done = "would be" if dry_run else "were"
        if keys:
            session.write(f"{text.count(entries, 'record')} {done} erased: key {', '.join(keys.values())}")
        if has_transcripts:
            session.write(f"{text.count(transcripts, 'transcript')} {done} erased")
        if alike:
            session.write(f"this includes {shared}" + ", and so needs --namesakes" * (not namesakes))

    first, *others = keys.values() or [None]
    more: dict[str, Any] = {"other_keys": others} if others else {}
    if has_transcripts:
        more["transcripts"] = transcripts
    if alike:
        more["namesakes"] = alike
    show_value(session, {"key": first, **more, "entries": entries, "erased": not dry_run}, render)


def _erase_transcripts(session: Session, log: OfflineLog, name: str, unindexed: list[str]) -> int:
    """Erase the transcripts of the person `name` while no platform runs, and return their number.

    `unindexed` lists the ids of that person's transcripts that the index lacks.
    """
    from aip.actors.shard.step_store import erase_offline

    from ...governance.audit.entry import batch_by

    count = erase_offline(session.home, name, session.clock, unindexed)
    if count:
        log.enter(
            batch_by(person(), [("transcripts.erased", "all", {"transcripts": count})], session.clock())
        )
    return count


@click.command(
    "retain",
    cls=Command,
    examples="""
    aip audit retain --days 400 --dry-run
    aip audit retain --days 400 --yes
    aip audit retain --days 30 --short
    """,
)
@click.option(
    "--days", type=click.FloatRange(min=0), required=True, help="Keep the content of entries for this long."
)
@click.option("--short", is_flag=True, help="Allow less than the six months that the EU AI Act requires.")
@click.option("--dry-run", is_flag=True, help="Only print what would be deleted.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def retain(session: Session, days: float, short: bool, dry_run: bool, yes: bool) -> None:
    """Delete the content of older entries, one closed segment at a time.

    Hashes are kept, so all proofs stay valid. Only entries covered by the log's own checkpoint are deleted. If you must keep
    entries for longer, export them first.
    """
    from ...governance.audit.log_writer import droppable_segments
    from ...governance.audit.segments import Retention

    log = log_of(session, None)
    retention = Retention(days, short)
    segments = droppable_segments(log, retention, session.clock())
    entries = sum(segment.end - segment.first for segment in segments)
    dropped = 0
    if segments and not dry_run:
        confirm(session, yes, f"Delete the content of {text.count(entries, 'record')}?")
        with session.platform_if_any() as platform:
            if platform is not None:
                while more := platform.get(platform.audit.retain(days, short, person()))["dropped"]:
                    dropped += more
            else:
                with offline_log(session) as writer:
                    while more := writer.retain(retention, person(), session.clock()):
                        dropped += more

    def render() -> None:
        if not segments:
            session.write("nothing to delete: a segment is deleted when all its entries are old enough")
        elif dry_run:
            last = text.moment(segments[-1].ended_at)
            session.write(
                f"entries {segments[0].first} to {segments[-1].end - 1}, from before {last}, would be deleted"
            )
        else:
            session.write(f"{text.count(dropped, 'record')} deleted; `aip audit verify` still succeeds")

    show_value(session, {"segments": len(segments), "entries": entries, "dropped": dropped}, render)


def confirm(session: Session, yes: bool, question: str) -> None:
    if yes:
        return
    if session.machine or not sys.stdin.isatty():
        raise UsageError(
            "confirmation is required, since this cannot be undone",
            hint="preview it with --dry-run, then add --yes",
        )
    if not click.confirm(question, err=True):
        raise UsageError(
            "the operation was not confirmed, so nothing was changed",
            hint="answer y to confirm, or add --yes",
        )
