"""Deploy keys without a platform: their secrets, dependencies and schedules. `tests/ray/test_ray_deploy.py` deploys."""

from __future__ import annotations

import json
import time

import httpx2
import msgspec
import pytest

from aip import secret
from aip.client.deployment.dependencies import to_install
from aip.errors import PlanInvalid
from aip.gateway.app import application
from aip.governance.projects import ProjectStore, Role, sign_in
from aip.governance.projects.project import mint
from aip.orchestration.parse import parse
from aip.storage.settings import Home


async def test_only_a_deploy_key_sets_secrets_and_only_those_of_its_project(tmp_path):
    home, keys, audited, now = Home(tmp_path), {}, [], time.time()
    secret.keep_in_file("OWNERS", "kept", home)
    with ProjectStore(home).changed(audited.extend) as page:
        page.create("acme", now)
        for name, project in (("admin", "default"), ("other", "default"), ("ci", "acme")):
            key, keys[name] = mint(project, Role.ADMIN, "user:ada", now)
            page.add_key(msgspec.structs.replace(key, deploys=name != "admin"))
        code = sign_in.new_code(page, "acme", key.role, key.person, now, parent=key.id)
        keys["console"] = sign_in.exchange(page, code, now)
    app = application(home)
    app.state.service.record = audited.extend
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url="http://g/v1") as http:
        for who, name, value, status in (
            ("ci", "NEW", "first", 200),
            ("ci", "NEW", "rotated", 200),
            ("admin", "MORE", "x", 403),
            ("console", "NEW", "x", 403),
            ("other", "NEW", "x", 403),
            ("ci", "OWNERS", "x", 403),
            ("ci", "PATH", "x", 403),
            ("ci", "a.b", "x", 400),
            ("ci", "EMPTY", "", 400),
        ):
            http.headers["Authorization"] = f"Bearer {keys[who]}"
            assert (await http.post(f"/secrets/{name}", json={"value": value})).status_code == status, name
        assert (await http.get("/secrets/NEW")).is_client_error
        await http.post("/secrets/OLD", json={"value": "x"})
        assert (await http.get("/secrets")).json() == ["NEW", "OLD"]
        for name, status in (("OLD", 200), ("OLD", 404), ("OWNERS", 403)):
            assert (await http.delete(f"/secrets/{name}")).status_code == status
    assert {one: secret.in_file(one, home) for one in secret.names(home)} == {
        "NEW": "rotated",
        "OWNERS": "kept",
    }
    assert [kind for kind, *_ in audited].count("secret.set") == 3
    assert sum(detail.get("deploys", False) for *_, detail in audited) == 2
    assert "rotated" not in str(audited)


@pytest.mark.parametrize(
    ("listed", "installed"),
    [
        (["Click>=8", "absent; python_version < '3'", "Agent_Infrastructure_Platform[otel]"], []),
        (["click", "absent==1", "agent-infrastructure-platform"], ["absent==1", "click"]),
        (["click", "agent-infrastructure-platform-slim[ray]"], []),
        (["click<1"], ["click<1"]),
    ],
)
def test_dependencies_are_installed_if_one_is_missing(tmp_path, listed, installed):
    (file := tmp_path / "pyproject.toml").write_text(f"[project]\ndependencies = {json.dumps(listed)}")
    assert to_install(file) == installed


@pytest.fixture
def shop_library(tmp_path, monkeypatch):
    """A package that was installed from git. This Python has the packages of its extra `web`, and lacks that of `pdf`."""
    (folder := tmp_path / "site" / "shop_library-1.0.dist-info").mkdir(parents=True)
    requires = ["click>=8; extra == 'web'", "shop-library[web]; extra == 'web'", "absent; extra == 'pdf'"]
    requires += ["shop-library[web,pdf]; extra == 'all'", "rich"]
    lines = ["Metadata-Version: 2.4", "Name: shop-library", "Version: 1.0"]
    (folder / "METADATA").write_text("\n".join([*lines, *(f"Requires-Dist: {text}" for text in requires)]))
    vcs = {"vcs": "git", "requested_revision": "v1", "commit_id": "ab" * 20}
    (folder / "direct_url.json").write_text(json.dumps({"url": "https://example.com/shop", "vcs_info": vcs}))
    monkeypatch.syspath_prepend(folder.parent)


@pytest.mark.parametrize(
    ("requirement", "is_installed"),
    [
        ("shop-library[web]", True),
        ("shop-library[web]>1", False),
        ("shop-library[pdf]", False),
        ("shop-library[all]", False),
        ("shop-library[web] @ git+https://example.com/shop@v1", True),
        (f"shop-library @ git+https://example.com/shop@{'ab' * 20}", True),
        ("shop-library @ git+https://example.com/shop@v2", False),
        ("shop-library @ git+https://example.com/shop", False),
        ("click @ https://example.com/click.whl", False),
    ],
)
def test_no_environment_is_built_for_installed_extras_and_urls(
    tmp_path, shop_library, requirement, is_installed
):
    (file := tmp_path / "pyproject.toml").write_text(f"[project]\ndependencies = {json.dumps([requirement])}")
    assert (to_install(file) == []) == is_installed


def test_the_dynamic_dependencies_of_an_installed_project_are_read_from_its_metadata(tmp_path, shop_library):
    (file := tmp_path / "pyproject.toml").write_text(
        "[project]\nname = 'shop-library'\ndynamic = ['dependencies']"
    )
    assert to_install(file) == []


@pytest.mark.parametrize(
    "text",
    [
        "[project",
        "project = 1",
        "project.dependencies = 'click'",
        "project.dependencies = ['--pre']",
        "project.dynamic = ['dependencies']",
        "project.dependencies = ['our_lib']\ntool.uv.sources.our-lib.path = '../lib'",
    ],
)
def test_dependencies_that_pip_would_get_wrong_are_refused(tmp_path, text):
    (file := tmp_path / "pyproject.toml").write_text(text)
    with pytest.raises(PlanInvalid, match="cannot install"):
        to_install(file)


@pytest.mark.parametrize(
    "change",
    [
        {"plan": "../a.yaml"},
        {"cron": "61 * * * *"},
        {"cron": 5},
        {"overlap": "never"},
        {"timezone": "Mars"},
        {"with": []},
    ],
)
def test_a_bad_schedule_is_a_problem_of_the_plan(change):
    head = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: a}\nagents: {a: {use: 'a:A'}}\nschedules:\n  a: "
    good = {"plan": "a.yaml", "cron": "0 9 29 2 *"}
    assert parse((head + json.dumps(good)).encode(), "plan.yaml").schedules
    with pytest.raises(PlanInvalid):
        parse((head + json.dumps(good | change)).encode(), "plan.yaml")
