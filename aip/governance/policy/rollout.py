"""Stores the versions of the policy and activates them, for `aip policy reload | rollback | show`.

    file                              content
    AIP_HOME/policy/versions.json     `Versions`: the staged, active and earlier good bundles
    AIP_HOME/policy/<digest>.tar.gz   a bundle, written and fsynced before versions.json names it
    AIP_HOME/policy/trust/*.pem       public keys; if this folder exists, one of them must have signed the policy
    AIP_HOME/policy/.lock             the lock that serialises changes of the versions

`Versions` is immutable: each operation returns a new value.

    operation    result
    stage(v)     `v` is staged: it can be inspected and diffed, but is not in force
    activate()   the staged version is active, and the previously active one is added to `good`
    rollback()   the newest version in `good` is active, and the previously active one is `failed`; this can be repeated

Everything that can fail happens before the activation: the bundle is read, its signature is verified, and its tests are run.
The old version stays in force until the new one is on disk. After a crash, versions.json has either its
old or its new content, and every bundle that it names exists. A bundle that does not match its digest raises `Corrupt`, and is
never served.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.system.listing import is_litter
from ...base.system.private_file import locked, remove_path, write_private
from ...errors import AIPError, Corrupt, NotFound, UsageError
from ...storage import stores
from ...storage.crypto.key_pair import name_of
from ...storage.settings import Home
from . import bundle as bundles
from .bundle import Bundle, pack, unpack
from .decision import BundleRejected
from .lexer import heads
from .load_gate import pass_gate
from .rules import RULES, config_of
from .signature import Trust

if TYPE_CHECKING:
    from .rules_file import RulesFile

CONFIG_PATH = ("aip", "config")  # The path in `data` of the shipped rules' configuration.
CONFIG_BYTES_MAX = 2**20  # The configuration is written by hand, so it is small.
TRUST_KEYS_MAX = 64  # The maximum number of public keys trusted to sign a platform's policy.
KEY_BYTES_MAX = 16 * 2**10
GOOD_MAX = 8  # The maximum number of earlier versions kept for rollback.
VERSIONS = "versions.json"


class Version(msgspec.Struct, frozen=True):
    revision: str
    digest: str

    @classmethod
    def of(cls, bundle: Bundle) -> Version:
        return cls(bundle.revision, bundle.digest)


class Versions(msgspec.Struct, frozen=True):
    """The staged, active and earlier versions of a platform's policy. `good` lists the rollback targets, newest first."""

    staged: Version | None = None
    active: Version | None = None
    good: tuple[Version, ...] = ()
    failed: Version | None = None  # The version that the last rollback deactivated.
    # The count of activations. A cell ignores versions whose count is not higher than the one it has loaded.
    number: int = 0

    def stage(self, version: Version) -> Versions:
        return msgspec.structs.replace(self, staged=version)

    def activate(self) -> Versions:
        """Return the state in which the staged version is active, and the previously active version is a rollback target."""
        if self.staged is None:
            raise UsageError(
                "there is nothing to activate: no policy is staged",
                hint="`aip policy reload FOLDER` stages and activates one",
            )
        good = self.good
        if self.active is not None and self.active != self.staged:
            good = (self.active, *(version for version in good if version not in (self.active, self.staged)))[
                :GOOD_MAX
            ]
        return msgspec.structs.replace(
            self, staged=None, active=self.staged, good=good, failed=None, number=self.number + 1
        )

    def rollback(self) -> Versions:
        """Return the state in which the previous good version is active again."""
        if not self.good:
            raise UsageError("there is no earlier policy to roll back to")
        return msgspec.structs.replace(
            self,
            active=self.good[0],
            good=self.good[1:],
            failed=self.active,
            number=self.number + 1,
        )

    def named(self) -> frozenset[str]:
        """Return the digests of the staged, active, failed and earlier good bundles, all of which must stay on disk."""
        versions = (self.staged, self.active, self.failed, *self.good)
        return frozenset(version.digest for version in versions if version is not None)


# Into force and back -------------------------------------------------------------------------------------------------------


def folder(home: Home) -> Path:
    return stores.POLICY.at(home)


def shipped() -> Path:
    """Return the path of the policy bundle that ships with AIP: inside the package if installed, or beside it in a checkout."""
    package = Path(__file__).parents[2]
    for place in (package / "policies", package.parent / "policies"):
        if (place / bundles.MANIFEST).is_file():
            return place.resolve()
    raise NotFound(
        "the policy that ships with AIP is missing from this installation",
        hint="name a bundle: a folder or a .tar.gz",
    )


