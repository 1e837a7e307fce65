"""`aip cluster`. `ray up` itself is tested by scripts/cluster/ray-up."""

from __future__ import annotations

import json
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from aip.cli import cluster

Type = Callable[..., Result]

AWS = "--provider aws --region eu-central-1 --image registry.example.com/aip:0.1.0"


def test_a_rendered_cluster_is_valid(typed: Type, tmp_path: Path) -> None:
    file = tmp_path / "ray-up.yaml"
    assert typed(f"cluster render {AWS} --max-workers 7 --to {file}").exit_code == 0
    assert "max_workers: 7" in file.read_text()
    assert typed(f"cluster check {file}").exit_code == 0
    file.write_text(file.read_text().replace("cluster_name", "cluster"))
    assert typed(f"cluster check {file}").exit_code == 1


def test_an_option_overrides_the_file(typed: Type, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text("{provider: aws, region: eu-west-1, image: 'a:1', workers: {max: 3, slots: 10}}")
    text = json.loads(typed(f"cluster render {file} --region us-east-1 --max-workers 5 -o json").stdout)[
        "manifest"
    ]
    assert "region: us-east-1" in text
    assert "max_workers: 5" in text
    assert "agent_slots: 10" in text


@pytest.mark.parametrize(
    ("words", "sign"), [(AWS, 'RAY_USE_TLS="1"'), ("--provider kuberay --image a:1", "tlsOptions:")]
)
def test_a_rendered_cluster_has_tls_unless_it_is_turned_off(typed: Type, words: str, sign: str) -> None:
    assert sign in typed(f"cluster render {words}").stdout
    assert typed(f"cluster render {words} --no-tls").stdout.count(sign) == 0


def test_missing_options_are_named(typed: Type) -> None:
    assert typed("cluster render").exit_code == 2
    assert typed("cluster render --provider gcp --image a:1").exit_code == 2
    assert typed("cluster launch --provider kuberay --image a:1").exit_code == 2


def test_launching_makes_secrets_once_and_for_one_user(
    typed: Type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launched: list[tuple[Path, bool]] = []

    def ray_up(manifest: Path, folder: Path, *, yes: bool) -> int:
        launched.append((manifest, yes))
        return len(launched) - 1  # The second time it fails.

    monkeypatch.setattr(cluster, "ray_up", ray_up)
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{{name: lab, provider: aws, region: eu-west-1, image: 'a:1', folder: {tmp_path}}}")
    assert typed(f"cluster launch {file} --yes").exit_code == 0
    secrets = {path.name: path.read_bytes() for path in (tmp_path / "lab").iterdir()}
    assert set(secrets) == {"token", "ca.crt", "ca.key"}
    assert {stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "lab").iterdir()} == {0o600}
    assert typed(f"cluster launch {file}").exit_code == 1
    assert {path.name: path.read_bytes() for path in (tmp_path / "lab").iterdir()} == secrets
    assert launched == [(tmp_path / "lab.yaml", True), (tmp_path / "lab.yaml", False)]


def test_a_setting_without_an_effect_is_a_warning_beside_the_manifest(typed: Type) -> None:
    done = typed(f"cluster render {AWS} --project mine --kind job")
    assert (done.exit_code, "warning" in done.stdout) == (0, False)
    assert [line.split("`")[1] for line in done.stderr.splitlines()] == ["project", "--kind"]
