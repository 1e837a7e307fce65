"""The cell of a rehearsal. `aip/orchestration/rehearsals/__init__.py` lists the other parts of rehearsals."""

from .confinement import Confinement, Rehearser

__all__ = ["Confinement", "Rehearser"]  # Stored runs import `Rehearser` from this package.
