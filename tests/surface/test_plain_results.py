"""The pools of a home whose code expects maps from its steps are those that b1c29a8d or an earlier commit deployed."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from stored_home import record_of, unpack

from aip.actors.records import declarations
from aip.actors.records.declarations import Declarations, Kind
from aip.actors.records.plain_results import plain_pools
from aip.actors.records.run_spec import read_spec, write_spec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal, open_copy
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import replay
from aip.runtime.state import checkpoint
from aip.storage.settings import Home


def declared(home: Home) -> Declarations:
    replay(open_copy(home.state / "orchestrator", declarations.FORM), found := Declarations())
    return found


def plain_entries(home: Home) -> set[str]:
    pools = declared(home).pools
    names = plain_pools(home, pools.values(), home.state / "checkpoint-0")
    return {entry.partition(":")[0] for name in names for entry in pools[name].types.values()}


@pytest.mark.parametrize(
    ("name", "modules"),
    [
        ("3b230011", {"agents"}),
        ("b1c29a8d", {"shop", "adapted"}),
        ("b1c29a8d-maps", {"tills", "alone", "aip.actors.sandboxed"}),
        ("84fc0344", set()),
        ("c647e968", set()),
    ],
)
def test_only_the_code_of_earlier_releases_is_found(name: str, modules: set[str], tmp_path: Path) -> None:
    assert plain_entries(Home(unpack(tmp_path, f"home-{name}.tar.xz") / "home")) == modules


def test_after_a_later_release_has_run_the_code_of_earlier_runs_is_found(tmp_path: Path) -> None:
    home = Home(unpack(tmp_path, "home-b1c29a8d-maps.tar.xz") / "home")
    journal = Journal(DiskStorage(home.state / "checkpoint-0", "a later AIP"), form=checkpoint.FORM)
    journal.append(1, b"a record")
    journal.close()
    assert plain_entries(home) == {"tills", "aip.actors.sandboxed"}
    service = read_spec(home, record_of("b1c29a8d-maps")["known"]["shop"])
    write_spec(home, msgspec.structs.replace(service, updated_by="user:ada"))
    assert plain_entries(home) == {"tills"}


def test_the_mark_survives_a_snapshot_and_a_declaration_of_the_same_code(tmp_path: Path) -> None:
    known = declared(Home(unpack(tmp_path, "home-b1c29a8d-maps.tar.xz") / "home"))
    name, unmarked = next((name, pool) for name, pool in known.pools.items() if pool.code_root)
    known.apply(Record(0, 0, Kind.PLAIN_RESULTS, msgspec.msgpack.encode([name])))
    (later := Declarations()).restore(known.snapshot())
    assert later.knows_plain_results
    assert later.pools[name].joined(unmarked).plain_results is True
