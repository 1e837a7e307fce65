"""The shop's tables, and a session for each request."""

import hashlib
import uuid
from collections.abc import Iterator
from datetime import datetime
from typing import Annotated, Any

from fastapi import Depends
from sqlalchemy import DateTime, ForeignKey, Text, create_engine, orm, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from .settings import settings

# Behind PgBouncer, the next transaction may run in a session that lacks a prepared statement.
engine = create_engine(settings.database_url, pool_pre_ping=True, connect_args={"prepare_threshold": None})
Session = sessionmaker(engine, expire_on_commit=False)


def get_session() -> Iterator[orm.Session]:
    with Session() as session:
        yield session


SessionDep = Annotated[orm.Session, Depends(get_session)]


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)
    username: Mapped[str] = mapped_column(unique=True)
    full_name: Mapped[str]
    is_staff: Mapped[bool]
    salt: Mapped[bytes]
    password_hash: Mapped[bytes]

    def hash_of(self, password: str) -> bytes:
        return hashlib.scrypt(password.encode(), salt=self.salt, n=2**14, r=8, p=5)


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[str] = mapped_column(primary_key=True)
    # An order stays in the books after its buyer has deleted the account.
    user_id: Mapped[uuid.UUID | None] = mapped_column(ForeignKey("users.id", ondelete="SET NULL"), index=True)
    item: Mapped[str]
    price_usd: Mapped[int]
    refunded_usd: Mapped[int] = mapped_column(default=0)


class Receipt(Base):
    """`aip.transaction` commits one of these rows with each write. The model keeps Alembic from dropping the table."""

    __tablename__ = "aip_receipts"

    id: Mapped[str] = mapped_column(Text, primary_key=True)
    arguments: Mapped[str] = mapped_column(Text)
    result: Mapped[bytes | None]
    created_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))


def order_facts(request: dict[str, Any]) -> dict[str, str] | None:
    """Describe the order of a refund, for the member of staff who decides on it."""
    if request["capability"] != "refund" or not request["arguments"]:
        return None
    with Session() as session:
        if (order := session.get(Order, str(request["arguments"].get("order_id")))) is None:
            return {"Order": "There is no such order."}
        buyer = session.scalar(select(User.full_name).filter_by(id=order.user_id)) or "A former customer"
        warning = "" if str(order.user_id) == request["user_id"] else ", who is not the person who asks"
        amount = f"{order.price_usd} USD, of which {order.refunded_usd} are refunded"
        return {"Item": order.item, "Amount": amount, "Buyer": buyer + warning}
