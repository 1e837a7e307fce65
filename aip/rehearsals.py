"""The public import path of rehearsal reports, for type checkers. At run time it is `aip.orchestration.rehearsals`."""

from .orchestration.rehearsals import report, violations

__all__ = ["report", "violations"]
