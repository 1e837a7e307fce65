"""Finds the names of the business keys that earlier formats have stored only as hashes (`runtime/state/key_names.py`).

The audit log has the name of each key under which work has acted, for as long as it keeps its entries. The specifications of
unfinished runs have the declarations. All these names count as those of one release, so none of them holds another.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Iterator

from aip.actors.records.declared_keys import keys_of_plan
from aip.actors.records.unfinished import unfinished_runs

from ..base.ids import project_of
from ..errors import AIPError
from ..governance.audit.erasure import Disclosure
from ..governance.audit.lookup import lines_of_kinds
from ..governance.audit.segments import log_path
from ..runtime.ports import KeyName
from ..runtime.state.checkpoint_records import NamesRecord
from ..runtime.state.key_names import EARLIER, name_in
from ..storage.settings import Home

_KINDS = ("effect.begun", "once.acted")
_log = logging.getLogger("aip.effects")


def declared_keys(home: Home) -> list[tuple[str, KeyName]]:
    """Return the project and the name of each key that an unfinished run declares. Call this before any deployment."""
    return [(run.project, key) for run in unfinished_runs(home) for key in keys_of_plan(run) if key.name]


def survey(home: Home, declared: list[tuple[str, KeyName]]) -> list[NamesRecord]:
    """Return the records of all names. There is at least one, which shows that the survey was made."""
    found: dict[str, dict[KeyName, None]] = defaultdict(dict, {"": {}})
    known = {(project, key.name) for project, key in declared}
    for project, key in declared:
        found[project][key] = None
    try:
        for agent, text in _logged(home):
            if (logged := name_in(agent, text)) and (project_of(agent), logged.name) not in known:
                found[project_of(agent)][logged] = None
    except (AIPError, OSError, ValueError) as error:
        _log.warning(
            "the audit log cannot be read, so a renaming of an earlier business key may go unseen: %s", error
        )
    return [NamesRecord(project, EARLIER, tuple(keys)) for project, keys in found.items()]


def _logged(home: Home) -> Iterator[tuple[str, str]]:
    """Yield the agent and the key of each act in the audit log."""
    disclose, marks = Disclosure.of(home).disclosed, [f'"{kind}"'.encode() for kind in _KINDS]
    for line in lines_of_kinds(log_path(home.audit), _KINDS):
        if line.endswith(b"\n") and any(mark in line for mark in marks):
            entry = disclose(json.loads(line))
            yield entry["subject"], str(entry["detail"].get("key", ""))
