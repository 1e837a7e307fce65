"""Work that commit 251e56f4 left waiting finishes, and pays as its version promises."""

import json

import pytest
from frozen import FIXTURES, HERE, STATES, thawed


@pytest.mark.parametrize("name", FIXTURES)
def test_waiting_work_finishes_and_pays_once(name, tmp_path):
    version = json.loads((HERE / f"{name}.json").read_text(encoding="utf-8"))["version"]
    with thawed(name, tmp_path, version=version) as shop, shop.embed() as platform:
        shop.end_waits(platform)
        kinds = shop.messages.keys() - {"dead"} | {"run"}
        if version == "aip/v1":  # Its rules repeat a keyless call of work that is not durable.
            kinds.remove("plaincall")
        assert {kind: shop.paid(kind) for kind in kinds} == {kind: shop.payments[kind] for kind in kinds}
        assert shop.paid("dead") == ["dead 1"]
        assert {agent: platform.call(agent, "read") for agent in STATES} == STATES
