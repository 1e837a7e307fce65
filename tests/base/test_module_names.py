"""A program's modules may have any names, including those of AIP's own folders."""

import importlib
import re
import subprocess
import sys

import msgspec
import pytest
from aip.actors.pool import PoolSpec

from aip import former_names
from aip.compute.inspection import inspect_code
from aip.errors import PlanInvalid

AGENT = (
    "import aip\nclass Greeter(aip.Agent):\n    @aip.capability\n    async def greet(self): return 'hello'\n"
)


LIKE_FOLDERS_OF_AIP = ("actors", "policies", "configs", "tests", "scripts", "gate", "agents", "aip_plan")
HIDDEN = {
    "types": "Python's standard library",
    "enum": "Python's standard library",
    "time": "Python's standard library",
    "msgspec": "installed",
}


@pytest.mark.parametrize("form", ["{}.py", "{}/__init__.py"])
def test_an_agent_module_may_be_named_like_a_folder_of_aip(tmp_path, form):
    for name in LIKE_FOLDERS_OF_AIP:
        file = tmp_path / form.format(name)
        file.parent.mkdir(exist_ok=True)
        file.write_text(AGENT)

    found = inspect_code(tmp_path, [f"{name}:Greeter" for name in LIKE_FOLDERS_OF_AIP])
    assert len(found) == len(LIKE_FOLDERS_OF_AIP)
    assert all("greet" in manifest["capabilities"] for manifest in found.values())


def test_a_module_that_another_hides_is_refused_by_name(tmp_path):
    for name in HIDDEN:
        (tmp_path / f"{name}.py").write_text(AGENT)

    with pytest.raises(PlanInvalid) as refused:
        inspect_code(tmp_path, [f"{name}:Greeter" for name in HIDDEN])
    for name, owner in HIDDEN.items():
        said = refused.value.details["entries"][f"{name}:Greeter"]["message"]
        assert re.search(rf"{name}\.py has the name of a module of .*{owner}", said)


@pytest.mark.parametrize("first", ["import aip", "import actors.cell"])
def test_former_names_give_the_same_modules(tmp_path, first):
    code = (
        f"{first}; import actors.stamping, aip.actors.effects_client; from actors import cell; import aip.actors.cell as now;"
        "assert actors.stamping is aip.actors.effects_client; assert cell is now; assert actors is aip.actors"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_a_package_that_was_divided_gives_all_of_its_modules(tmp_path):
    code = (
        "from aip.llm import fallback, window; import aip.llm.vendor_gate, aip.providers.names, aip.model_routing.fallback;"
        "assert fallback is aip.model_routing.fallback and window is aip.model_input.window;"
        "assert aip.llm.vendor_gate is aip.model_routing.vendor_gate and aip.providers.names is aip.model_profiles.names"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_a_file_of_the_program_comes_before_a_former_name(tmp_path):
    (tmp_path / "actors.py").write_text("MINE = True")
    code = "import aip.client, aip.actors.launch.launcher, actors; assert actors.MINE"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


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


def test_every_former_name_resolves_to_a_current_module_or_class():
    for former in former_names.MODULES:
        today = importlib.import_module(former_names.current(former))
        assert importlib.import_module(former) is today
        assert importlib.import_module(former.replace("aip.actors.", "actors.")) is today
    for module, others in former_names.SPLIT.items():
        for other, names in others.items():
            for name, _, renamed in (one.partition("=") for one in names.split()):
                moved = getattr(importlib.import_module(other), renamed or name)
                assert getattr(importlib.import_module(module), name) is moved
        assert not hasattr(importlib.import_module(module), "missing")


def test_a_package_that_has_moved_gives_the_same_modules_at_every_depth(tmp_path):
    code = (
        "import aip; limits = aip.settings.Limits; from aip import stores; from aip.stores import formats;"
        "import aip.deployment.releases.source, aip.client.deployment.releases.source, aip.settings.file;"
        "assert aip.deployment.releases.source is aip.client.deployment.releases.source;"
        "assert aip.settings is aip.storage.settings and formats is aip.storage.stores.formats;"
        "from aip.rehearsals import report; assert report.__module__.startswith('aip.orchestration.')"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_a_module_that_has_moved_runs_under_its_former_name(tmp_path):
    """Files for `ray up` that an earlier release has written have this command."""
    former, today = (
        subprocess.run(
            [sys.executable, "-m", name, "missing"], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        for name in ("aip.cluster.certificate", "aip.operations.cluster.certificate")
    )
    assert (former.returncode, former.stderr.splitlines()[-1]) == (
        today.returncode,
        today.stderr.splitlines()[-1],
    )
    assert "missing" in former.stderr


def test_importing_the_models_defines_their_errors_and_no_agent(tmp_path):
    code = (
        "import sys, aip.models; from aip.errors import ErrorRecord, from_record; assert 'aip.agent' not in sys.modules;"
        "error = from_record(ErrorRecord('llm.looped', '')); assert type(error) is aip.models.Looped;"
        "assert aip.models.llm_agent.LLMAgent is aip.models.LLMAgent"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