def activate(
    home: Home,
    bundle_path: Path,
    config: Path | None = None,
    *,
    as_first: bool = False,
    check: Callable[[Bundle], None] = lambda bundle: None,
) -> Version:
    """Check a bundle and activate it. If this raises `BundleRejected`, nothing has changed.

    Returns the active version. With `as_first`, a policy that is already active stays active, even one
    activated during the checks. `check` is the caller's additional check, which may reject the bundle by raising.
    """
    trust = trusted_keys(home)
    bundle = read(bundle_path, config, trust)
    check(bundle)
    if config is None:
        refuse_unnamed_base(home, bundle_path, bundle)
    first = bundles.read(shipped())
    if bundle.digest != first.digest:  # The shipped policy is known to pass, so a new home starts sooner.
        pass_gate(bundle, first)
    place = folder(home)
    with _locked(place):
        versions = load_versions(place)
        if as_first and versions.active is not None:
            return versions.active
        if versions.active is None and trust is None and first.digest != bundle.digest:
            # Activate the shipped policy first, so that there is a version to roll back to.
            versions = versions.stage(save_bundle(place, first)).activate()
        # Save the bundle even if it is already active, since it may have been signed in the meantime.
        version = save_bundle(place, bundle)
        if versions.active != version:
            versions = versions.stage(version).activate()
        save_versions(place, versions)
        remove_unused(place, versions)
    return version


def ensure_active(home: Home) -> Version:
    """Return the active policy version, activating the shipped bundle if there is none."""
    return load_versions(folder(home)).active or activate(home, shipped(), as_first=True)


def activate_stored(home: Home, version: Version, folders: Iterable[Path]) -> bool:
    """Activate a version from the first of these folders that has its bundle. Return whether that has succeeded."""
    for place in folders:
        with suppress(AIPError, OSError):
            load_bundle(place, version)
            activate(home, _bundle_path(place, version.digest))
            return True
    return False


def roll_back(home: Home) -> Version:
    """Reactivate the previous policy version, after verifying its stored bundle again."""
    place = folder(home)
    with _locked(place):
        versions = load_versions(place).rollback()
        assert versions.active is not None
        load_bundle(place, versions.active, trusted_keys(home))
        save_versions(place, versions)
    return versions.active


def members_in(bundle: Bundle | None) -> Mapping[str, Sequence[str]]:
    value: object = {} if bundle is None else bundle.data
    for key in ("aip", "config", "members", "principals"):
        value = value.get(key) if isinstance(value, Mapping) else None
    return value if isinstance(value, Mapping) else {}


def active_bundle(home: Home) -> Bundle | None:
    """Load the active policy bundle, or return None if no policy was ever activated."""
    active = load_versions(folder(home)).active
    return load_bundle(folder(home), active, trusted_keys(home)) if active else None


@contextmanager
def _locked(place: Path) -> Iterator[None]:
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked(place / ".lock"):
        yield


# Configuration and trusted keys --------------------------------------------------------------------------------------------


def read(path: Path, config: Path | None = None, trust: Trust | None = None) -> Bundle:
    """Read the policy at `path`. The file `config`, if given, replaces the policy's configuration.

    With `trust`, the policy must be signed, and `config` is refused.
    """
    if (rules := _rules_at(path)) is not None:
        if trust is not None:
            raise BundleRejected(
                f"{path} has rules that are not signed, but this platform requires signed policies",
                hint="`aip policy sign` makes a signed archive of them",
            )
        return _with_rules(path, rules, config)
    if config is None:
        return bundles.read(path, trust)
    if trust is not None:
        raise UsageError(
            "a signed policy cannot be given another configuration",
            hint="build the bundle with --config, sign it, and load the signed archive",
        )
    return with_config(bundles.read(path), config)


def _rules_at(path: Path) -> RulesFile | None:
    """Read the rules file at `path`, or in that folder. Returns None if there is none."""
    if path.is_dir():
        files = [path / name for name in bundles.RULES_FILES if os.path.lexists(path / name)]
    else:
        files = [path] if path.suffix.lower() in (".yaml", ".yml") else []
    if not files:
        return None
    if len(files) > 1:
        raise BundleRejected(f"{path} has both rules.yaml and rules.yml", hint="keep one of them")
    from .rules_file import BYTES_MAX, RulesFile

    try:
        with files[0].open("rb") as file:
            return RulesFile(files[0].name, file.read(BYTES_MAX + 1))
    except OSError as error:
        raise BundleRejected(f"cannot read {files[0]}: {error.strerror}", hint="check the path") from error


def _with_rules(path: Path, rules: RulesFile, config: Path | None) -> Bundle:
    """Build a bundle from a rules file. It is based on the shipped policy, unless the folder defines its own `decision`."""
    bundle = bundles.read(path) if path.is_dir() else bundles.from_files({})
    if rules.base and (config is not None or config_of(bundle.data)):
        raise BundleRejected(
            f"the rules at {path} set `base`, which conflicts with the configuration that is also given",
            hint="remove one of them",
        )
    if not any(module.package == ("aip",) and "decision" in heads(module.text) for module in bundle.served):
        base = bundles.read(shipped()).files
        if both := sorted(base.keys() & bundle.files.keys() - {bundles.MANIFEST}):
            raise BundleRejected(
                f"{path / both[0]} would replace a file of the shipped policy",
                hint="rename the file, or load only rules.yaml instead of the whole folder",
            )
        bundle = bundles.from_files({**base, **bundle.files})
    bundle = with_config(bundle, shipped() / "strict" / "config.json" if rules.base == "strict" else config)
    return configured(bundle, rules.applied_to(config_of(bundle.data)))


