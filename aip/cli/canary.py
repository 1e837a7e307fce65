"""Implements `aip upgrade --watch`: follows each canary version until it is promoted, rolled back or left undecided."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .framework import text
from .framework.exit_code import ExitCode
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..client import Platform

POLL_EVERY_S = 1.0  # The platform updates a canary's statistics at the same interval.
LINES = 10  # The number of progress lines printed during one watch.
CODES = {"all": ExitCode.OK, "back": ExitCode.FAILED, "stays": ExitCode.DENIED_OR_HELD}


def follow(session: Session, platform: Platform, rows: Sequence[dict[str, Any]]) -> ExitCode:
    """Print the progress of an upgrade's canary versions until each one has an outcome.

    Each dict in `rows` describes one upgraded version. A canary's outcome is stored in its dict, under the key `trial`.

    Return exit code 1 if any version was rolled back. Otherwise return 4 if any version is still a canary, and 0 if none is.
    """
    watched = [row for row in rows if platform.trial(row["to"])["state"] == "watched"]
    try:
        for row in watched:
            _follow(session, platform, row)
    except KeyboardInterrupt:
        session.say("detached; the watch continues, and the same command follows it again")
        return ExitCode.INTERRUPTED
    codes = {CODES[row["trial"]["state"]] for row in watched}
    return next((code for code in (ExitCode.FAILED, ExitCode.DENIED_OR_HELD) if code in codes), ExitCode.OK)


def _follow(session: Session, platform: Platform, row: dict[str, Any]) -> None:
    trial, next_s = platform.trial(row["to"]), 0.0
    last = trial
    step_s = ((trial["until_s"] or 0.0) - session.clock()) / LINES
    while trial["state"] == "watched":
        if (now := session.clock()) >= next_s:
            next_s = now + step_s
            until = text.clock_time(trial["until_s"] or now)
            session.say(f"{text.clock_time(now)} {row['agent']}: canary until {until}{_counted(trial)}")
        time.sleep(POLL_EVERY_S)
        last, trial = trial, platform.trial(row["to"])
    # After a restart, the platform still reports the canary's outcome, but no longer its statistics. So take any missing values
    # from the previous poll.
    row["trial"] = {
        **last,
        **{key: value for key, value in trial.items() if value is not None},
        "until_s": None,
    }
    session.say(f"{text.clock_time(session.clock())} {row['agent']}: {_outcome(row)}")


def _counted(trial: Json) -> str:
    if not trial.get("new"):
        return ""
    return f"; failed turns: {_share(trial['new'])}, before {_share(trial['before'])}"


def _share(tally: Mapping[str, int]) -> str:
    return f"{tally['failures']} of {tally['turns']}"


def _outcome(row: Json) -> str:
    trial = row["trial"]
    match trial["state"]:
        case "all":
            return f"{row['to']} is no worse, and has all agents now{_counted(trial)}"
        case "back":
            why = {"fails": " fails more often, and", "slow": " is much slower, and"}
            worse = why.get(trial.get("verdict", ""), "")  # A manual rollback has no verdict.
            return f"{row['to']}{worse} was rolled back{_counted(trial)}"
        case _:
            stays = f"too few turns to judge: {row['to']} stays with {row['share']} % of the agents{_counted(trial)}"
            return f"{stays}; --share 100% promotes it, --back rolls it back"
