"""U5: a sandboxed class declares whose its agents are, as any other does."""

import asyncio
import random

from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.runtime.guard.credential import owner_digest

ENTRY = "profiles:Profile"
AGENTS = """
from pydantic import BaseModel

import aip


class Address(BaseModel):
    street: str = ""

    def move(self, street: str) -> None:
        self.street = street


class Profile(aip.Agent):
    State = Address
    belongs_to = "user:{key}"

    @aip.capability
    async def move(self, street: str, ctx: aip.Context) -> None:
        await ctx.update(Address.move, street)
"""


async def test_the_declared_owner_is_in_the_manifest_and_in_the_saved_state(tmp_path_factory):
    needs_container()
    (folder := tmp_path_factory.mktemp("profiles")).chmod(0o755)
    (folder / "profiles.py").write_text(AGENTS)
    found = await asyncio.to_thread(inspect_sandboxed, folder, [ENTRY], here(), Demand(), random.Random(1))
    assert found[ENTRY]["belongs_to"] == "user:{key}"
    kind = aip.testing.configured(
        Sandboxed, "profile", entry=ENTRY, code_root=str(folder), manifest=found[ENTRY]
    )
    async with aip.testing.platform(kind, untrusted="allow") as running:
        await running.call("profile/ada", "move", street="1 Elm Road")
        assert running.checkpoints.table.store["profile/ada"].owner == owner_digest("user:ada")
