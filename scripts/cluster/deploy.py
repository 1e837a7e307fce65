"""`scripts/cluster/deploy`: examples/payables goes from the host `ci` to the host `server`, by the commands in the manual.

Both have only AIP's wheel. The hosts reach no package index, so the server's pip reads a folder of wheels. Exit code 0 means that
all of it held; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
from hosts import HOME, Host, Hosts, NotHere, alone, missing

ROOT = Path(__file__).resolve().parents[2]
CANNOT = 3
STEP_TIMEOUT_S = 900.0
NAME = "agents.example.com"
CERTIFICATE = f"openssl req -x509 -newkey rsa:2048 -nodes -keyout server.key -out server.pem -subj /CN={NAME}"
CALL = "aip agents call payables.clerk/ada"
DUE = f"{CALL} due_date -i issued=2027-01-15"
INVOICE = '{"number": "A-17", "vendor": "Bee", "usd": "12", "issued": "2027-01-15"}'
UPDATE = "aip submit plan.yaml --update"


def install(place: Path) -> None:
    """Make an environment with AIP's wheel, and a folder with the wheels that only the example needs."""
    shutil.copytree(
        ROOT,
        place / "source",
        symlinks=True,
        ignore=shutil.ignore_patterns(".git", ".venv", ".*_cache", "build"),
    )
    for command in (
        "pip wheel -q --no-deps --no-build-isolation -w dist ./source",
        "pip download -q -d index python-dateutil",
        "uv venv -q --python {python} venv",
        "uv pip install -q --python venv -r source/configs/locks/runtime.txt",
        "uv pip install -q --python venv --no-index --find-links dist agent-infrastructure-platform",
    ):
        words = [word.format(python=sys.executable) for word in command.split()]
        subprocess.run([sys.executable, "-m", *words], cwd=place, check=True)


def run_scenario(hosts: Hosts, place: Path) -> None:
    environment = {
        "PATH": f"{place}/venv/bin:{os.defpath}",
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(place / "index"),
    }

    def run(host: Host, script: str, shows: str = "", code: int = 0) -> str:
        began_s, words = time.monotonic(), ("bash", "-ec", f"mkdir -p project; cd project\n{script}")
        done = host.run(*words, env=environment, check=False, capture_output=True, timeout=STEP_TIMEOUT_S)
        click.echo(f"{host.name}, {time.monotonic() - began_s:.0f} s: {script.strip()}\n{done.stderr}")
        if done.returncode != code or shows not in done.stdout + done.stderr:
            raise click.ClickException(
                f"expected {shows!r} and {code}, got {done.returncode}:\n{done.stdout}"
            )
        return done.stdout

    server, ci = hosts.add("server"), hosts.add("ci")
    section = (ROOT / "docs/operate/production.md").read_text().partition("\n## Deploy from CI\n")[2]
    of_owner, of_ci = re.findall(r"```bash\n(.*?)```", section.partition("\n## ")[0], re.S)
    run(server, "python -c 'import dateutil'", "ModuleNotFoundError", 1)
    run(server, f"{CERTIFICATE} -addext subjectAltName=DNS:{NAME} 2>&1")
    key = run(server, of_owner).split()[-1]
    run(ci, f"echo {server.address} {NAME} >>/etc/hosts; scp {NAME}:{HOME}/project/server.pem .")
    run(ci, f"cp -r {place}/source/examples/payables/. .")
    run(ci, f"KEY={key} MODEL_KEY=made-up\n{of_ci}")
    run(ci, "aip secret list | grep MODEL_KEY; aip secret rm MODEL_KEY; aip schedule list", "payables.daily")
    run(ci, f"{CALL} add_invoice -i invoice='{INVOICE}'; {DUE}", "2027-02-28")
    run(ci, f"sed -i s/months=1/months=2/ src/payables/books.py; {UPDATE}; {DUE}", "2027-03-31")
    run(ci, f"echo 'import lost' >>src/payables/books.py; {UPDATE}", "No module named 'lost'", 3)
    run(ci, f"sed -i s/python-dateutil/python-dateutil==0.0/ pyproject.toml; {UPDATE}", "dateutil==0.0", 3)
    run(ci, DUE, "2027-03-31")
    run(server, "aip down; aip up")
    run(ci, f"{CALL} unpaid --timeout 5m", "A-17")
    run(server, 'aip logs -f "$(aip schedule run acme.payables.daily)"; aip run show last -o json', "A-17")
    run(
        server,
        f"aip project key acme --revoke {key.split('_')[1]}; aip audit query --kind code",
        "code.trusted",
    )
    run(ci, f"! {UPDATE}", "revoked")


@click.command()
def main() -> None:
    """Deploy examples/payables from one host to another."""
    try:
        if why := missing():
            raise NotHere(why)
        alone()
        with tempfile.TemporaryDirectory(dir="/var/tmp") as place:  # The hosts have a /tmp of their own.
            install(Path(place))
            with Hosts(click.echo) as hosts:
                run_scenario(hosts, Path(place))
    except NotHere as error:
        click.echo(f"deploy: {error}", err=True)
        sys.exit(CANNOT)


if __name__ == "__main__":
    main()
