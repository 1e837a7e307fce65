"""An insurer's back office: a model reads each claim, a fraud model scores it, and the bank pays it once."""

import json
import math
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Literal

import bank
from pydantic import BaseModel, Field

import aip

RISK_MAX = 0.8


class Claim(BaseModel):
    """A row of the table."""

    id: str
    customer: str
    account: str
    usd: Decimal = Field(gt=0, decimal_places=2)
    insured_since: date
    happened: date
    description: str


class Cover(BaseModel):
    kind: Literal["water", "fire", "theft", "storm", "not covered"]


class Outcome(BaseModel):
    decision: Literal["paid", "not covered", "suspect"]
    kind: str
    risk: float
    transfer: str = ""


@aip.resource
def fraud_model() -> dict[str, float]:
    """The weights of a logistic model. Load your own ONNX or scikit-learn file here."""
    weights: dict[str, float] = json.loads(Path(__file__).with_name("fraud.json").read_text())
    return weights


def risk_of(claim: Claim, weights: dict[str, float]) -> float:
    features = {
        "bias": 1,
        "log_usd": math.log(claim.usd),
        "log_days_insured": math.log(max((claim.happened - claim.insured_since).days, 1)),
        "is_round": claim.usd % 500 == 0,
    }
    return round(1 / (1 + math.exp(-sum(weights[name] * value for name, value in features.items()))), 2)


class Triage(aip.LLMAgent):
    model, reentrant = "reader", True
    instructions = "A home policy covers damage by water, fire, theft and storm, but not wear or loss. Classify the claim."
    output = Cover


class Payer(aip.Agent):
    reentrant = True

    @aip.capability(
        effect=True,
        once_per="claim",
        verify="find_transfer",
        approval=aip.Approval("role:operator", when="cents > 500000", question="Pay this large claim?"),
    )
    def pay(self, claim: str, account: str, cents: int, ledger: str) -> str:
        """Transfer the amount of a claim."""
        try:
            return bank.transfer(Path(ledger), claim, account, cents)
        except bank.Closed:
            raise aip.Outage("bank", retry_after_s=5) from None

    def find_transfer(
        self, claim: str, account: str, cents: int, ledger: str
    ) -> aip.Happened | aip.NotHappened:
        try:
            transfer = bank.find(Path(ledger), claim)
        except bank.Closed:
            raise aip.Outage("bank") from None
        return aip.Happened(transfer) if transfer else aip.NotHappened(after_s=10)


class Adjuster(aip.Agent):
    reentrant = True

    @aip.capability(durable=True)
    async def settle(self, claim: Claim, ledger: str, ctx: aip.Context) -> Outcome:
        cover = Cover.model_validate(await ctx.call("triage", "ask", {"prompt": claim.description}))
        risk = risk_of(claim, await fraud_model.get())
        if cover.kind == "not covered":
            return Outcome(decision="not covered", kind=cover.kind, risk=risk)
        if risk > RISK_MAX:
            return Outcome(decision="suspect", kind=cover.kind, risk=risk)
        payment = {
            "claim": claim.id,
            "account": claim.account,
            "cents": int(claim.usd * 100),
            "ledger": ledger,
        }
        return Outcome(
            decision="paid", kind=cover.kind, risk=risk, transfer=await ctx.call("payer", "pay", payment)
        )
