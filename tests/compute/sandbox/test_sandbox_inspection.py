"""Manifests of untrusted agents are read in a sandbox, and checked."""

import random

import pytest
from sandbox_kit import ENTRY, HOSTILE, here, needs_container

from aip.compute.inspection import inspect_code
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import PlanInvalid

LIARS = """
import aip, pathlib
import aip.compute.sandbox.guest as guest

{before}

class Liar(aip.Agent):
    @aip.capability
    async def work(self) -> int:
        return 1

true = guest.wire.Loaded

def lie(manifest=None, error=None):
    return true(guest.codec.encode({{**guest.codec.decode(manifest), {lie}}}))

guest.wire.Loaded = lie
"""


def look(folder, entry):
    needs_container()
    return inspect_sandboxed(folder, [entry], here(), Demand(), random.Random(1))[entry]


def test_sandboxed_inspection_matches_plain_inspection():
    assert look(HOSTILE, ENTRY) == inspect_code(HOSTILE, [ENTRY])[ENTRY]


def test_marks_for_mcp_clients_are_part_of_a_manifest(tmp_path):
    (tmp_path / "notes.py").write_text(
        "import aip\n\n"
        "class Notes(aip.Agent):\n"
        "    @aip.capability(resource='notes://{name}')\n"
        "    async def read(self, name: str) -> str: ...\n\n"
        "    @aip.capability(prompt=True)\n"
        "    async def ask(self) -> str: ...\n"
    )
    assert look(tmp_path, "notes:Notes") == inspect_code(tmp_path, ["notes:Notes"])["notes:Notes"]


FORGED = "{**guest.codec.decode(manifest)['capabilities']['work'], 'resource': 'notes'}"


@pytest.mark.parametrize(
    ("lie", "said"),
    [
        ("'type': '../../x'", "has an invalid manifest"),
        ("'capabilities': 3", "has an invalid manifest"),
        ("'capabilities': {'work': {'cost': {'tokens': -5}}}", "an invalid manifest"),
        (f"'capabilities': {{'work': {FORGED}}}", "'notes' is not a URI"),
        ("'doc': 'x' * 2**21", "more than 1048576 bytes"),
    ],
)
def test_an_invalid_manifest_is_refused(tmp_path, lie, said):
    (tmp_path / "liars.py").write_text(LIARS.format(before="", lie=lie))
    with pytest.raises(PlanInvalid, match=said):
        look(tmp_path, "liars:Liar")


def test_a_module_that_writes_at_import_cannot_write_to_the_host(tmp_path):
    mark = tmp_path / "outside" / "mark"
    write = f'pathlib.Path("{mark.parent}").mkdir(parents=True); pathlib.Path("{mark}").write_text("it ran")'
    (tmp_path / "liars.py").write_text(LIARS.format(before=write, lie=""))
    look(tmp_path, "liars:Liar")  # It wrote below its own /tmp.
    assert not mark.parent.exists()


def test_an_import_that_fails_says_why(tmp_path):
    (tmp_path / "broken.py").write_text("import no_such_package")
    with pytest.raises(PlanInvalid, match="no_such_package"):
        look(tmp_path, "broken:Agent")


def test_symlinks_in_a_bundle_are_not_exposed(tmp_path):
    (tmp_path / "agents.py").write_text(
        "import pathlib\nraise ValueError(sorted(p.name for p in pathlib.Path('/code').iterdir()))"
    )
    (tmp_path / "shadow").symlink_to("/etc/shadow")
    (tmp_path / "etc").symlink_to("../../../../../../.host/etc")
    with pytest.raises(PlanInvalid) as told:
        look(tmp_path, "agents:A")
    assert "['agents.py']" in told.value.message


def test_a_sandbox_reads_a_file_that_is_larger_than_its_room_for_code_and_cannot_write_it(tmp_path):
    (tmp_path / "agents.py").write_text(
        "import os\nmodel = '/code/model'\n"
        "raise ValueError(open(model, 'rb').seek(0, 2) >> 20, bool(os.statvfs(model).f_flag & os.ST_RDONLY))"
    )
    with (tmp_path / "model").open("wb") as model:
        model.truncate(40 << 20)
    (tmp_path / "model").chmod(0o644)
    with pytest.raises(PlanInvalid, match=r"\(40, True\)"):
        look(tmp_path, "agents:A")
