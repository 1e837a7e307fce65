"""OPA's errors: their HTTP status, their code, and the shape of their body.

status   code                 cause
400      invalid_parameter    the request is invalid; for modules and queries, each problem is listed with its location
401      unauthorized         the token is missing or wrong
404      resource_not_found   the policy or document does not exist
404      resource_conflict    the path to be written goes through a non-object value
408      invalid_parameter    the body did not arrive in time
413      invalid_parameter    the request is too large (OPA answers 400, but proxies understand 413)
429      invalid_parameter    one client exceeded the rate limit (OPA has no such limit)
500      internal_error       the evaluation failed, for example because a function failed or rules conflict
503      internal_error       too many requests are queued, or the evaluation took too long
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from ...errors import AIPError

INVALID = "invalid_parameter"
NOT_FOUND = "resource_not_found"
CONFLICT = "resource_conflict"
UNAUTHORIZED = "unauthorized"
INTERNAL = "internal_error"
COMPILING = "error(s) occurred while compiling module(s)"
EVALUATING = "error(s) occurred while evaluating query"
PARSING = "error(s) occurred while parsing query"


@dataclass(frozen=True, slots=True)
class Problem:
    """One problem in a module or query, with its location."""

    code: str
    message: str
    file: str = ""
    row: int = 0
    col: int = 0

    def body(self) -> dict[str, Any]:
        fields = asdict(self)
        return {
            "code": self.code,
            "message": self.message,
            "location": {name: fields[name] for name in ("file", "row", "col")},
        }


class Rejected(AIPError):
    """A request to `aip policy serve` ended in one of OPA's errors."""

    code = "opa.rejected"

    def __init__(self, status: int, opa_code: str, message: str, problems: Sequence[Problem] = ()) -> None:
        super().__init__(message, status=status, opa_code=opa_code)
        self.status = status
        self.opa_code = opa_code
        self.problems = tuple(problems)

    def body(self) -> dict[str, Any]:
        body: dict[str, Any] = {"code": self.opa_code, "message": self.message}
        if self.problems:
            body["errors"] = [problem.body() for problem in self.problems]
        return body


def invalid(message: str, problems: Sequence[Problem] = ()) -> Rejected:
    return Rejected(400, INVALID, message, problems)


def not_found(message: str) -> Rejected:
    return Rejected(404, NOT_FOUND, f"storage_not_found_error: {message}")
