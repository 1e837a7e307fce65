"""Projects: the tenants of a platform, with their members, access keys, quotas, and shares of scarce slots.

This package has no actors. `actors/root/project_quotas.py` reads the state of the runs, and passes it to the classes here.
"""

from .fair_scheduler import FairScheduler, RunQueued
from .project import DEFAULT, AccessKey, KeyRefused, Project, Role
from .project_store import ProjectChange, ProjectStore
from .quota import Demand, LiveAgents, ProjectUsage, Quota, QuotaExceeded, SlotBid, Use

__all__ = [
    "DEFAULT",
    "AccessKey",
    "Demand",
    "FairScheduler",
    "KeyRefused",
    "LiveAgents",
    "Project",
    "ProjectChange",
    "ProjectStore",
    "ProjectUsage",
    "Quota",
    "QuotaExceeded",
    "Role",
    "RunQueued",
    "SlotBid",
    "Use",
]
