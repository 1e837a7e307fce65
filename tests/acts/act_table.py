"""The right outcome of each check on each road. Run as a program, this module prints the table into the manual.

A row maps an outcome, or a reason why the check does not apply, to its roads. No row has a default, so a new road needs a
decision in every row.
"""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

from simulation.roads import ROADS

SEMANTICS = Path(__file__).parents[2] / "docs" / "reference" / "semantics.md"
BEGIN, END = (
    "<!-- Generated from tests/acts/act_table.py by scripts/generate/reference. -->",
    "<!-- End of the generated part. -->",
)


@dataclass(frozen=True)
class DoesNotApply:
    reason: str


NO_KEY = DoesNotApply("The act takes no key. Only the call or task that contains it can have one.")
OWN_WORK = DoesNotApply("Only a replay of the same work is answered from the record.")
NO_WORK = DoesNotApply(
    "An anonymous client has no work, person or key on the platform. Its payment is its key, and buys one call."
)
INSIDE = DoesNotApply(
    "A spend changes nothing outside. The budget limits it, and the run's journal records it."
)
BANK = DoesNotApply("The bank records a sale under its key, whatever a capability declares.")
NO_INTENT = DoesNotApply("The act has no intent in the audit log. Kill orders stop the call that makes it.")
NO_RESULT = DoesNotApply("No person enters a result for the act.")
NOT_DECLARED = DoesNotApply("The act may be repeated after a crash under every declaration.")
NO_ONCE = DoesNotApply("The act takes no business key. The durable capability around it can have one.")
NO_DOUBT = DoesNotApply(
    "The receipt in the database says whether the act has happened, so no person is asked."
)
NO_STATUS = DoesNotApply(
    "The facilitator's answer says whether it has paid, as in the row of certain failures."
)
NO_SALE = DoesNotApply("The bank's books say whether the purchase was charged, so no person is asked.")
LISTS = DoesNotApply("A tool that the plan names under `once_per` is thereby listed as an effect.")

OUTCOMES = {
    "acts once": "The work ends, and the ledger has one act.",
    "acts twice": "Both requests act. They are two acts by design, such as two costs, or the calls of two turns of a model.",
    "charged once": "The seller works twice, and the buyer pays for one call.",
    "first result": "The repeat does not act, and gets the result of the first act.",
    "refused": "The request ends in an error that names the cause, and does not act.",
    "doubt": "The work waits for a person, and does not act meanwhile.",
    "shown": "The doubt has the act's arguments, and names its run and task, also after the run has ended.",
    "payment shown": "`aip bank doubts` has the offer, the payer and the amount.",
    "held": "The act waits for its approval, and then happens once.",
    "second held": "The second act waits for an approval.",
    "waits": "The second request waits, asks for no approval, and gets the result of the first act.",
    "told so": "The turn learns at once that the first request waits, and ends. That request then acts once.",
    "passes on": "The first request ends without acting, and the second then acts once.",
    "acts again": "The next request acts, and a repeat of it gets its result.",
    "stays charged": "The work ends, and gets nothing back.",
    "pays the excess": "The work ends, and has been charged the larger of its two amounts.",
    "uses none": "The repeat leaves the sum as it is.",
    "uses neither": "Each act is counted once and approved once.",
    "begun, done": "The audit log has `effect.begun` before the act, and `effect.done` after it.",
    "sale": "The audit log has `bank.sale` after the payment.",
}

DOUBTED = "function capability listed_mcp unlisted_mcp connector"
EFFECTS = f"{DOUBTED} transaction"  # The roads whose acts are in the effect ledger.
GUARDED = f"{EFFECTS} framework purchase"  # The roads whose acts pass the guard within some work.
NO_REPEAT = {OWN_WORK: "framework spend", NO_WORK: "x402"}
NOT_ENTERED = {NO_RESULT: "purchase x402 spend", OWN_WORK: "framework", NO_DOUBT: "transaction"}
REDECLARED = {"doubt": f"{EFFECTS} framework", NOT_DECLARED: "spend", BANK: "purchase x402"}

Row = tuple[str, dict[str | DoesNotApply, str]]

