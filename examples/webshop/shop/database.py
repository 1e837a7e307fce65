"""The shop's tables. `python -m shop.database` creates them, with sample accounts and orders."""

import hashlib
import os
import secrets
from datetime import datetime

from dotenv import load_dotenv
from sqlalchemy import DateTime, ForeignKey, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

load_dotenv()
engine = create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
Session = sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    is_staff: Mapped[bool]
    salt: Mapped[bytes]
    password_hash: Mapped[bytes]

    def hash_of(self, password: str) -> bytes:
        return hashlib.scrypt(password.encode(), salt=self.salt, n=2**14, r=8, p=5)


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[str] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey("users.id"))
    item: Mapped[str]
    price_usd: Mapped[int]
    refunded_usd: Mapped[int] = mapped_column(default=0)


class Receipt(Base):
    """`aip.transaction` commits one of these rows with each write."""

    __tablename__ = "aip_receipts"

    id: Mapped[str] = mapped_column(primary_key=True)
    arguments: Mapped[str]
    result: Mapped[bytes | None]
    created_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))


def create_samples() -> None:
    Base.metadata.create_all(engine)
    with Session.begin() as session:
        if session.get(User, 1) is not None:
            return
        for name in ("customer", "clerk", "manager"):
            user = User(name=name, is_staff=name != "customer", salt=secrets.token_bytes(16))
            user.password_hash = user.hash_of("demo")
            session.add(user)
            session.flush()
        session.add(Order(id="A17", user_id=1, item="lamp", price_usd=80))
        session.add(Order(id="B4", user_id=2, item="mug", price_usd=12))


if __name__ == "__main__":
    create_samples()
    print("Sign in as customer, clerk or manager, with the password demo.")
