"""Makes plans from goals, and compares and simulates plans before they run."""

from .capabilities import Capabilities, capabilities_of, capabilities_of_registry
from .difference import Difference, difference, runs_again
from .history import Measured, measure
from .make import MadePlan, NoMethod, make
from .methods import Method, MethodsInvalid, parse_methods
from .proposal import ProposalInvalid, answer_schema, propose
from .simulate import weights

__all__ = [
    "Capabilities",
    "Difference",
    "MadePlan",
    "Measured",
    "Method",
    "MethodsInvalid",
    "NoMethod",
    "ProposalInvalid",
    "answer_schema",
    "capabilities_of",
    "capabilities_of_registry",
    "difference",
    "make",
    "measure",
    "parse_methods",
    "propose",
    "runs_again",
    "weights",
]
