"""The public names of `aip.orchestration.rehearsals`."""

from .orchestration.rehearsals import report, violations

__all__ = ["report", "violations"]