def refuse_unnamed_base(home: Home, path: Path, bundle: Bundle) -> None:
    """Raise `BundleRejected` if the rules file at `path` omits `base` and thereby changes the `mode` of the active policy.

    `base` selects the built-in configuration that the rules extend: `strict` or `laptop`. The default is the permissive
    `laptop`, so a file without `base` could silently replace a stricter policy.
    """
    rules = _rules_at(path)
    if rules is None or rules.base or (path.is_dir() and config_of(bundles.read(path).data)):
        return
    active = active_bundle(home)
    if active and (mode := config_of(active.data).get("mode")) != config_of(bundle.data).get("mode"):
        raise BundleRejected(
            f"these rules set no `base`, so they would replace the {mode or 'custom'} policy in force by the laptop policy",
            hint="add `base: strict` or `base: laptop` to the rules file, or give your configuration with --config",
        )


def with_config(bundle: Bundle, config: Path | None) -> Bundle:
    if config is None:
        return bundle
    value = read_json(config, CONFIG_BYTES_MAX)
    if not isinstance(value, dict):
        raise UsageError(
            f"{config}: a configuration must be a JSON object", hint="see policies/strict/config.json"
        )
    rules = config_of(bundle.data).get(RULES)
    return configured(bundle, {RULES: rules} | value if rules else value)


def configured(bundle: Bundle, config: dict[str, Any]) -> Bundle:
    """Return a copy of the bundle with `config` at `data.aip.config`."""
    data = json.loads(json.dumps(dict(bundle.data)))
    node = data
    for part in CONFIG_PATH[:-1]:
        node = node.setdefault(part, {})
    node[CONFIG_PATH[-1]] = config
    files = {
        name: body
        for name, body in bundle.files.items()
        if name.endswith(".rego") or name == bundles.MANIFEST
    }
    return bundles.from_files({**files, "data.json": json.dumps(data, indent=2).encode()})


def read_json(path: Path, bytes_max: int) -> Any:
    try:
        with path.open("rb") as file:
            body = file.read(bytes_max + 1)
        if len(body) > bytes_max:
            raise UsageError(f"{path} is larger than {bytes_max} bytes")
        return json.loads(body)
    except OSError as error:
        raise NotFound(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not JSON: {error}") from error


def trusted_keys(home: Home) -> Trust | None:
    """Return the trusted keys, one of which must have signed the policy, or None if no signature is required."""
    place = folder(home) / "trust"
    if not place.is_dir():
        # Without a `trust` folder, no signature is required. If the folder exists but is empty, every policy is rejected.
        return None
    files = sorted(path for path in place.glob("*.pem") if not is_litter(path))[: TRUST_KEYS_MAX + 1]
    if len(files) > TRUST_KEYS_MAX:
        raise UsageError(f"too many trusted keys: more than {TRUST_KEYS_MAX} keys in {place}")
    return Trust.from_pem({name_of(file): _key(file) for file in files})


def _key(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(KEY_BYTES_MAX)


# On disk -------------------------------------------------------------------------------------------------------------------


def load_versions(folder: Path) -> Versions:
    try:
        return msgspec.json.decode((folder / VERSIONS).read_bytes(), type=Versions)
    except FileNotFoundError:
        return Versions()
    except msgspec.DecodeError as error:
        raise Corrupt(f"{folder / VERSIONS} cannot be read: {error}") from error


def save_versions(folder: Path, versions: Versions) -> None:
    """Write the versions file durably. Raises `NotFound` if a version's bundle is not in the folder."""
    for digest in versions.named():
        if not _bundle_path(folder, digest).exists():
            raise NotFound(f"no bundle {digest} in {folder}", hint="put the bundle there first")
    write_private(folder / VERSIONS, msgspec.json.encode(versions), replace=True)


def save_bundle(folder: Path, bundle: Bundle) -> Version:
    """Store a bundle durably, and return its version."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_private(_bundle_path(folder, bundle.digest), pack(bundle), replace=True)
    return Version.of(bundle)


def load_bundle(folder: Path, version: Version, trust: Trust | None = None) -> Bundle:
    """Load a version's bundle, verifying its digest and, with `trust`, its signature."""
    try:
        bundle = unpack(_bundle_path(folder, version.digest).read_bytes(), trust)
    except FileNotFoundError as error:
        raise NotFound(f"no bundle {version.digest} in {folder}") from error
    except BundleRejected as error:
        raise Corrupt(f"bundle {version.digest} in {folder}: {error.message}") from error
    if bundle.digest != version.digest:
        raise Corrupt(f"the content of bundle {version.digest} in {folder} does not match its digest")
    return bundle


def remove_unused(folder: Path, versions: Versions) -> None:
    """Delete the stored bundles that no version refers to."""
    used = {_bundle_path(folder, digest) for digest in versions.named()}
    for path in set(folder.glob("sha256-*.tar.gz")) - used:
        remove_path(path)


def _bundle_path(folder: Path, digest: str) -> Path:
    return folder / f"{digest.replace(':', '-', 1)}.tar.gz"
