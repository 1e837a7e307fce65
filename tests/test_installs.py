"""AIP installs in each usual way, and works with the lowest and the newest allowed versions. `scripts/installs` runs these."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import httpx2
import pytest
from postgres_server import address, postgres_server
from uv import find_uv_bin
from wheel_kit import PIP, ROOT, clone, limit_files, run_assistant, run_desk

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.actors.records.platform import read_record
from aip.base.system.extras import SLIM, SLIM_MODULES
from aip.storage.settings import Home

pytestmark = [pytest.mark.index, pytest.mark.timeout(1_800)]

UV = find_uv_bin()
PYTHON = os.environ.get("AIP_PYTHON", os.path.realpath(sys.executable))
# Root's own interpreter may be in a folder that other users cannot enter.
SYSTEM_PYTHON = shutil.which("python3.14", path="/usr/local/bin:/usr/bin") or PYTHON
EXTRAS = ("analysis", "azure", "bedrock", "documents", "embed", "openai", "otel", "releases", "tee", "vertex")
FRAMEWORKS = ("langgraph", "openai-agents", "pydantic-ai")
PYTEST = ("pytest", "pytest-asyncio", "pytest-timeout", "hypothesis", "mcp-server-time")
# The tests of the adapters import these. Each gets the newest version that fits the others.
CLIENTS = ("anthropic", "langchain", "langchain-anthropic", "langchain-openai", "pillow")
# The tests of the gateway build applications with these.
WEB = ("a2wsgi", "django", "itsdangerous", "sqlalchemy")
CORE_TESTS = (
    "tests/cli",
    "tests/gateway",
    "tests/protocols/test_acp_runs.py",
    "tests/ray/test_ray_clients.py",
)
# The test runner of click 8.1 echoes typed answers to stdout, and gives pdb no input.
WITHOUT_TYPING = ("-k", "not test_a_single_answer_is_typed and not test_pdb_stops")
# PyYAML 6.0.5 refuses a very deep document before AIP does, with another message and position.
WITHOUT_NESTING = (
    "-k",
    "not (test_an_invalid_plan_is_refused and lists) and not (test_a_mistake and deeper)",
)
ADAPTER_TESTS = tuple(
    f"tests/adapters/test_{name}.py"
    for name in (
        "adapters",
        "adapter_frameworks",
        "adapter_langgraph",
        "approvals_and_handoffs",
        "ungoverned",
    )
)

SLIM_PACKAGES_MAX, SLIM_BYTES_MAX = (
    47,
    130 * 10**6,
)  # Raise these only on purpose. Python's bytecode does not count.
ON_AN_EMBEDDED_PLATFORM = {
    "web": """
import aip
from starlette.testclient import TestClient

with aip.embed({"metadata": {"name": "desk"}, "agents": {"records": "aip.records:Records"}}):
    assert TestClient(aip.routes()).get("/v1/approvals").status_code == 401
""",
    "mcp": """
import sys
from pathlib import Path

import aip

Path("clock.py").write_text('''
from mcp.server import MCPServer
server = MCPServer("clock")
@server.tool()
def hour() -> str:
    return "noon"
server.run()
''')
tools = {"clock": {"command": [sys.executable, "clock.py"], "allow": ["*"]}}
tasks = {"read": {"agent": "tools.clock", "capability": "hour"}}
plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "desk"}, "tools": tools, "tasks": tasks}
Path("plan.yaml").write_text(repr(plan | {"outputs": {"hour": "${{ tasks.read.output }}"}}))
with aip.embed("plan.yaml") as platform:
    assert "noon" in str(platform.result(platform.submit("plan.yaml", {})))
""",
    "a2a": """
import aip

aip.embed({"metadata": {"name": "desk"}, "agents": {"partner": "a2a://localhost:9/agent"}}).open()
""",
    "memory": """
import aip

