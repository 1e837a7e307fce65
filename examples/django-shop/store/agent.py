import django
from django.apps import apps
from django.db import transaction

import aip

if not apps.ready:  # `aip plan check` and Ray import this module without manage.py.
    django.setup()

from . import bank
from .models import Complaint, Order


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, once_per="order_id", approval=aip.Approval("role:approver"))
    def refund(self, order_id: str, ctx: aip.Context) -> str:
        """Pay an order back."""
        orders = Order.objects.filter(id=order_id, user=ctx.principal.id_in("store"), is_refunded=False)
        with transaction.atomic():
            if (order := orders.select_for_update().first()) is None:
                raise aip.EffectFailed(f"the customer has no order {order_id} that could be refunded")
            orders.update(is_refunded=True)
            receipt = bank.pay(order.id, order.price_usd)  # It comes last, so only the commit can still fail.
        return f"refunded {order_id} with the receipt {receipt}"


class Clerk(aip.Agent):
    @aip.capability
    def review(self, complaint_id: int) -> str:
        complaint = Complaint.objects.get(id=complaint_id)
        complaint.verdict = "ask for a refund" if complaint.order.is_delivered else "wait for the delivery"
        complaint.save(update_fields=["verdict"])
        return complaint.verdict

    @aip.capability
    async def note_delivery(self, event: dict) -> int:
        return await Order.objects.filter(id=event["data"]["order"]).aupdate(is_delivered=True)
