"""A policy is activated whole; versions can be rolled back, and survive a crash."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from policies_for_tests import bundle

from aip.errors import Corrupt, NotFound, UsageError
from aip.governance.policy import bundle as bundles, rollout
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.rollout import GOOD_MAX, Version, Versions
from aip.governance.policy.signature import sign
from aip.storage.settings import Home

KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


@pytest.fixture
def signed(tmp_path: Path) -> Path:
    """The shipped policy, signed."""
    folder = tmp_path / "signed"
    for name, body in sign(bundles.read(rollout.shipped()).files, KEY, "ops").items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(body)
    return folder


def trust(home: Home) -> None:
    public = KEY.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    place = rollout.folder(home) / "trust"
    place.mkdir(parents=True)
    (place / "ops.pub.pem").write_bytes(public)


def test_reactivating_an_unsigned_policy_with_a_signature_signs_it(tmp_path: Path, signed: Path) -> None:
    """Else a platform that has come to trust a key could not read its own policy any more."""
    home = Home(tmp_path / "home")
    rollout.ensure_active(home)
    before = rollout.load_versions(rollout.folder(home))
    trust(home)
    with pytest.raises(BundleRejected, match="not signed"):
        rollout.activate(home, rollout.shipped())
    rollout.activate(home, signed)
    found = rollout.active_bundle(home)
    assert found is not None
    assert found.signed_by == "ops"
    assert rollout.load_versions(rollout.folder(home)) == before


def test_default_policy_never_replaces_a_concurrently_activated_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The preparation of a policy takes seconds, during which `aip policy reload` may activate another one."""
    home, check = Home(tmp_path), rollout.refuse_unnamed_base

    def overtaken(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(rollout, "refuse_unnamed_base", check)
        rollout.activate(home, rollout.shipped(), rollout.shipped() / "strict" / "config.json")
        return check(*arguments, **options)

    monkeypatch.setattr(rollout, "refuse_unnamed_base", overtaken)
    assert rollout.ensure_active(home) == rollout.load_versions(rollout.folder(home)).active
    found = rollout.active_bundle(home)
    assert found is not None
    assert found.data["aip"]["config"]["mode"] == "strict"


# Versions --------------------------------------------------------------------------------------------------------------


def version(number: int) -> Version:
    return Version(f"r{number}", f"sha256:{number}")


def in_force(*numbers: int) -> Versions:
    versions = Versions()
    for number in numbers:
        versions = versions.stage(version(number)).activate()
    return versions


def test_rollback_restores_the_previous_version() -> None:
    versions = in_force(1, 2, 3)
    assert versions.active == version(3)
    back = versions.rollback()
    assert (back.active, back.failed) == (version(2), version(3))
    assert back.rollback().active == version(1)


def test_staging_changes_nothing_that_is_in_force() -> None:
    assert in_force(1).stage(version(2)).active == version(1)


def test_the_same_version_again_is_not_its_own_predecessor() -> None:
    assert in_force(1, 2, 2).rollback().active == version(1)


@pytest.mark.parametrize("act", [Versions.activate, Versions.rollback])
def test_activation_or_rollback_without_a_target_raises(act: object) -> None:
    with pytest.raises(UsageError):
        act(Versions())  # type: ignore[operator]


class AnyOrder(RuleBasedStateMachine):
    """Whatever order a night brings, what is in force was activated, and numbers only grow."""

    def __init__(self) -> None:
        super().__init__()
        self.versions = Versions()
        self.next = 0
        self.activated: set[Version | None] = {None}
        self.number = 0

    @rule()
    def stage(self) -> None:
        self.next += 1
        self.versions = self.versions.stage(version(self.next))

    @rule()
    def activate(self) -> None:
        if self.versions.staged is not None:
            self.versions = self.versions.activate()
            self.activated.add(self.versions.active)

    @rule()
    def roll_back(self) -> None:
        if self.versions.good:
            self.versions = self.versions.rollback()

    @invariant()
    def holds(self) -> None:
        versions = self.versions
        assert versions.active in self.activated
        assert set(versions.good) <= self.activated
        assert len(versions.good) <= GOOD_MAX
        assert len(set(versions.good)) == len(versions.good)
        assert versions.active not in versions.good or versions.active is None
        assert versions.number >= self.number
        self.number = versions.number


TestAnyOrder = AnyOrder.TestCase


def test_saved_bundle_is_loaded_unchanged(tmp_path: Path) -> None:
    kept = rollout.save_bundle(tmp_path, bundle())
    rollout.save_versions(tmp_path, Versions().stage(kept).activate())
    versions = rollout.load_versions(tmp_path)
    assert versions.active is not None
    assert rollout.load_bundle(tmp_path, versions.active) == bundle()


def test_an_empty_folder_has_no_versions(tmp_path: Path) -> None:
    assert rollout.load_versions(tmp_path / "none") == Versions()


def test_versions_never_name_a_bundle_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(NotFound):
        rollout.save_versions(tmp_path, in_force(1))


def test_bundle_that_does_not_match_its_digest_is_corrupt(tmp_path: Path) -> None:
    kept, other = rollout.save_bundle(tmp_path, bundle()), rollout.save_bundle(tmp_path, bundle(data="{}"))
    paths = sorted(tmp_path.glob("*.tar.gz"))
    contents = [path.read_bytes() for path in paths]
    for path, content in zip(paths, reversed(contents), strict=True):
        path.write_bytes(content)
    for one in (kept, other):
        with pytest.raises(Corrupt):
            rollout.load_bundle(tmp_path, one)


@pytest.mark.parametrize("content", [b"", b"{", b'{"active": 3}'])
def test_versions_that_cannot_be_read_are_corrupt_and_not_none(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "versions.json").write_bytes(content)
    with pytest.raises(Corrupt):
        rollout.load_versions(tmp_path)


def test_a_crash_between_writing_and_renaming_leaves_the_old_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Versions().stage(rollout.save_bundle(tmp_path, bundle())).activate()
    rollout.save_versions(tmp_path, old)

    def crash(*_: object) -> None:
        raise OSError("power cut")

    monkeypatch.setattr(Path, "replace", crash)
    with pytest.raises(OSError, match="power cut"):
        rollout.save_versions(tmp_path, old.stage(rollout.Version.of(bundle())))
    assert rollout.load_versions(tmp_path) == old


def test_cleanup_removes_only_unreferenced_bundles(tmp_path: Path) -> None:
    kept, other = rollout.save_bundle(tmp_path, bundle()), rollout.save_bundle(tmp_path, bundle(data="{}"))
    (tmp_path / "sha256-mine.txt").write_text("mine")
    versions = Versions().stage(kept)
    rollout.save_versions(tmp_path, versions)
    rollout.remove_unused(tmp_path, versions)
    with pytest.raises(NotFound):
        rollout.load_bundle(tmp_path, other)
    assert rollout.load_bundle(tmp_path, kept) == bundle()
    assert (tmp_path / "sha256-mine.txt").exists()