ACTS: dict[str, Row] = {
    "equal_in_work": (
        "one key, equal arguments, in one piece of work",
        {
            "first result": f"{EFFECTS} purchase",
            NO_KEY: "framework spend",
            NO_WORK: "x402",
        },
    ),
    "equal_by_client": (
        "one key, equal arguments, by one client",
        {
            "first result": f"{EFFECTS} framework purchase spend",
            "refused": "x402",
        },
    ),
    "other_in_work": (
        "one key, other arguments, in one piece of work",
        {
            "refused": f"{EFFECTS} purchase",
            NO_KEY: "framework spend",
            NO_WORK: "x402",
        },
    ),
    "other_item": (
        "one key, other arguments, for another item",
        {"refused": f"{EFFECTS} purchase", "acts twice": "framework spend", NO_WORK: "x402"},
    ),
    "other_person": (
        "one key, other arguments, for another person",
        {
            "refused": f"{EFFECTS} purchase",
            NO_KEY: "framework spend",
            NO_WORK: "x402",
        },
    ),
    "stranger": (
        "one key, equal arguments, for another end user",
        {"refused": f"{EFFECTS} purchase", NO_KEY: "framework spend", NO_WORK: "x402"},
    ),
    "second_caller": (
        "an equal call by a second agent under one client's key, after a restart",
        {"refused": GUARDED, NO_WORK: "x402", INSIDE: "spend"},
    ),
    "other_by_client": (
        "one key, other arguments, by one client",
        {"refused": f"{GUARDED} x402 spend"},
    ),
    "equal_keyless": (
        "an equal act without a key",
        {"refused": EFFECTS, "second held": "framework", "acts twice": "purchase spend", NO_WORK: "x402"},
    ),
    "acts_then_fails": (
        "a retry of an act that has happened and then failed, as with HTTP 500",
        {
            "doubt": f"{DOUBTED} framework x402",
            "acts once": "transaction",
            "charged once": "purchase",
            INSIDE: "spend",
        },
    ),
    "answer_lost": (
        "a retry of an act whose answer was lost",
        {
            "doubt": f"{DOUBTED} framework x402",
            "acts once": "transaction",
            "charged once": "purchase",
            INSIDE: "spend",
        },
    ),
    "described": (
        "what the doubt of such an act shows",
        {
            "shown": f"{DOUBTED} framework",
            "payment shown": "x402",
            NO_DOUBT: "transaction",
            NO_SALE: "purchase",
            INSIDE: "spend",
        },
    ),
    "entered_by_client": (
        "other arguments by one client, after a person has entered the result",
        {"refused": DOUBTED, **NOT_ENTERED},
    ),
    "entered_other_person": (
        "other arguments for another person, after a person has entered the result",
        {"refused": DOUBTED, **NOT_ENTERED},
    ),
    "entered_stranger": (
        "equal arguments for another end user, before and after that",
        {"refused": DOUBTED, **NOT_ENTERED},
    ),
    "certainly_fails": (
        "a retry after a certain failure, such as `EffectFailed`",
        {
            "acts once": "function transaction capability connector framework purchase x402",
            "doubt": "listed_mcp unlisted_mcp",
            INSIDE: "spend",
        },
    ),
    "busy": ("a retry after HTTP 429", {"acts once": GUARDED, NO_STATUS: "x402", INSIDE: "spend"}),
    "denied": ("a rule denies", {"refused": f"{GUARDED} x402", INSIDE: "spend"}),
    "summed": ("a rule's sum is full", {"refused": f"{GUARDED} x402", INSIDE: "spend"}),
    "approved": ("a rule asks for an approval", {"held": GUARDED, "refused": "x402", INSIDE: "spend"}),
    "replayed": (
        "a replay under a sum and an approval",
        {"uses neither": GUARDED, NO_WORK: "x402", INSIDE: "spend"},
    ),
    "redone_alike": ("a redo that asks for the same act", {"acts once": f"{GUARDED} spend", NO_WORK: "x402"}),
    "redone_otherwise": (
        "a redo that changes its arguments",
        {"refused": GUARDED, "pays the excess": "spend", NO_WORK: "x402"},
    ),
    "redone_under_key": (
        "such a redo, of an act with a key",
        {"refused": f"{EFFECTS} purchase", NO_KEY: "framework spend", NO_WORK: "x402"},
    ),
    "redone_without": (
        "a redo that leaves it out",
        {"refused": GUARDED, "stays charged": "spend", NO_WORK: "x402"},
    ),
    "repeat_sum": ("a repeat by other work, under a sum", {"uses none": f"{EFFECTS} purchase", **NO_REPEAT}),
    "repeat_full_sum": (
        "a repeat by other work, when the sum is full",
        {"first result": f"{EFFECTS} purchase", **NO_REPEAT},
    ),
    "repeat_approved": (
        "a repeat by other work, of an approved act",
        {"first result": f"{EFFECTS} purchase", **NO_REPEAT},
    ),
    "repeat_denied": (
        "a repeat for a person whom a rule denies",
        {"refused": f"{EFFECTS} purchase", **NO_REPEAT},
    ),
    "killed": ("a kill order on the act's name", {"refused": f"{GUARDED} x402", INSIDE: "spend"}),
    "killed_at_last": (
        "such an order between the intent and the act",
        {"refused": f"{EFFECTS} framework", NO_INTENT: "purchase x402", INSIDE: "spend"},
    ),
    "audited": (
        "the audit entries",
        {
            "begun, done": f"{EFFECTS} framework",
            "sale": "purchase x402",
            INSIDE: "spend",
        },
    ),
    "new_policy": (
        "a policy that denies comes after the work has begun",
        {"refused": f"{GUARDED} x402", INSIDE: "spend"},
    ),
    "crash_before_intent": ("a crash before the intent", {"acts once": f"{GUARDED} x402 spend"}),
    "crash_after_intent": (
        "a crash after the intent, before the act",
        {"doubt": f"{DOUBTED} framework", "acts once": "transaction purchase x402", INSIDE: "spend"},
    ),
    "crash_after_act": (
        "a crash after the act, before its record",
        {
            "doubt": f"{DOUBTED} framework x402",
            "acts once": "transaction",
            "acts twice": "spend",
            "charged once": "purchase",
        },
    ),
    "crash_after_record": ("a crash after the record", {"acts once": f"{GUARDED} x402 spend"}),
    "changed_effect": ("a crash after the act, and then another `effect=`", REDECLARED),
    "changed_durable": ("a crash after the act, and then another `durable=`", REDECLARED),
}