with aip.embed({"metadata": {"name": "desk"}, "agents": {"records": "aip.records:Records"}}) as platform:
    platform.call("memory/notes", "remember", {"text": "Ada lives in Bern."})
    assert "Bern" in platform.call("memory/notes", "recall", {"query": "Where is Ada's home?"})[0]["text"]
""",
}


class Project:
    """A user's folder, with a data directory of its own, in a shell where no environment is activated."""

    def __init__(self, place: Path) -> None:
        self.place, self.folder, self.home = place, place / "shop", Home(place / "home")
        self.folder.mkdir()
        self.user: pwd.struct_passwd | None = None
        kept = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PYTHON", "VIRTUAL_ENV"))
        }
        self.environment = kept | {"AIP_HOME": str(self.home.root), "UV_PYTHON": PYTHON}

    def run(self, *command: str | Path, code: int = 0, cwd: Path | None = None) -> str:
        """Run a command, check its exit code, and return its output."""
        done = subprocess.run(
            command,
            cwd=cwd or self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            preexec_fn=limit_files,
            **(
                {"user": self.user.pw_uid, "group": self.user.pw_gid, "extra_groups": []} if self.user else {}
            ),
        )
        assert done.returncode == code, f"{command}\n{done.stdout[-20_000:]}\n{done.stderr[-5_000:]}"
        return done.stdout

    def install(
        self, wheel: Path, extras: Sequence[str] = (), resolution: str = "highest", beside: Sequence[str] = ()
    ) -> Path:
        """Make an environment with the wheel and the packages `beside` it, and return its interpreter."""
        pins, python = self.place / "pins.txt", self.place / "venv" / "bin" / "python"
        self.run(UV, "venv", self.place / "venv")
        options = [
            f"--resolution={resolution}",
            "--only-binary=:all:",
            *(f"--extra={name}" for name in extras),
        ]
        pyproject = wheel.parents[1] / "pyproject.toml"
        pins.write_text(
            self.run(UV, "pip", "compile", pyproject, "--python", python, "--no-annotate", *options)
        )
        print(pins.read_text())  # A failure shows the versions.
        self.run(UV, "pip", "install", "--python", python, "--requirements", pins, wheel, *beside)
        return python

    def check_assistant(self, *aip: str | Path) -> None:
        """Run the README's assistant by this command, for which Ray must neither pack a folder nor build an environment."""
        run_assistant(partial(self.run, *aip), self.folder)
        made = Path(read_record(self.home).temp_dir).glob("r/session_2*/runtime_resources/*/*")
        assert list(made) == []
        self.run(*aip, "down")

    def check_gateway(self, aip: Path) -> None:
        """Open the gateway, which Ray Serve runs without the versions that its own extra demands."""
        port = free_port()
        self.run(aip, "up", "--gateway", f"127.0.0.1:{port}")
        assert httpx2.get(f"http://127.0.0.1:{port}/openapi.json", trust_env=False).json()["paths"]

    def check_desk(self, python: Path) -> None:
        """Run the slim distribution's main job."""
        run_desk(partial(self.run, python.with_name("aip")), python, self.folder, self.environment)

    def add(self, tool: str, *requirements: str | Path) -> Path:
        """Install with pip or uv into the project's environment, which the first call makes, and return its interpreter."""
        python = self.place / "venv" / "bin" / "python"
        if not python.exists():
            self.run(UV, "venv", self.place / "venv")
        if tool == "uv":
            self.run(UV, "pip", "install", "--python", python, *requirements)
        else:
            self.run(*PIP, "--python", python, "install", "--no-compile", *requirements)
        return python

    def check_refund(self, *python: str | Path) -> None:
        """Run the README's first job, from a copy of its files."""
        for name in ("refund", "tutorial"):
            shutil.copytree(ROOT / "examples" / name, self.place / "examples" / name)
        assert "verified   entries" in self.run(*python, self.place / "examples" / "refund" / "run.py")


@pytest.fixture
def project() -> Iterator[Project]:
    with tempfile.TemporaryDirectory(prefix="aip-install-") as place:
        project = Project(Path(place))
        try:
            yield project
        finally:
            launcher.stop(project.home)


