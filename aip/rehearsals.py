"""The public path to rehearsal reports, for type checkers. An import of it gives `aip.orchestration.rehearsals` itself."""

from .orchestration.rehearsals import report, violations

__all__ = ["report", "violations"]
