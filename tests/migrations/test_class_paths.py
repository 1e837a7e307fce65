"""The classes that stored data names are found, also if their modules have moved."""

from pkgutil import resolve_name

import msgspec
import pytest

from aip.actors.records.pool import PoolSpec
from aip.base.formats.text_file import NotText
from aip.compute.workspace.agent import Workspace
from aip.migrations.class_paths import MOVED, current
from aip.runtime.transcripts.typed_values import class_named
from aip.runtime.turns.agent_type import AgentType


@pytest.mark.parametrize(
    "path",
    [
        "actors.sandboxed:Sandboxed",
        "actors.sandboxed:SandboxedReentrant",
        "aip.actors.cell.rehearsal.sandbox:Rehearsed",
        "aip.actors.cell.rehearsal:Rehearser",
        "aip.actors.published_plan:PublishedPlan",
        "aip.actors.runs.service:ServiceAgent",
        "aip.actors.sandboxed:Sandboxed",
        "aip.actors.sandboxed:SandboxedReentrant",
        "aip.memory.knowledge:Knowledge",
        "aip.memory.skills:Skills",
        "aip.memory:Memory",
        "aip.models.agent:ModelAgent",
        "aip.models:LLMAgent",
        "aip.models:ModelAgent",
        "aip.offers:Offer",
        "aip.protocols.mcp.tool_server:ToolServer",
        "aip.records:Records",
        "aip.workspace.agent:Workspace",
    ],
)
def test_each_agent_class_that_a_release_stored_is_found(path):
    assert resolve_name(current(path)).__name__ == path.partition(":")[2]


def test_each_class_of_the_table_exists():
    for path in MOVED:
        assert isinstance(resolve_name(current(path)), type), path


def test_a_stored_pool_names_a_class_by_its_former_module():
    stored = msgspec.msgpack.encode(
        {
            "pool": "p",
            "types": {"a@1": "actors.sandboxed:Sandboxed", "b@1": "aip.records:Records"},
            "code_root": "",
        }
    )
    assert msgspec.msgpack.decode(stored, type=PoolSpec).types["a@1"] == "aip.actors.sandboxed:Sandboxed"

    own = msgspec.msgpack.encode({"pool": "p", "types": {"a@1": "actors:Greeter"}, "code_root": "/code"})
    assert msgspec.msgpack.decode(own, type=PoolSpec).types["a@1"] == "actors:Greeter"


def test_a_stored_plan_names_a_class_by_its_former_module():
    assert AgentType("files", "aip.workspace.agent:Workspace", "").load() is Workspace


def test_a_transcript_names_an_exception_by_its_former_module():
    assert class_named("aip.text_file:NotText") is NotText
