"""Projects, keys and quotas: changes are visible at once, and refusals have a reason."""

from __future__ import annotations

import multiprocessing
import stat
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from aip.errors import Corrupt, NotFound, UsageError
from aip.governance.projects import (
    DEFAULT,
    Demand,
    KeyRefused,
    ProjectChange,
    ProjectStore,
    Quota,
    QuotaExceeded,
    Role,
    Use,
    quota,
)
from aip.governance.projects.project import Project, check_member, check_use, is_key, mint, proven
from aip.governance.projects.project_store import Page
from aip.storage.settings import Home

NOW = 1_800_000_000.0


def ignore_changes(changes: Sequence[ProjectChange]) -> None:
    """Ignore the changes, which other tests check."""


def test_a_key_is_shown_once_and_kept_as_a_hash(tmp_path: Path) -> None:
    book = ProjectStore(Home(tmp_path))
    with book.changed(ignore_changes) as page:
        page.create("acme", NOW)
        key, text = mint("acme", Role.OPERATOR, "user:ada", NOW, lasts_s=60)
        page.add_key(key)
    file = tmp_path / "state" / "projects.json"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    secret = text.split("_", 2)[2]
    assert secret not in file.read_text()
    assert is_key(text)
    assert not is_key("eyJhbGciOi")
    assert proven(text, ProjectStore(Home(tmp_path)).page().keys, NOW + 59) == key
    for wrong, at in ((text, NOW + 60), (text[:-1], NOW), (text + "x", NOW), ("aip_", NOW), ("aip_0_0", NOW)):
        with pytest.raises(KeyRefused):
            proven(wrong, book.page().keys, at)


def test_a_revoked_key_is_refused_by_a_reader_that_knew_it(tmp_path: Path) -> None:
    writer, reader = ProjectStore(Home(tmp_path)), ProjectStore(Home(tmp_path))
    key, text = mint(DEFAULT, Role.VIEWER, "user:ada", NOW)
    with writer.changed(ignore_changes) as page:
        page.add_key(key)
    assert proven(text, reader.page().keys, NOW).id == key.id
    with writer.changed(ignore_changes) as page:
        page.keys[key.id] = type(key)(key.id, key.digest, DEFAULT, key.role, key.person, NOW, revoked_at=NOW)
    with pytest.raises(KeyRefused, match="revoked"):
        proven(text, reader.page().keys, NOW)


def _create(root: str, names: list[str]) -> None:
    book = ProjectStore(Home(Path(root)))
    for name in names:
        with book.changed(ignore_changes) as page:
            page.create(name, NOW)


def test_concurrent_writers_lose_no_project(tmp_path: Path) -> None:
    names = [[f"p{worker}-{number}" for number in range(20)] for worker in range(2)]
    context = multiprocessing.get_context("spawn")
    workers = [context.Process(target=_create, args=(str(tmp_path), mine)) for mine in names]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(60)
    assert set(ProjectStore(Home(tmp_path)).page().projects) == {*names[0], *names[1]}


@pytest.mark.parametrize(("what", "most"), [("members", 10_000), ("uses", 1_000), ("offers", 1_000)])
def test_a_project_grows_to_its_limits_and_one_beyond_them_may_shrink(what: str, most: int) -> None:
    def with_so_many(count: int) -> Project:
        return msgspec.structs.replace(Project("acme"), **{what: dict.fromkeys(map(str, range(count)))})

    page = Page()
    page.put(with_so_many(most))
    with pytest.raises(UsageError, match=f"limit of {most:,} {what}"):
        page.put(with_so_many(most + 1))
    page.projects["acme"] = with_so_many(most + 2)  # As an earlier version has written it.
    page.put(with_so_many(most + 1))


def test_failed_change_leaves_the_store_unchanged(tmp_path: Path) -> None:
    book = ProjectStore(Home(tmp_path))
    with pytest.raises(UsageError), book.changed(ignore_changes) as page:
        page.create("acme", NOW)
        page.create("acme", NOW)
    assert book.page().projects == {}
    with pytest.raises(NotFound):
        book.page().project("acme")
    assert book.page().project(DEFAULT).tenant == ""


