"""The web application:  uvicorn shop.app:app"""

import logging
import os
from pathlib import Path

from fastapi import FastAPI, Request
from fastapi.responses import FileResponse, JSONResponse
from sqlalchemy import select
from starlette.middleware.sessions import SessionMiddleware

from aip.errors import AIPError

from . import login, support
from .database import Order, Session

app = FastAPI()
app.add_middleware(SessionMiddleware, secret_key=os.environ["SECRET_KEY"], same_site="strict")
app.include_router(login.router)
app.include_router(support.router)


@app.exception_handler(AIPError)
def support_failed(request: Request, error: AIPError) -> JSONResponse:
    logging.getLogger("shop").warning("support: %s", error)
    if error.retryable:
        return JSONResponse({"detail": "Support is away for a moment."}, 503)
    return JSONResponse({"detail": "Support has refused this request."}, 400)


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.get("/account")
def account(user: login.SignedIn) -> dict[str, object]:
    with Session() as session:
        orders = session.scalars(select(Order).filter_by(user_id=user.id))
        rows = [
            f"{order.id}: {order.item}, {order.refunded_usd} of {order.price_usd} USD refunded"
            for order in orders
        ]
    return {"name": user.name, "is_staff": user.is_staff, "orders": rows}
