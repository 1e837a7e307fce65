"""Create the table in which `aip.transaction` commits a receipt with each refund."""

from alembic import op

from aip.agent.transactions import receipts_sql

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    op.execute(receipts_sql())


def downgrade() -> None:
    op.drop_table("aip_receipts")
