"""Locates the missing or mistyped entries in a configuration of the policy that ships with AIP.

The policy checks its own configuration (`policies/aip/shape.rego`), but reports only success or failure. The policy's tests
contain a sample configuration with an example of every entry. This module finds the faulty entries by comparing a configuration
with that sample.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...base.formats.json_schema import kind_of

WHOLE_TEST = "test_the_configuration_of_this_bundle_is_whole"
# The paths of the configuration and its example in `data`.
WHOLE_FILE = "aip/shape_test.rego"  # The module of that test.
CONFIG, EXAMPLE = "aip/config", "aip/fixture_test/config"
IS_WHOLE = "aip/shape/config_whole"  # The Rego rule that is true if the configuration is complete.
FAULTS_MAX = 5  # The maximum number of faults listed in one error message.
# The configuration's maps whose keys the policy's author chooses freely, so that only their values are checked.
FREE = frozenset(
    {
        "roles",
        "members.types",
        "members.principals",
        "limits.budget_left_min",
        "limits.rates_per_s_max",
        "isolation.of_labels",
    }
)
_UNCHECKED = frozenset({"mode"})


def config_faults(value: Any, example: Any, path: str = "") -> Iterator[str]:
    """Yield a message for each key that `value` lacks, and for each part whose type differs from that in `example`."""
    if _kind(value) != _kind(example):
        yield f"`{path or 'config'}` is {_kind(value)}, not {_kind(example)}"
    elif isinstance(example, list):
        for number, item in enumerate(value if example else ()):
            yield from config_faults(item, example[0], f"{path}[{number}]")
    elif path in FREE:
        sample = next((entry for entry in example.values() if entry), None)
        for key, item in value.items() if sample is not None else ():
            yield from config_faults(item, sample, f"{path}.{key}")
    # A caller's attributes may have any type, so they are not checked.
    elif isinstance(example, dict) and not path.endswith("].attributes"):
        for key in sorted(example.keys() - _UNCHECKED):
            inner = f"{path}.{key}" if path else key
            if key in value:
                yield from config_faults(value[key], example[key], inner)
            else:
                yield f"`{inner}` is missing" + (
                    ' (write "24h", or "" for never)' if key == "expires" else ""
                )


def _kind(value: Any) -> str:
    return "a number" if type(value) is int else kind_of(value)
