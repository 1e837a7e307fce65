"""Every plan key, value, setting, flag and command that a hint names exists."""

import pytest
from hints import faults, texts

# These names belong to something else than AIP's files and command line.
OF_OTHER_PROGRAMS = """
--data-binary --generate --pool --remove-destination --resources --shm-size --target --v0-v1 aip_transaction
check_embedding_ctx_length ctx.tool_call_approved
deps_type email_verified image_url json_schema max_total_tokens on_approval validate_by_name xms_edov
"""
EXAMPLES = "current_user_id my_agents order_id send_email"
# These are right only in the file that has them.
IN_FILE = {
    ("aip/agent/contract.py", "timeout_s"),  # It is an option of a capability, as is the next.
    ("aip/runtime/transcripts/transcript.py", "step_timeout_s"),
    ("aip/runtime/state/effect_table.py", "shared_by_all"),  # It is an attribute of a class.
    ("aip/agent/effects.py", "timeout_s"),  # It is a parameter of `ctx.effect`.
    ("aip/agent/transactions.py", "aip_rebuilt"),  # It is a temporary table.
    ("aip/runtime/delivery/calls.py", "timeout_s"),  # It is a parameter of a call.
    ("aip/runtime/durable/step_request.py", "aip.question"),  # It is the name of a step.
    ("aip/client/deployment/model_settings.py", "model_calls"),  # It is a unit of a budget.
    ("aip/cli/policy/draft.py", "mode: log"),  # It is a key of a rule.
    (
        "aip/operations/cluster/ignored.py",
        "provider: local",
    ),  # It is a key of a cluster file, as is the next.
    ("aip/operations/cluster/spec.py", "provider: aws"),
}


def test_every_name_in_a_hint_exists() -> None:
    known = {*OF_OTHER_PROGRAMS.split(), *EXAMPLES.split()}
    assert sum(text.is_hint for text in texts()) > 2_000
    wrong = [
        f"{text.file}:{text.line} names {name}"
        for text in texts()
        for name in faults(text.words, is_hint=text.is_hint)
        if name not in known and (text.file, name) not in IN_FILE
    ]
    assert not wrong, "\n".join(["Correct each hint, or list its name in this file with the reason:", *wrong])


@pytest.mark.parametrize(
    ("hint", "wrong"),
    [
        ("raise timeout_s or idle_timeout_s of the model", ["timeout_s", "idle_timeout_s"]),
        ("raise the model's `deadline`", ["model's `deadline`"]),
        ("raise steps_maximum", ["steps_maximum"]),
        ("write `overlap: never`, or `overlaps: skip`", ["overlap: never", "overlaps: skip"]),
        ("raise limits.thread_max in aip.yaml", ["limits.thread_max"]),
        ("raise limits.requests_per_s in aip.yaml", ["limits.requests_per_s"]),
        ("see `aip run shwo RUN`", ["aip run shwo RUN"]),
        ("run it again: aip submit plan.yaml --lift", ["aip submit --lift"]),
        ("add --dteach", ["--dteach"]),
        ("set AIP_HOUSE", ["AIP_HOUSE"]),
        ("use ctx.nap or aip.Agnet", ["ctx.nap", "aip.Agnet"]),
    ],
)
def test_a_wrong_name_would_be_found(hint: str, wrong: list[str]) -> None:
    assert faults(hint) == wrong