@pytest.fixture(scope="module")
def source() -> Iterator[Path]:
    """A git repository with the state of this checkout. Its `dist` has an sdist, and the wheel that was built from that."""
    with tempfile.TemporaryDirectory(prefix="aip-source-") as place:
        source = clone(Path(place, "source"))
        git = ["git", "-C", source, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
        subprocess.run([*git, "add", "--all"], check=True)
        subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message=Changes"], check=True)
        subprocess.run([UV, "build", "--quiet", "--python", PYTHON, source], check=True)
        yield source


@pytest.fixture
def wheel(source: Path) -> Path:
    return next(source.glob("dist/*.whl"))


# Versions ------------------------------------------------------------------------------------------------------------------

RESOLUTIONS = [pytest.param("lowest-direct", id="lowest"), pytest.param("highest", id="newest")]


@pytest.mark.parametrize("resolution", RESOLUTIONS)
def test_the_platform_works(project: Project, wheel: Path, resolution: str) -> None:
    """The frameworks are left out, because they demand later versions of FastAPI and Starlette than AIP does."""
    python = project.install(wheel, EXTRAS, resolution, [*PYTEST, *WEB])
    project.check_refund(python)
    project.check_gateway(python.with_name("aip"))
    project.check_assistant(python.with_name("aip"))
    project.run(
        python,
        "-m",
        "pytest",
        *CORE_TESTS,
        *(WITHOUT_NESTING if resolution == "highest" else WITHOUT_TYPING),
        cwd=ROOT,
    )


@pytest.mark.parametrize("resolution", RESOLUTIONS)
def test_the_adapters_work(project: Project, wheel: Path, resolution: str) -> None:
    python = project.install(wheel, FRAMEWORKS, resolution, [*PYTEST, *CLIENTS])
    project.run(python, "-m", "pytest", *ADAPTER_TESTS, cwd=ROOT)


# Ways to start -------------------------------------------------------------------------------------------------------------


def test_uv_run_starts_it_in_a_project_with_an_older_fastapi(project: Project, source: Path) -> None:
    project.run(UV, "init", "--bare")
    project.run(UV, "add", "fastapi==0.128.*", "uvicorn[standard]", "rich<14", "click<8.2")
    project.run(UV, "add", f"git+{source.as_uri()}")
    assert project.run(UV, "run", "python", "-c", "import fastapi; print(fastapi.__version__)").startswith(
        "0.128."
    )
    project.check_assistant(UV, "run", "aip")
    project.check_refund(UV, "run", "python")


def test_uvx_starts_it_from_an_sdist(project: Project, source: Path) -> None:
    uvx = UV, "tool", "run", "--from", next(source.glob("dist/*.tar.gz"))
    project.check_assistant(*uvx, "aip")
    project.check_refund(*uvx, "python")


def test_poetry_run_starts_it(project: Project, wheel: Path) -> None:
    project.environment["POETRY_VIRTUALENVS_IN_PROJECT"] = "true"
    poetry = UV, "tool", "run", "poetry"
    project.run(*poetry, "init", "--no-interaction", "--python", ">=3.14,<3.15")
    project.run(*poetry, "env", "use", PYTHON)
    project.run(*poetry, "add", wheel)
    project.check_assistant(*poetry, "run", "aip")


def test_the_command_of_pipx_starts_it(project: Project, wheel: Path) -> None:
    project.environment |= {
        f"PIPX_{name}": str(project.place / name) for name in ("HOME", "BIN_DIR", "MAN_DIR")
    }
    project.run(UV, "tool", "run", "--from", "pipx[uv]", "pipx", "install", "--python", PYTHON, wheel)
    project.check_assistant(project.place / "BIN_DIR" / "aip")


def test_python_m_aip_starts_it_for_a_user_who_is_not_root(project: Project, wheel: Path) -> None:
    if os.geteuid() == 0:
        project.environment["UV_PYTHON"] = SYSTEM_PYTHON
    python = project.install(wheel)
    if os.geteuid() == 0:  # The environment stays root's, so the user cannot write to it.
        project.user = user = pwd.getpwnam("nobody")
        project.environment |= {"HOME": str(project.place), "USER": user.pw_name, "PATH": os.defpath}
        for folder in (project.place, project.folder):
            os.chown(folder, user.pw_uid, user.pw_gid)
    project.check_assistant(python, "-m", "aip")


@pytest.mark.parametrize("form", ["wheel", "git"])
def test_pip_starts_it(project: Project, source: Path, wheel: Path, form: str) -> None:
    python = project.add("pip", wheel if form == "wheel" else f"git+{source.as_uri()}")
    project.check_assistant(python.with_name("aip"))


# The slim distribution -----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def slim_wheel(source: Path) -> Path:
    """The wheel that was built from the slim distribution's sdist."""
    subprocess.run([UV, "build", "--quiet", "--python", PYTHON, source / "configs" / "slim"], check=True)
    return next(source.glob("configs/slim/dist/*.whl"))


@pytest.mark.parametrize("tool", ["pip", "uv"])
@pytest.mark.parametrize("form", ["wheel", "git"])
def test_slim_is_small_and_runs_its_main_job(
    project: Project, source: Path, slim_wheel: Path, form: str, tool: str
) -> None:
    url = f"git+{source.as_uri()}#subdirectory=configs/slim"
    python = project.add(tool, slim_wheel if form == "wheel" else url)
    (site,) = python.parents[1].glob("lib/python*/site-packages")
    size_bytes = sum(
        path.stat().st_size for path in site.rglob("*") if path.is_file() and path.suffix != ".pyc"
    )
    packages = len(list(site.glob("*.dist-info")))
    print(f"{packages} packages, {size_bytes / 10**6:.1f} MB")
    assert packages <= SLIM_PACKAGES_MAX
    assert size_bytes <= SLIM_BYTES_MAX
    project.check_desk(python)


def test_uv_run_starts_slim_in_a_project(project: Project, source: Path) -> None:
    project.run(UV, "init", "--bare")
    project.run(UV, "add", f"git+{source.as_uri()}#subdirectory=configs/slim")
    project.run(UV, "add", f"{SLIM}[opa]")
    project.run(UV, "run", "python", "-c", "import opa_client")
    project.check_desk(project.folder / ".venv" / "bin" / "python")


@pytest.mark.parametrize("extra", SLIM_MODULES)
def test_the_command_in_an_error_completes_slim(project: Project, slim_wheel: Path, extra: str) -> None:
    project.add("uv", slim_wheel)
    python = project.add("pip", f"{SLIM}[{extra}]")
    modules = ", ".join(SLIM_MODULES[extra])
    project.run(
        python, "-c", f"import {modules}; from aip.base.system import extras; extras.require({extra!r}, '')"
    )
    if extra == "ray":
        project.check_gateway(python.with_name("aip"))
        project.check_assistant(python.with_name("aip"))
    elif extra in ON_AN_EMBEDDED_PLATFORM:
        project.run(python, "-c", ON_AN_EMBEDDED_PLATFORM[extra])


def test_slim_keeps_its_state_in_postgresql(project: Project, slim_wheel: Path) -> None:
    python = project.add("uv", f"{SLIM}[postgres] @ {slim_wheel.as_uri()}")
    with postgres_server() as port:
        project.environment |= {"AIP_DATABASE_URL": address(port), "AIP_DATABASE_KEY": secrets.token_hex(32)}
        project.check_desk(python)


def test_the_doctor_warns_of_slim_beside_the_whole(project: Project, wheel: Path, slim_wheel: Path) -> None:
    project.add("uv", slim_wheel)
    python = project.add("uv", wheel)
    assert "are both installed" in project.run(python.with_name("aip"), "doctor")
    project.check_desk(python)
