"""Lets type checkers resolve `aip.rehearsals`. At run time that name is an alias of `aip.orchestration.rehearsals`."""

from .orchestration.rehearsals import report, violations

__all__ = ["report", "violations"]
