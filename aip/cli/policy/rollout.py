"""`aip policy build | key | sign | reload | rollback | show`: packs, signs, activates and rolls back policies."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import NotFound, UsageError
from ..framework import text
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session
from .check import (
    CONFIG,
    PATH,
    PLANS,
    describe,
    read_bundle,
    refuse_unknown_names,
    rejections_shown,
    show_rules,
    warn_of_names,
)

if TYPE_CHECKING:
    from ...governance.policy.bundle import Bundle
    from ...governance.policy.signature import PrivateKey


@click.command(
    "build",
    cls=Command,
    examples="""
    aip policy build policies --out policy.tar.gz
    aip policy build policies --config policies/strict/config.json --out strict.tar.gz
    """,
)
@click.argument("path", metavar="[DIR]", type=PATH, required=False)
@CONFIG
@click.option("--out", type=PATH, required=True, help="The archive to write.")
def build(session: Session, path: Path | None, config: Path | None, out: Path) -> None:
    """Pack a policy into one archive. The same files always give the same archive."""
    from ...governance.policy.bundle import pack

    bundle = read_bundle(path, config)
    out.write_bytes(pack(bundle))
    line = f"{out}: {text.count(len(bundle.files), 'file')}, {bundle.digest}"
    show_value(session, {**describe(bundle), "out": str(out)}, lambda: session.say(text.line(line)))


@click.command("key", cls=Command, examples="aip policy key ops.pem")
@click.argument("path", metavar="FILE", type=PATH)
def key(session: Session, path: Path) -> None:
    """Create a key that signs policies (Ed25519), and write the public key beside it.

    Copy the public key into policy/trust/ of the data directory. From then on the platform accepts only policies that are signed
    with a key in that folder.
    """
    from ...storage.crypto.key_pair import create, name_of

    public = create(path)
    line = f"{path} is the private key, {public} the public key; its id is {name_of(path)}"
    result = {"key": str(path), "public": str(public), "id": name_of(path)}
    show_value(session, result, lambda: session.say(text.line(line)))


@click.command(
    "sign",
    cls=Command,
    examples="""
    aip policy sign policies --key ops.pem --out policy.tar.gz
    aip policy sign strict.tar.gz --key ops.pem --key-id operations --out signed.tar.gz
    """,
)
@click.argument("path", metavar="DIR", type=PATH)
@click.option(
    "--key", "signer", type=PATH, required=True, help="The private key, PEM: Ed25519, P-256 or RSA."
)
@click.option(
    "--key-id", "name", default="", help="The key's id (default: the file's name without its endings)."
)
@click.option("--out", type=PATH, required=True, help="The signed archive to write.")
def sign(session: Session, path: Path, signer: Path, name: str, out: Path) -> None:
    """Pack and sign a policy. The signature covers every file."""
    from ...governance.policy import bundle as bundles
    from ...governance.policy.signature import sign as sign_files
    from ...storage.crypto.key_pair import name_of

    name = name or name_of(signer)
    signed = bundles.from_files(sign_files(read_bundle(path, None).files, _read_private_key(signer), name))
    out.write_bytes(bundles.pack(signed))
    result = {"out": str(out), "digest": signed.digest, "revision": signed.revision, "signed_by": name}
    show_value(session, result, lambda: session.say(text.line(f"{out}: {signed.revision}, signed by {name}")))


def _read_private_key(path: Path) -> PrivateKey:
    from cryptography.hazmat.primitives import serialization

    from ...governance.policy.signature import algorithm_of

    try:
        private_key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except OSError as error:
        raise NotFound(
            f"cannot read {path}: {error.strerror}", hint="`aip policy key FILE` creates one"
        ) from error
    except (ValueError, TypeError) as error:
        raise UsageError(
            f"{path} is not a usable private key: {error}", hint="use a PEM file without a passphrase"
        ) from error
    algorithm_of(private_key)  # type: ignore[arg-type]  # Raises for other kinds of keys.
    return private_key  # type: ignore[return-value]


@click.command(
    "reload",
    cls=Command,
    examples="""
    aip policy reload rules.yaml --plan plan.yaml
    aip policy reload policies
    aip policy reload strict.tar.gz
    aip policy reload policies --config policies/strict/config.json
    """,
)
@click.argument("path", metavar="[DIR]", type=PATH, required=False)
@CONFIG
@PLANS
def reload(session: Session, path: Path | None, config: Path | None, plans: tuple[Path, ...]) -> None:
    """Activate a policy. If it is invalid, the current policy stays active.

    DIR is a policy bundle, a rules.yaml, or a folder that contains a rules.yaml. The command returns when all running processes
    have loaded the policy. After 30 seconds it names those that have not.
    """
    from aip.actors.guard.rule_conditions import check_conditions

    from ...governance.policy import rollout
    from ...governance.policy.engine import engine_name

    warnings: list[str] = []

    def check(bundle: Bundle) -> None:
        check_conditions(bundle)
        warnings.extend(warn_of_names(session, bundle, plans))
        refuse_unknown_names(warnings, plans)

    with rejections_shown(session):
        version = rollout.activate(session.home, path or rollout.shipped(), config, check=check)
    result = {
        "revision": version.revision,
        "digest": version.digest,
        "engine": (engine := engine_name()),
        "warnings": warnings,
        "pending": (pending := _wait_for_processes(session)),
    }
    line = f"{version.revision} is {'active' if pending else 'in force'} ({engine})"
    show_value(session, result, lambda: session.say(text.line(line)))
    if not session.machine:
        session.say("to undo this: aip policy rollback")


@click.command("rollback", cls=Command, examples="aip policy rollback")
def rollback(session: Session) -> None:
    """Reactivate the previous policy. Repeat the command to go back further."""
    from ...governance.policy import rollout

    version = rollout.roll_back(session.home)
    pending = _wait_for_processes(session)
    result = {"revision": version.revision, "digest": version.digest, "pending": pending}
    line = f"{version.revision} is {'active' if pending else 'in force'} again"
    show_value(session, result, lambda: session.say(text.line(line)))


def _wait_for_processes(session: Session) -> list[str]:
    """Wait until all running processes have loaded the active policy. Warn of those that have not in time, and return them."""
    from ...governance.policy import followers, rollout

    pending = followers.wait_for(session.home, rollout.load_versions(rollout.folder(session.home)).number)
    if pending:
        session.say(
            f"warning: after {followers.WAIT_S:g} s these processes or nodes still decide by an earlier policy: "
            f"{', '.join(pending)}\nThey may be blocked or suspended: see `aip status`. If one could not load the policy, "
            "`aip audit query --kind policy.not_taken` shows why."
        )
    if silent := followers.silent_nodes(session.home):
        session.say(
            f"warning: these nodes are silent: {', '.join(silent)}\n"
            "They keep the earlier policy, and make no effects, until they connect again: see `aip status`."
        )
    return pending


@click.command(
    "show",
    cls=Command,
    examples="""
    aip policy show
    aip policy show -o json
    aip policy show --schema
    """,
)
@click.option("--schema", is_flag=True, help="Print the JSON Schema of a policy's input instead.")
def show(session: Session, schema: bool) -> None:
    """Show the active policy, and the earlier policies that a rollback can restore."""
    from ...governance.policy import opa_client, rollout
    from ...governance.policy.input import SCHEMA

    if schema:
        session.write(text.pretty_json(SCHEMA))
        return
    versions = rollout.load_versions(rollout.folder(session.home))
    trust = rollout.trusted_keys(session.home)
    active = rollout.active_bundle(session.home)
    state = {
        "in_force": describe(active) if active else None,
        "shipped": describe(read_bundle(rollout.shipped(), None)) if not active else None,
        "good": [version.revision for version in versions.good],
        "failed": versions.failed.revision if versions.failed else None,
        "activations": versions.number,
        "trusted_keys": None if trust is None else sorted(trust.keys),
        "opa_server": opa_client.load_settings(session.home).url or None,
    }
    show_value(session, state, lambda: _show_state(session, state))


def _show_state(session: Session, state: dict[str, Any]) -> None:
    policy = state["in_force"] or state["shipped"]
    origin = "in force" if state["in_force"] else "in force; it is the policy that AIP ships"
    session.write(text.line(f"{policy['revision']}  {origin}"))
    session.write(text.line(f"mode    {policy['mode'] or 'custom'}"))
    signed = f"signed by {policy['signed_by']}" if policy["signed_by"] else "not signed"
    keys = state["trusted_keys"]
    required = (
        "no signature is required"
        if keys is None
        else f"a signature by one of these keys is required: {', '.join(keys) or 'none'}"
    )
    session.write(text.line(f"signed  {signed}; {required}"))
    show_rules(session, policy)
    if state["opa_server"]:
        session.write(text.line(f"effects also need the approval of the OPA server {state['opa_server']}"))
    for revision in state["good"]:
        session.write(text.line(f"before  {revision}"))
    if state["failed"]:
        session.write(text.line(f"undone  {state['failed']}"))
