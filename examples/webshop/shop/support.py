"""The glue between the shop and AIP: customers chat, and staff use the console."""

from contextlib import asynccontextmanager

from fastapi import APIRouter, Depends, HTTPException, responses

import aip

from .database import order_facts
from .login import SignedIn, Staff, check_metrics_token, current_user_id, full_names
from .settings import ROOT, settings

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
