"""How a team signs, publishes and renews releases, and replaces its keys."""

from __future__ import annotations

import io
import itertools
import json
import zipfile
from pathlib import Path
from typing import Any

import pytest
from team import NOW, Team, days

from aip.client.deployment.releases import (
    ReleaseAltered,
    ReleaseExpired,
    ReleaseRefused,
    ReleaseUnsigned,
    keys,
    repository as module,
)
from aip.client.deployment.releases.repository import Keys
from aip.compute.bundle import files_of
from aip.errors import Denied, NotFound, UsageError
from aip.storage.crypto import key_pair


def test_one_person_needs_a_key_and_two_commands(team: Team) -> None:
    team.make("ada")
    assert team.publish("ada") == ""
    assert {part for part, state in team.parts() if state == "published"} == {"root", "release", "timestamp"}
    team.trust()
    assert team.taken() == "first"


def test_a_release_waits_for_enough_signers(team: Team) -> None:
    team.root("ada", change=Keys(team.public("ada", "bob", "eve")))
    team.make("ada")
    with pytest.raises(ReleaseUnsigned, match="signed by ada:"):
        team.publish("ada")
    team.make("eve")
    assert team.parts()["release", "ready"]["threshold"] == 2
    # The first root needs as many signatures as a release.
    with pytest.raises(ReleaseUnsigned, match="root 1"):
        team.publish("ada")
    team.root("bob")
    assert team.publish("bob") == ""


def test_a_second_signer_signs_only_the_same_code(team: Team) -> None:
    team.root("ada", "bob", change=Keys(team.public("ada", "bob")))
    team.make("ada")
    team.write("another")
    with pytest.raises(UsageError, match=r"ada:.* signed another draft"):
        team.make("bob")
    team.make("ada")  # Her own draft is hers to change.
    team.write("a third")
    team.make("bob", replace=True)
    assert [name[:3] for name in team.parts()["release", "draft"]["signed_by"]] == ["bob"]


def uncompressed(folder: Path) -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for path in files_of(folder):
            archive.write(folder / path, path)
    return data.getvalue()


