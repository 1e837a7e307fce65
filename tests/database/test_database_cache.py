"""Each machine's cache is encrypted with the database's key (C11)."""

import pytest
from database_machines import TILL, until

from aip import secret
from aip.storage.at_rest import memory
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import Home

ALONE = {"AIP_DATABASE_URL": ""}
NOTE = """
    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def note(self, text: str) -> None: ...
"""


def send(worker, word: str) -> None:
    assert "m-" in worker.ask(f"platform.send('shop.till/a', {{'text': {word!r}}}, 'note')")


def files_with(home: Home, word: str) -> list[str]:
    found = []
    for path in home.root.rglob("*"):
        try:
            found += [str(path)] * (path.is_file() and word.encode() in path.read_bytes())
        except FileNotFoundError:  # The platform has replaced the file meanwhile.
            return [str(path)]
    return found


def test_earlier_and_new_state_is_encrypted_on_every_machine(machines):
    machines.code(till=TILL + NOTE)
    old = Home(machines.folder / "old")
    send(plain := machines.start("old", **ALONE), "word-before")
    plain.stop()
    secret.keep_in_file("BANK", "word-secret", old)
    assert files_with(old, "word-before")
    assert machines.aip("old", "database", "import").returncode == 0

    holder, follower = machines.start("old"), machines.start("b")
    send(follower, "word-after")
    for home in old, Home(follower.home):
        until(lambda home=home: not files_with(home, "word-"))
        assert not files_with(home, machines.database.key)
        assert secret.in_file("BANK", home) == "word-secret"  # This process has not opened the database.

    follower.stop()
    holder.stop()
    for home in old, Home(follower.home):
        assert not memory.read(home)
        with pytest.raises(HomeKeyNeeded, match="AIP_DATABASE_KEY"):
            secret.in_file("BANK", home)


@pytest.mark.nightly
def test_a_backup_of_a_database_is_imported_only_with_that_databases_key(machines):
    machines.start("a").stop()
    file = str(machines.folder / "backup")
    assert "encrypted with AIP_DATABASE_KEY" in machines.aip("a", "backup", file).stderr
    assert machines.aip("new", "restore", file, **ALONE).returncode == 0
    other = {"AIP_DATABASE_SCHEMA": f"{machines.database.schema}_2"}
    refused = machines.aip("new", "database", "import", AIP_DATABASE_KEY="k" * 32, **other)
    assert "aip keys open" in refused.stderr
    assert machines.aip("new", "database", "import", **other).returncode == 0
    assert machines.start("c", **other).ask("call('add')") == "1"
