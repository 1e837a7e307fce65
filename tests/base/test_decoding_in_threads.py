"""Threads may decode a type for the first time together. Before msgspec 0.23, one of them crashed on its half-built schema."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading, types, msgspec

sys.setswitchinterval(1e-5)
head = sys.argv[1].format
source = "from __future__ import annotations\\nimport dataclasses, typing, msgspec\\n"
source += head("Inner") + "\\n a: int | None\\n b: list[str]\\n" + head("Outer") + "\\n inner: Inner\\n c: int"
decoded = []
for _ in range(300):
    module = sys.modules["fresh"] = types.ModuleType("fresh")
    exec(source, vars(module))
    value = module.Outer(inner=module.Inner(a=1, b=[]), c=2)
    data, start = msgspec.msgpack.encode(value), threading.Barrier(3)

    def decode(how):
        start.wait()
        decoded.append(how() == value)

    ways = (
        lambda: msgspec.msgpack.decode(data, type=module.Outer),
        lambda: msgspec.msgpack.Decoder(module.Outer).decode(data),
        lambda: msgspec.convert([msgspec.msgpack.decode(data)], list[module.Outer])[0],
    )
    threads = [threading.Thread(target=decode, args=(how,)) for how in ways]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
assert decoded == [True] * 900
"""
HEADS = [
    "class {}(msgspec.Struct):",
    "@dataclasses.dataclass\nclass {}:",
    "class {}(typing.TypedDict):",
    "class {}(typing.NamedTuple):",
]


@pytest.mark.parametrize("head", HEADS)
def test_threads_decode_a_new_type_together(head):
    assert subprocess.run([sys.executable, "-c", PROGRAM, head], check=False).returncode == 0
