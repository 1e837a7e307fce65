import django

import aip

django.setup()  # The agent's process is not started by manage.py.

from .models import Order  # noqa: E402


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:approver", exclude_requester=True))
    def refund(self, order_id: str, ctx: aip.Context) -> str:
        """Pay an order back."""
        orders = Order.objects.filter(id=order_id, user=ctx.principal.id_in("store"), is_refunded=False)
        if not orders.update(is_refunded=True):
            raise aip.EffectFailed(f"the customer has no order {order_id} that could be refunded")
        return f"refunded {order_id}"
