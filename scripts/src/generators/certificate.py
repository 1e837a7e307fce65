"""Writes policies/.certificate.json, with which the fast engine serves the shipped bundle at the first start.

The shipped configuration `strict` makes it another bundle, which has a certificate of its own.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec

from aip.governance.policy import rollout
from aip.governance.policy.bundle import Bundle
from aip.governance.policy.load_gate import prepare


def certify(bundle: Bundle, place: Path) -> bool:
    ready = prepare(bundle)
    if ready.certificate is None or ready.why:
        print(f"{place}: not certified: {ready.why}", file=sys.stderr)
        return False
    path = place / rollout.CERTIFICATE
    path.write_bytes(msgspec.json.format(msgspec.json.encode(ready.certificate), indent=1) + b"\n")
    print(
        f"{path}: {ready.engine.name}, {ready.certificate.decided} decided inputs, {ready.certificate.tests} tests"
    )
    return True


def main() -> int:
    shipped = rollout.shipped()
    strict = shipped / "strict"
    whole = [
        certify(rollout.read(shipped), shipped),
        certify(rollout.read(shipped, strict / "config.json"), strict),
    ]
    return 0 if all(whole) else 1


if __name__ == "__main__":
    sys.exit(main())
