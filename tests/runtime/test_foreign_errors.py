"""An error whose class only its own process knows keeps its word on the way through others."""

from __future__ import annotations

import importlib
import json
import pkgutil
import subprocess
import sys

import pytest

import aip
from aip.errors import AgentFailed, AIPError, ErrorRecord, Refused, from_record, to_record


@pytest.mark.parametrize(
    ("code", "kind"),
    [("refused.nowhere.known", Refused), ("nobody.knows.this", AgentFailed), ("", AgentFailed)],
)
@pytest.mark.parametrize("retryable", [False, True])
def test_unknown_error_class_becomes_its_ancestor_and_keeps_code_and_retryable(
    code: str, kind: type[AIPError], retryable: bool
) -> None:
    record = ErrorRecord(code, "no", retryable, "do this", {"field": 1})
    error = from_record(record)
    assert type(error) is kind
    assert (error.code, error.retryable, error.hint) == (code, retryable, "do this")
    again = from_record(to_record(error))
    assert (again.code, again.retryable) == (code, retryable)


REBUILDS = """
import json, sys
from aip.errors import ErrorRecord, from_record

bases = {code: type(from_record(ErrorRecord(code, ""))).__mro__ for code in sys.argv[1:]}
print(json.dumps({code: [base.__name__ for base in mro] for code, mro in bases.items()}))
"""


def test_every_error_is_caught_by_its_public_bases_in_a_process_that_has_not_imported_it() -> None:
    for module in pkgutil.walk_packages(aip.__path__, "aip."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    ours = {code: cls for code, cls in AIPError.by_code.items() if cls.__module__.startswith("aip.")}
    printed = subprocess.run([sys.executable, "-c", REBUILDS, *ours], capture_output=True, check=True).stdout
    rebuilt = json.loads(printed)
    missed = {
        code: base.__name__
        for code, cls in ours.items()
        for base in reversed(cls.__mro__)
        if base.__module__ == "aip.errors" and base.__name__ not in rebuilt[code]
    }
    assert missed == {}, "add these to _CODES_BY_BASE in aip/errors.py"
    assert {"Denied", "Refused"} <= set(rebuilt["refused.policy"])
    assert {"Refused", "AgentFailed"} <= set(rebuilt["model.unpriced"])
