"""The error for an entry whose module has no such agent."""

from pathlib import Path

import pytest

from aip.compute.inspection import inspect_code
from aip.errors import PlanInvalid


def test_a_renamed_class_is_reported_once_with_the_agents_that_exist(tmp_path: Path) -> None:
    (tmp_path / "rooms.py").write_text("from aip import Agent\n\n\nclass Booker(Agent):\n    pass\n")
    with pytest.raises(PlanInvalid) as raised:
        inspect_code(tmp_path, ["rooms:Support"])
    assert raised.value.message == "rooms:Support: module 'rooms' has no attribute 'Support'"
    assert raised.value.hint == "name one of its agents: rooms:Booker"
