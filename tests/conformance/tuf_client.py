"""The client of `aip upgrade --from` with the command line that tuf-conformance expects (its CLIENT-CLI.md)."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from pathlib import Path

from aip.client.deployment.releases.client import download, updater
from aip.errors import AIPError


def main() -> int:
    parser = ArgumentParser()
    parser.add_argument("--metadata-dir", type=Path, required=True)
    parser.add_argument("--metadata-url", default="")
    parser.add_argument("--target-name", action="append", default=[])
    parser.add_argument("--target-base-url", default="")
    parser.add_argument("--target-dir", type=Path, default=Path())
    parser.add_argument("command", choices=["init", "refresh", "download"])
    parser.add_argument("root", type=Path, nargs="?")
    given = parser.parse_args()
    root = given.metadata_dir / "root.json"
    if given.command == "init":
        root.write_bytes(given.root.read_bytes())
        return 0
    try:
        with updater(
            given.metadata_dir, root.read_bytes(), given.metadata_url, given.target_dir, given.target_base_url
        ) as client:
            client.refresh()
            for name in given.target_name:
                download(client, name)
    except AIPError as error:
        print(f"{error.code}: {error.message}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