KEYED = "function transaction capability listed_mcp connector framework"  # The roads whose acts take a business key.
# What other work meets under a business key. One outcome holds on all roads, and for both places of the key.
SECOND_REQUESTS = {
    "equal": ("an equal request", "first result"),
    "other": ("other arguments", "refused"),
    "stranger": ("a request of another end user, who sees no id, time or command", "refused"),
    "stranger_after_failure": ("such a request after the first has acted and then failed", "refused"),
    "sum": ("an equal request under a sum, also when that is full", "uses none"),
    "at_work": ("a request while the first is at work", "waits"),
    "approved": ("a request while the first awaits an approval, which is given", "waits"),
    "unapproved": ("a request while the first awaits an approval, which is denied", "passes on"),
    "asks_again": ("a request in a chat while the first awaits an approval", "told so"),
    "certainly_fails": ("a request after a certain failure", "passes on"),
    "busy": ("a request after HTTP 429", "passes on"),
    "acts_then_fails": ("a request after the first has acted and then failed", "doubt"),
    "denied": ("an equal request that a rule denies", "refused"),
    "killed": ("an equal request under a kill order", "refused"),
    "released": ("a request after a release", "acts again"),
    "crash_before_intent": ("a request after a crash before the intent", "acts once"),
    "crash_after_intent": ("a request after a crash between the intent and the act", "doubt"),
    "crash_after_act": ("a request after a crash between the act and its record", "doubt"),
    "crash_after_record": ("a request after a crash after the record", "acts once"),
}
# The outcomes that differ from those above, by check and road.
EXCEPTIONS: dict[str, dict[str, str]] = {
    "once_acts_then_fails": {"transaction": "acts once"},
    "once_crash_after_intent": {"transaction": "acts once"},
    "once_crash_after_act": {"transaction": "acts once"},
    # An MCP server's error does not say whether the tool has acted, and neither does a seller's.
    "once_certainly_fails": {"listed_mcp": "doubt"},
    "whole_certainly_fails": dict.fromkeys(["listed_mcp", "unlisted_mcp", "purchase"], "refused"),
    "whole_acts_then_fails": dict.fromkeys(GUARDED.split(), "refused")
    | {"connector": "doubt", "transaction": "acts once"},
    "whole_busy": {"purchase": "refused"},
    "whole_crash_after_intent": {"purchase": "acts once", "transaction": "acts once"},
    "whole_crash_after_act": {"purchase": "charged once", "transaction": "acts once"},
}


