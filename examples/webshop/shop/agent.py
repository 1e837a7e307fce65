"""The support agent. Its tools use the shop's own tables, and reach only the orders of the signed-in user."""

from sqlalchemy import orm, select, update

import aip

from .database import Order, Session


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support. A member of staff approves each refund."

    @aip.capability
    def orders(self, ctx: aip.Context) -> list[str]:
        """List the customer's orders."""
        with Session() as session:
            orders = session.scalars(select(Order).filter_by(user_id=ctx.principal.id_in("shop")))
            return [f"{order.id}: a {order.item} for {order.price_usd} USD" for order in orders]

    @aip.capability(durable=True, once_per="order_id", approval=aip.Approval("role:approver"))
    async def refund(self, order_id: str, ctx: aip.Context) -> str:
        """Pay an order back."""
        return await ctx.effect("book-refund", self.book_refund, order_id, ctx.principal.id_in("shop"))

    @aip.transaction(Session)
    def book_refund(self, session: orm.Session, order_id: str, user_id: str) -> str:
        unrefunded = update(Order).filter_by(id=order_id, user_id=user_id, refunded_usd=0)
        usd = session.scalar(unrefunded.values(refunded_usd=Order.price_usd).returning(Order.price_usd))
        if usd is None:
            raise aip.EffectFailed(f"the customer has no order {order_id} that could be refunded")
        return f"refunded {usd} USD for {order_id}"
