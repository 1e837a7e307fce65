"""Uses the store `NOTES`, which `test_declarations.py` has added to a copy of the declarations and to nothing else."""

import asyncio
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

sys.path.insert(0, sys.argv[1])
sys.path.append(str(Path(__file__).parents[3] / "scripts" / "src"))

from generators import stores_table

from aip.actors.clients.orchestrator import SweepReport
from aip.actors.retention import growth
from aip.actors.retention.sweep import Sweeper
from aip.client.deployment.project_use import stored_by
from aip.client.erasure import NOT_REACHED, erase_folders
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.operations.backup.create import back_up
from aip.operations.backup.restore import restore
from aip.runtime.journal.later_versions import record_formats
from aip.storage import stores
from aip.storage.at_rest import read_file, write_file
from aip.storage.at_rest.conversion import seal_home, seal_rest
from aip.storage.settings import Home
from aip.storage.settings.retention import load
from aip.storage.stores import formats
from aip.storage.stores.removal import person_folder

work = Path(sys.argv[2])
old, new = Home(work / "old"), Home(work / "new")


def note(home: Home, person: str) -> Path:
    return stores.NOTES.at(home, "", person_folder(person)) / "visit.txt"


def write(person: str) -> None:
    note(old, person).parent.mkdir(parents=True)
    write_file(note(old, person), f"marker of {person}".encode())


write("user:ada")
assert stored_by(old, "") == len("marker of user:ada")
os.environ["HOME_KEY"] = "k" * 32
(old.root / "aip.yaml").write_text("{at_rest: {key: 'secret:HOME_KEY'}, retention: {conversations_days: 7}}")
seal_home(old)
seal_rest(old)
write("user:bob")
write("user:eve")
assert not any(b"marker" in one.read_bytes() for one in old.root.rglob("*.txt"))
assert treatment_of(str(note(old, "user:ada").relative_to(old.root))) is Treatment.WHOLE
assert {one.name: one.kept_days for one in growth.measure(old, time.time())}["notes"] == 7
record_formats(old)
assert formats.recorded(old)["notes"] == 3

back_up(old, work / "copy")
restore(new, work / "copy", "user:ada")
assert read_file(note(new, "user:ada")) == b"marker of user:ada"

assert erase_folders(new, "user:ada") == 1
assert "printed notes" in NOT_REACHED
os.utime(note(new, "user:bob"), (1, 1))
sweeper = Sweeper(SimpleNamespace(home=new, note=lambda *_: None), None, None, None)
asyncio.run(sweeper._files(SweepReport(False, {}), load(new), time.time(), "user:ada"))
assert [*new.root.rglob("*.txt")] == [note(new, "user:eve")]
assert (
    "| `notes/PROJECT/PERSON` | notes on people | 3 | yes | backup, mirrors | in part |"
    in stores_table.table()
)
print("every promise has reached it")
