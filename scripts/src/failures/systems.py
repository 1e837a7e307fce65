"""The declarations of a system under test, of its application, and of the changes that are made to that."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path

APPS = Path(__file__).with_name("apps")
# Pairs of an old text and a new one. A change is made in the source, so that a system which hashes its code sees it.
Edits = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Host:
    """A system that is ready for trials. Its functions get a trial's folder, whose name is unique and fits a database."""

    python: Path
    versions: Mapping[str, str]
    variables: Callable[[Path], Mapping[str, str]] = lambda _: {}  # It is called once for a trial.
    kill: Callable[[Path], None] = lambda _: None  # It kills the processes outside the door's group.


@dataclass(frozen=True, slots=True)
class System:
    name: str  # For `--system`.
    title: str
    family: str  # The systems of one family run the same programs.
    host: Callable[[Path], AbstractContextManager[Host]]  # It gets a folder, and may raise `PeerFailed`.
    is_peer: bool = False
    jobs_max: int | None = None


@dataclass(frozen=True, slots=True)
class Cure:
    """A system's documented remedy for one scenario."""

    text: str
    edits: Edits = ()  # They are made before the first start.
    release: Edits | None = None  # It is deployed in place of the scenario's release.
    keeps_old_process: bool = False  # The old release runs on beside the new one.
    is_own_code: bool = False  # The application builds the remedy itself.


@dataclass(frozen=True, slots=True)
class Program:
    """An application for one family of systems. Its maps have the numbers of scenarios as keys."""

    family: str
    name: str
    files: Sequence[str]  # They lie in `apps/`, and the door imports the first.
    releases: Mapping[str, Edits] = field(default_factory=dict)  # By the names that scenarios deploy.
    cures: Mapping[int, Cure] = field(default_factory=dict)
    own_code: Mapping[int, str] = field(default_factory=dict)  # The features that it had to build itself.
    edits: Edits = ()  # They are made in every trial, before all others.
    # The cures that replace those in `cures` on one system of the family, by its name.
    cures_on: Mapping[str, Mapping[int, Cure]] = field(default_factory=dict)

    def sources(self, edits: Edits) -> dict[str, str]:
        """Return the text of each file after the edits, each of which replaces all occurrences."""
        texts = {name: (APPS / name).read_text() for name in self.files}
        for old, new in (*self.edits, *edits):
            if not any(old in text for text in texts.values()):
                raise ValueError(f"an edit does not fit {self.files[0]}, which lacks {old!r}")
            texts = {name: text.replace(old, new) for name, text in texts.items()}
        return texts
