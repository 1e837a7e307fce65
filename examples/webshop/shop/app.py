"""The web application:  uvicorn shop.app:app"""

from fastapi import Depends, FastAPI
from fastapi.staticfiles import StaticFiles
from sqlalchemy import select

from . import login, support
from .database import Order, SessionDep
from .settings import ROOT

app = FastAPI(lifespan=support.lifespan)
app.include_router(support.router)
app.mount("/aip", support.routes)
app.include_router(login.router)


@app.get("/account")
def account(user: login.SignedIn, session: SessionDep) -> dict[str, object]:
    orders = session.scalars(select(Order).filter_by(user_id=user.id).order_by(Order.id))
    rows = [
        f"{order.id}: {order.item}, {order.refunded_usd} of {order.price_usd} USD refunded"
        for order in orders
    ]
    return {"name": user.full_name, "is_staff": user.is_staff, "orders": rows}


@app.delete("/account", dependencies=[Depends(support.erase_chats)])
def delete_account(user: login.SignedIn, session: SessionDep) -> None:
    session.delete(user)
    session.commit()


app.mount("/", StaticFiles(directory=ROOT / "shop" / "static", html=True))