def rows_of(form: str, roads: str, others: dict[str, DoesNotApply]) -> dict[str, Row]:
    """Return the rows of one place of the business key. It applies on `roads`, and `others` has a reason for each other road."""
    rows = {}
    for check, (title, usual) in SECOND_REQUESTS.items():
        cells = dict.fromkeys(roads.split(), usual) | others | EXCEPTIONS.get(f"{form}_{check}", {})
        row = {
            outcome: " ".join(road for road in cells if cells[road] == outcome) for outcome in cells.values()
        }
        rows[f"{form}_{check}"] = title, row
    return rows


ON_ACT = rows_of(
    "once", KEYED, {"unlisted_mcp": LISTS, "purchase": NO_ONCE, "x402": NO_WORK, "spend": INSIDE}
)
ON_WHOLE = rows_of("whole", GUARDED, {"x402": NO_WORK, "spend": INSIDE})
TABLE = ACTS | ON_ACT | ON_WHOLE
CELLS = {
    (road, check): outcome
    for check, (_, row) in TABLE.items()
    for outcome, roads in row.items()
    for road in roads.split()
}


def block() -> str:
    """Return the manual's section on the matrix."""
    reasons = list(dict.fromkeys(cell for cell in CELLS.values() if isinstance(cell, DoesNotApply)))

    def shown(cell: str | DoesNotApply) -> str:
        return cell if isinstance(cell, str) else f"n/a ({reasons.index(cell) + 1})"

    def table(head: list[str], rows: list[list[str]]) -> str:
        return "\n".join(
            [f"| {' | '.join(head)} |", "|---" * len(head) + "|", *(f"| {' | '.join(row)} |" for row in rows)]
        )

    def checks(rows: dict[str, Row]) -> str:
        cells = [
            [title, *(shown(CELLS[road, check]) for road in ROADS)] for check, (title, _) in rows.items()
        ]
        return table(["check", *ROADS], cells)

    introduction = (
        "A *road* is a way to change the outside world. The tests try each road against each check, with a ledger that does not "
        "deduplicate as their witness, and with `kill -9` for each crash. The plans have the default settings. "
        "For a function, a transaction and a connector, the key of a check is that of `ctx.effect`. "
        "Without one, they act as a framework's tool does under a client's key."
    )
    on_act = (
        "In the next table the act has a business key: `ctx.once` for a function, a transaction or a connector, and "
        "`once_per` on the capability, on the tool server or on the entry of the framework's agent. "
        "Each request comes from another run or conversation."
    )
    on_whole = "In this one the act has no key, and the durable capability around it has `once_per`."
    parts = [
        BEGIN,
        "### Roads and checks",
        textwrap.fill(introduction, 150),
        table(["road", "how it acts"], [[road.name, road.summary] for road in ROADS.values()]),
        checks(ACTS),
        textwrap.fill(on_act, 150),
        checks(ON_ACT),
        on_whole,
        checks(ON_WHOLE),
        table(["outcome", "meaning"], [list(item) for item in OUTCOMES.items()]),
        "A check does not apply (`n/a`) for one of these reasons:",
        "\n".join(f"{number}. {cell.reason}" for number, cell in enumerate(reasons, 1)),
        END,
    ]
    return "\n\n".join(parts)


def with_block(page: str) -> str:
    page, count = re.subn(f"(?s){re.escape(BEGIN)}.*{re.escape(END)}", lambda _: block(), page)
    assert count == 1, "the manual has lost the marks of the generated part"
    return page


if __name__ == "__main__":
    SEMANTICS.write_text(with_block(SEMANTICS.read_text(encoding="utf-8")), encoding="utf-8")