def test_the_same_files_from_another_packer_are_the_same_code(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    team.root("ada", "bob", change=Keys(team.public("ada", "bob")))
    team.make("ada")
    monkeypatch.setattr(module, "packed", uncompressed)
    team.make("bob")
    assert team.publish("ada") == ""


def test_a_signer_refuses_a_longer_validity_than_requested(team: Team) -> None:
    team.root("ada", "bob", change=Keys(team.public("ada", "bob")))
    team.make("ada", valid=days(3_000))
    with pytest.raises(UsageError, match="another draft"):
        team.make("bob")
    with pytest.raises(UsageError, match="3660 days"):
        team.make("ada", valid=days(4_000))


def test_an_unknown_key_cannot_sign_or_publish(team: Team) -> None:
    team.make("ada")
    for attempt in (
        lambda: team.make("mallory"),
        lambda: team.root("mallory"),
        lambda: team.publish("mallory"),
    ):
        with pytest.raises(Denied, match=r"mallory:.* ada:"):
            attempt()


def test_a_lost_key_is_replaced_by_the_remaining_signers(team: Team) -> None:
    team.root("ada", "bob", change=Keys(team.public("ada", "bob", "eve")))
    team.make("ada", "bob")
    team.publish("ada")
    team.trust()
    assert team.taken() == "first"

    team.root("ada", change=Keys(team.public("ada", "eve", "new")))
    assert "root 2 is signed by ada:" in team.publish("ada")  # Of the old three, one more has to agree.
    team.root("eve")
    # Bob's signature on the release counts no more, so the new root waits for a release.
    assert "release 1 is signed by ada:" in team.publish("ada")
    team.make("new")
    team.make("ada")
    assert team.publish("new") == ""
    assert team.parts()["root", "published"]["version"] == 2
    assert team.taken() == "first"
    with pytest.raises(Denied):
        team.make("bob")


def test_a_new_root_needs_signatures_from_the_old_root(team: Team) -> None:
    team.make("ada")
    team.publish("ada")
    with team.repository() as found, pytest.raises(Denied):
        found.sign_root(team.key("mallory"), Keys(team.public("ada")))
    team.root("mallory", change=Keys(team.public("mallory")))
    assert "root 2 is signed by nobody" in team.publish("ada")


def test_offline_keys_of_the_root_sign_once_a_year_and_a_job_publishes(team: Team) -> None:
    change = Keys(
        team.public("ada", "bob"), threshold=1, root_signers=team.public("safe1", "safe2", "safe3"),
        publishers=team.public("ci"),
    )  # fmt: skip
    team.root("safe1", "safe2", change=change)
    team.make("ada")
    with pytest.raises(Denied, match="the publishers are: ci:"):
        team.publish("ada")
    team.publish("ci")
    team.trust()
    for week in range(1, 50, 2):
        assert team.publish("ci", at=NOW + days(7 * week)) == ""
    assert team.parts()["timestamp", "published"]["version"] == 26
    with pytest.raises(ReleaseExpired, match="root 1"):
        team.publish("ci", at=NOW + days(400))
    with pytest.raises(Denied):
        team.root("ada")
    # Signers can be replaced without those who keep other keys: their sets stay.
    team.root("safe2", "safe3", change=Keys(team.public("ada", "eve")))
    assert [name[:5] for name in team.parts()["root", "ready"]["keys"]] == ["safe1", "safe2", "safe3"]


@pytest.mark.parametrize(
    ("before", "after", "threshold"), [((), ("a",), 1), ((), ("a", "b"), 2), ((), ("a", "b", "c"), 2),
        (("a",), ("a", "b", "c"), 2), (("a", "b", "c"), ("a",), 1), (("a", "b", "c"), ("a", "b"), 2)],
)  # fmt: skip
def test_the_default_threshold_is_a_majority(
    team: Team, before: tuple[str, ...], after: tuple[str, ...], threshold: int
) -> None:
    if before:
        team.root(*before, change=Keys(team.public(*before)))
        team.make(*before)
        team.publish(before[0])
    team.root(after[0], change=Keys(team.public(*after)))
    [draft] = [one for (part, state), one in team.parts().items() if part == "root" and state != "published"]
    assert draft["threshold"] == threshold
    with pytest.raises(UsageError, match="cannot sign"):
        team.root(after[0], change=Keys(team.public(*after), threshold=len(after) + 1))


def test_a_renewed_root_keeps_its_keys_and_thresholds(team: Team) -> None:
    change = Keys(team.public("ada", "bob", "eve"), threshold=1, publishers=team.public("ci"))
    team.root("ada", change=change)
    team.make("ada")
    team.publish("ci")
    before = team.parts()["root", "published"]
    team.root("bob")
    team.publish("ci")
    after = team.parts()["root", "published"]
    assert (after["version"], after["threshold"], after["keys"]) == (2, 1, before["keys"])
    assert team.parts()["timestamp", "published"]["keys"][0].startswith("ci:")


def test_a_draft_that_has_expired_is_made_again(team: Team) -> None:
    team.root("ada", "bob", change=Keys(team.public("ada", "bob")))
    team.make("ada", at=NOW - days(10), valid=days(9))
    with pytest.raises(UsageError):
        team.make("bob")
    team.make("ada")
    team.make("bob")
    assert team.publish("ada") == ""


def test_a_publication_that_was_interrupted_anywhere_is_completed(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    team.root("ada", change=Keys(team.public("ada")))
    team.make("ada")
    team.publish("ada")
    team.trust()
    write = module.write_private
    for number in itertools.count(1):
        written = itertools.count(1)

        def fail(*given: Any, last: int = number, written: Any = written, **options: Any) -> None:
            if next(written) == last:
                raise KeyboardInterrupt
            write(*given, **options)

        text = f"release {number}"
        team.write(text)
        team.root("ada", change=Keys(team.public("ada", "bob"), threshold=1))
        team.make("ada")
        with monkeypatch.context() as broken:
            broken.setattr(module, "write_private", fail)
            try:
                team.publish("ada")
            except KeyboardInterrupt:
                interrupted = True
            else:
                interrupted = False
        assert team.taken() in (text, f"release {number - 1}", "first")
        assert team.publish("ada") == ""
        assert team.taken() == text
        if not interrupted:
            break
    assert number == 5  # Root, release, snapshot, timestamp; then none is left to interrupt.


def test_keys_and_the_repository_itself_are_never_released(team: Team) -> None:
    key_pair.create(team.code / "ops.pem")  # Like any bundle, a release leaves it out.
    foreign = (team.code / "ops.pem").read_bytes().removeprefix(key_pair.PRIVATE_HEAD)
    assert Path("ops.pem") not in files_of(team.code)
    for before in (b"", b"Bag Attributes\n", b"\n" + key_pair.PRIVATE_HEAD):
        (team.code / "ops.pem").write_bytes(before + foreign)
        with pytest.raises(UsageError, match=r"ops\.pem is a private key"):
            team.make("ada")
    (team.code / "ops.pem").unlink()
    team.folder = team.code / "releases"
    with pytest.raises(UsageError, match="would be in each release"):
        team.make("ada")


def test_a_folder_without_code_is_no_release(team: Team) -> None:
    (team.code / "agents.py").rename(team.code / "notes.yaml")
    with pytest.raises(UsageError, match="no code"):
        team.make("ada")
    with pytest.raises(NotFound, match="has no release"):
        team.publish("ada")


def test_a_draft_whose_code_was_exchanged_is_not_published(team: Team) -> None:
    team.make("ada")
    [archive] = (team.folder / "targets").iterdir()
    archive.write_bytes(archive.read_bytes() + b"!")
    with pytest.raises(ReleaseAltered, match="is missing, or does not match"):
        team.publish("ada")


def test_a_tampered_root_is_not_signed_again(team: Team) -> None:
    team.make("ada")
    team.publish("ada")
    path = team.folder / "metadata" / "1.root.json"
    root = json.loads(path.read_text())
    root["signed"]["roles"]["targets"]["threshold"] = 2
    path.write_text(json.dumps(root))
    with pytest.raises(ReleaseAltered, match="not signed by the root before it"):
        team.root("ada")
    path.write_text("{")
    with pytest.raises(ReleaseRefused, match="cannot be read"):
        team.root("ada")


def test_an_encrypted_key_needs_its_passphrase(team: Team) -> None:
    path = team.place / "ada.pem"
    with pytest.raises(UsageError, match="12 characters"):
        key_pair.create(path, "short")
    key_pair.create(path, "correct horse battery")
    assert path.stat().st_mode & 0o777 == 0o600
    assert keys.signer(path, lambda: "correct horse battery").public_key == keys.public_key(
        team.place / "ada.pub.pem"
    )
    for wrong in ("", "another"):
        with pytest.raises(UsageError, match="another passphrase"):
            keys.signer(path, lambda wrong=wrong: wrong)


def test_a_key_that_others_can_read_signs_nothing(team: Team) -> None:
    team.key("ada")
    path = team.place / "ada.pem"
    with pytest.raises(UsageError, match="no public key"):
        keys.public_key(path)
    path.chmod(0o644)
    with pytest.raises(Denied, match="others can read"):
        keys.signer(path, lambda: "")
    with pytest.raises(NotFound):
        keys.signer(team.place / "none.pem", lambda: "")
