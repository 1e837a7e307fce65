"""The glue between the shop and AIP: customers chat, and staff use the console."""

from contextlib import asynccontextmanager

from fastapi import APIRouter, Depends, HTTPException, responses
from sqlalchemy import select

import aip

from .database import Order, Session, User
from .login import SignedIn, Staff, check_metrics_token, current_user_id, full_names
from .settings import ROOT, settings


def order_facts(request: dict) -> dict[str, str] | None:
    if request["capability"] != "refund" or not request["arguments"]:
        return None
    with Session() as session:
        if (order := session.get(Order, str(request["arguments"].get("order_id")))) is None:
            return {"Order": "There is no such order."}
        buyer = session.scalar(select(User.full_name).filter_by(id=order.user_id)) or "A former customer"
        warning = "" if str(order.user_id) == request["user_id"] else ", who is not the person who asks"
        amount = f"{order.price_usd} USD, of which {order.refunded_usd} are refunded"
        return {"Item": order.item, "Amount": amount, "Buyer": buyer + warning}


platform = aip.connect(lazy=True)
routes = aip.routes(
    app="shop",
    user=current_user_id,
    agents=["webshop.support"],
    console=True,
    names=full_names,
    facts=order_facts,
)
router = APIRouter()


@asynccontextmanager
async def lifespan(app):
    url, key = settings.database_url, settings.agents_key
    async with aip.embed(ROOT / "plan.yaml", database=url, database_key=key, required=False):
        yield


@router.post("/console-link")
def console_link(staff: Staff) -> str:
    return platform.console_link(staff.id, app="shop", role="approver", reads_conversations=True)


@router.post("/logout")
def end_console_session(user: SignedIn) -> None:
    if user.is_staff:
        platform.console_sign_out(user.id, app="shop")


@router.get("/metrics", dependencies=[Depends(check_metrics_token)])
def metrics() -> responses.PlainTextResponse:
    return responses.PlainTextResponse(platform.prometheus_text())


def erase_chats(user: SignedIn) -> None:
    if platform.erase(user.id, app="shop", reason="account deleted")["kept"]:
        raise HTTPException(409, "Some of your data needs a check first. Please ask our staff.")
