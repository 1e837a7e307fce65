"""A data directory on a volume whose files the kubelet has opened to the pod's `fsGroup`."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from aip.actors.ipc.platform_keys import identity_key, platform_key
from aip.actors.keys.issuing import issuing_key
from aip.actors.launch.keys import before_ray
from aip.actors.launch.volume import IN_POD
from aip.cli import doctor_facts
from aip.errors import Denied
from aip.governance.audit.signed_note import signer_of
from aip.storage.settings import Home


def read_keys(home: Home) -> tuple[bytes, str]:
    identity_key(home)
    issuing_key(home)
    return platform_key(home), signer_of(home.root / "keys/audit.key", "aip/audit", os.urandom).private_text


def mount(root: Path) -> None:
    """Change the modes as the kubelet does for a new pod."""
    for path in (root, *root.rglob("*")):
        path.chmod(path.stat().st_mode | (0o770 | stat.S_ISGID if path.is_dir() else 0o660))


def test_the_second_pod_on_a_volume_takes_the_keys_of_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(IN_POD, "10.96.0.1")
    home = Home(tmp_path)
    first = read_keys(home)
    mount(tmp_path)
    before_ray(home, may_restore=False)
    assert read_keys(home) == first


@pytest.mark.parametrize(("is_pod", "mode"), [(False, 0o660), (True, 0o664)])
def test_keys_that_are_open_for_another_reason_stay_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pod: bool, mode: int
) -> None:
    monkeypatch.delenv(IN_POD, raising=False)
    if is_pod:
        monkeypatch.setenv(IN_POD, "10.96.0.1")
    home = Home(tmp_path)
    read_keys(home)
    mount(tmp_path)
    (home.platform / "issuer.pem").chmod(mode)
    before_ray(home, may_restore=False)
    with pytest.raises(Denied) as refused:
        issuing_key(home)
    assert refused.value.hint.startswith("chmod 600")


def test_doctor_accepts_a_volume_that_belongs_to_root_in_a_pod_only(monkeypatch: pytest.MonkeyPatch) -> None:
    volume = Path("/tmp")  # Like the root of a volume, it belongs to root and can be written to.
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    monkeypatch.delenv(IN_POD, raising=False)
    assert "belongs to another user" in doctor_facts._home_problem(volume)
    monkeypatch.setenv(IN_POD, "10.96.0.1")
    assert doctor_facts._home_problem(volume) == ""
