"""Alembic's entry point. It compares only the default schema, so `--autogenerate` leaves AIP's own schema alone."""

from alembic import context
from shop.database import Base, engine

with engine.connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata)
    with context.begin_transaction():
        context.run_migrations()
