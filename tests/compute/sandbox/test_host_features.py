"""Host features and demands: errors name the missing ones."""

from __future__ import annotations

import sys

import pytest
from hypothesis import given, strategies as st

from aip.compute.sandbox import (
    DEFAULT,
    FLOOR,
    Demand,
    HostFeature,
    HostFeatureMissing,
    HostFeatures,
    SandboxLimits,
    probe,
)
from aip.errors import UsageError

means = st.frozensets(st.sampled_from(list(HostFeature)))


@given(means, means)
def test_a_demand_is_met_or_every_missing_feature_is_named_with_its_reason(has, wanted):
    machine = HostFeatures(has, why=dict.fromkeys(frozenset(HostFeature) - has, "not in this kernel"))
    demand = Demand(wanted)
    if wanted <= has:
        machine.require(demand)
        return
    with pytest.raises(HostFeatureMissing) as told:
        machine.require(demand)
    assert told.value.details["missing"] == {mean.value: "not in this kernel" for mean in wanted - has}


@given(st.lists(st.sampled_from([mean.value for mean in HostFeature])))
def test_every_demand_includes_the_minimum_features(names):
    assert Demand.of(names).features == FLOOR | {HostFeature(name) for name in names}


def test_the_default_demands_every_feature_but_landlock():
    assert frozenset(HostFeature) - {HostFeature.LANDLOCK} == DEFAULT
    assert FLOOR < DEFAULT


def test_an_unknown_feature_is_named():
    with pytest.raises(UsageError, match="selinux: a sandbox has no such feature"):
        Demand.of(["seccomp", "selinux"])


def test_each_feature_is_found_or_has_a_reason():
    found = probe()
    for mean in HostFeature:
        assert (mean in found.has) != bool(found.why.get(mean)), "there, or a reason why not"


@pytest.mark.skipif(sys.platform != "linux", reason="resource limits of Linux")
def test_limits_too_low_to_start_are_named():
    assert SandboxLimits().problems() == []
    assert SandboxLimits(memory_bytes=1, files=1).problems() == [
        "limits.memory_bytes: 1 is less than 134217728",
        "limits.files: 1 is less than 16",
    ]
