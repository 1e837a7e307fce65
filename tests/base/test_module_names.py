"""A program's modules may have any names, including those of AIP's own folders."""

import re
import subprocess
import sys

import pytest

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


def test_public_modules_are_attributes_of_the_package(tmp_path):
    code = "import aip; aip.settings.Limits, aip.rehearsals.report, aip.errors.Denied, aip.agent.Agent"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_importing_the_models_defines_their_errors_and_no_agent(tmp_path):
    code = (
        "import sys, aip.models; from aip.errors import ErrorRecord, from_record; assert 'aip.agent' not in sys.modules;"
        "error = from_record(ErrorRecord('llm.looped', '')); assert type(error) is aip.models.Looped;"
        "assert aip.models.llm_agent.LLMAgent is aip.models.LLMAgent"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
