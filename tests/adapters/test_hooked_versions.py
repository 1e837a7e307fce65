"""A version of a framework whose hooks would not be called is refused at its import."""

from __future__ import annotations

import pydantic_ai.agent
import pytest
from pydantic_ai.capabilities import AbstractCapability

from aip.errors import UsageError
from aip.runtime.turns import frameworks


@pytest.mark.parametrize("method", ["prepare_model_request", "wrap_tool_execute", "on_model_request_error"])
def test_pydantic_ai_is_refused_without_a_method_that_the_guard_overrides(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(AbstractCapability, method)
    with pytest.raises(UsageError, match=f"cannot guard this version of pydantic_ai: .*{method}"):
        frameworks._hook("pydantic_ai.agent", pydantic_ai.agent)