def test_changes_are_audited_before_they_apply_and_without_keys(tmp_path: Path) -> None:
    book, told = ProjectStore(Home(tmp_path)), []

    def record(changes: Sequence[ProjectChange]) -> None:
        told.append([*changes])
        assert book.page() == before

    def kinds() -> list[tuple[str, str]]:
        return [(change.kind, change.subject) for change in told[-1]]

    before = book.page()
    key, text = mint("acme", Role.OPERATOR, "user:ada", NOW)
    with book.changed(record) as page:
        made = page.create("acme", NOW)
        page.put(msgspec.structs.replace(made, members={"user:bob": Role.VIEWER}))
        page.add_key(key)
    assert kinds() == [
        ("project.made", "acme"),
        ("role.granted", "user:bob"),
        ("credential.issued", "user:ada"),
    ]
    assert told[-1][2].detail["credential"] == key.id
    assert all(secret not in str(told) for secret in (text.split("_", 2)[2], key.digest))

    before = book.page()
    with book.changed(record) as page:
        here = page.project("acme")
        page.put(
            msgspec.structs.replace(
                here, quota=Quota(agents=5), uses=("secret:X",), members={"user:bob": Role.ADMIN}
            )
        )
        page.keys[key.id] = msgspec.structs.replace(key, revoked_at=NOW)
    assert kinds() == [
        ("project.changed", "acme"),
        ("role.granted", "user:bob"),
        ("credential.revoked", "user:ada"),
    ]
    assert told[-1][0].detail["is"]["quota"]["agents"] == 5
    assert told[-1][0].detail["granted"] == ["secret:X"]

    before = book.page()
    with book.changed(record) as page:
        page.put(msgspec.structs.replace(page.project("acme"), uses=(), members={}))
    assert kinds() == [("project.changed", "acme"), ("role.removed", "user:bob")]
    with book.changed(record):
        pass
    assert len(told) == 3, "nothing changed, and nothing is told"


def test_a_change_that_cannot_be_recorded_is_not_made(tmp_path: Path) -> None:
    def full(changes: Sequence[ProjectChange]) -> None:
        raise OSError(28, "No space left on device")

    book = ProjectStore(Home(tmp_path))
    with pytest.raises(OSError, match="No space"), book.changed(full) as page:
        page.create("acme", NOW)
    assert book.page().projects == {}


def test_unreadable_store_raises_corrupt(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "projects.json").write_text('{"keys": 1}')
    with pytest.raises(Corrupt):
        ProjectStore(Home(tmp_path)).page()


@pytest.mark.parametrize(
    ("has", "asks", "what"),
    [
        (Quota(), Demand(10**6, 10**6), None),
        (Quota(agents=10), Demand(agents=3), None),
        (Quota(agents=10), Demand(agents=4), "agents"),
        (Quota(slots=1_000), Demand(slots=501), "slots"),
        (Quota(usd_a_day=5_000_000), Demand(usd_micro=1_000_000), None),
        (Quota(usd_a_day=5_000_000), Demand(usd_micro=1_000_001), "usd_a_day"),
        (Quota(usd_a_day=5_000_000), Demand(), "usd_a_day"),
        (Quota(stored_bytes=100), Demand(), "stored_bytes"),
    ],
)
def test_exceeded_quota_names_the_resource(has: Quota, asks: Demand, what: str | None) -> None:
    use = Use(agents=7, slots=500, usd_a_day=4_000_000)
    then = Use(7 + asks.agents, 500 + asks.slots, 4_000_000 + (asks.usd_micro or 0))

    def check() -> None:
        quota.check("acme", has, use, then, asks)
        quota.check_stored("acme", has, 100)

    if what is None:
        check()
        return
    with pytest.raises(QuotaExceeded) as refusal:
        check()
    assert refusal.value.details["what"] == what


def test_grants_are_normalized_and_invalid_ones_refused() -> None:
    assert check_use("origin:HTTPS://API.example.com:443/v1?x=1") == "origin:https://api.example.com"
    assert check_use("origin:http://[::1]:8000/v1") == "origin:http://[::1]:8000"
    assert check_use("secret:KEY") == "secret:KEY"
    for wrong in ("secret:", "file:/etc", "origin:example.com", "origin:http://h:99999"):
        with pytest.raises(UsageError):
            check_use(wrong)
    with pytest.raises(UsageError):
        check_member("ada")
    with pytest.raises(UsageError):
        Role.named("owner")
