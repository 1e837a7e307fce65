"""A request is changed to the form that its endpoint takes, after one refusal that costs nothing."""

from __future__ import annotations

from typing import Any

import pytest

from aip.models.chat import Request
from aip.models.config import ModelConfig
from aip.models.endpoint import Dialect
from aip.models.errors import ModelFailed, PromptTooLong, Rejected

ASKED = Request(({"role": "user", "content": "hello " * 300},))


def dialect(**config: Any) -> Dialect:
    return Dialect(ModelConfig(base_url="http://localhost/v1", model="m", **config))


@pytest.mark.parametrize(
    ("field", "says", "other"),
    [
        (
            "max_tokens",
            "Unsupported parameter: 'max_tokens' is not supported with this model.",
            "max_completion_tokens",
        ),
        (
            "max_completion_tokens",
            "[{'type': 'extra_forbidden', 'loc': ['body', 'max_completion_tokens']}]",
            "max_tokens",
        ),
    ],
)
def test_alternative_output_limit_field_is_tried_once_and_remembered(
    field: Any, says: str, other: str
) -> None:
    one = dialect(output_limit_field=field)
    body = one.body(ASKED, streamed=False)
    again = one.other(body, Rejected(says, status=400), ASKED)
    assert again is not None
    assert again == {**{name: value for name, value in body.items() if name != field}, other: body[field]}
    assert other in one.body(ASKED, streamed=False)
    assert one.other(again, Rejected(says.replace(field, other), status=400), ASKED) is None


@pytest.mark.parametrize(
    "error",
    [
        Rejected(
            "Invalid max_tokens value, the valid range of max_tokens is [1, 8192]", status=400
        ),  # DeepSeek.
        Rejected("Unsupported value: 'temperature' does not support 0.2 with this model.", status=400),
        Rejected("Unsupported parameter: 'temperature'", status=400),
        PromptTooLong("too long"),
    ],
)
def test_dialect_never_drops_a_field_that_the_caller_set(error: ModelFailed) -> None:
    one = dialect()
    assert one.other(one.body(ASKED, streamed=True), error, ASKED) is None


def test_a_prompt_of_more_tokens_than_guessed_is_sent_with_the_limit_that_surely_fits() -> None:
    one = dialect(context_tokens=4_096)
    body = one.body(ASKED, streamed=False)
    again = one.other(body, PromptTooLong("too long"), ASKED)
    assert again is not None
    assert 1 <= again["max_tokens"] < body["max_tokens"]
    assert one.other(again, PromptTooLong("too long"), ASKED) is None
