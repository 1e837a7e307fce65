"""The shop's pages. A browser gets HTML, and a program gets the same data as JSON."""

import logging
from collections.abc import Callable, Mapping
from functools import wraps
from uuid import uuid4

from django.contrib.auth.decorators import login_required, permission_required
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_POST

from aip.errors import AIPError, DeadlineExceeded, NotFound, Undelivered

from .models import Complaint, Order
from .support import platform, send_for_review

View = Callable[[HttpRequest], HttpResponse]


def respond(request: HttpRequest, template: str, data: dict, status: int = 200) -> HttpResponse:
    if request.get_preferred_type(["application/json", "text/html"]) == "text/html":
        return render(request, template, {**data, "key": uuid4().hex}, status=status)
    return JsonResponse(data, status=status)


def uses_agents(view: View) -> View:
    """Answer with a plain sentence if AIP refuses a request or is away."""

    @wraps(view)
    def guarded(request: HttpRequest) -> HttpResponse:
        try:
            return view(request)
        except NotFound:
            raise Http404 from None
        except AIPError as error:
            logging.getLogger(__name__).warning("%s: %s", request.path, error)
            if isinstance(error, Undelivered | DeadlineExceeded):
                return respond(request, "base.html", {"problem": "Support is away for a moment."}, 503)
            return respond(request, "base.html", {"problem": "Support cannot take this request."}, 400)

    return guarded


@login_required
def orders(request: HttpRequest) -> HttpResponse:
    rows = Order.objects.filter(user=request.user).order_by("id")
    return respond(request, "orders.html", {"orders": list(rows.values())})


@require_POST
@login_required
def complain(request: HttpRequest) -> HttpResponse:
    order = get_object_or_404(Order, id=request.POST["order"], user=request.user)
    with transaction.atomic():
        complaint = Complaint.objects.create(order=order, photo=request.FILES["photo"])
        transaction.on_commit(lambda: send_for_review(complaint.id), robust=True)
    return redirect("/")


@login_required
@uses_agents
def chat(request: HttpRequest) -> HttpResponse:
    chat, form = platform.as_user(request.user.pk, app="store").chat, request.POST
    conversation = request.GET.get("conversation", "")
    end: Mapping[str, object] = {}
    if request.method == "POST":
        conversation, key = form.get("conversation", ""), form.get("key", "")
        turn = chat.send(form["text"], agent="store.support", conversation=conversation, key=key)
        conversation = turn["conversation"]
        *_, end = chat.events(conversation, turn["turn"])
    turns = chat.conversation(conversation)["turns"] if conversation else []
    return respond(request, "chat.html", {"conversation": conversation, "turns": turns, **end})


@permission_required("store.change_order", raise_exception=True)
@uses_agents
def approvals(request: HttpRequest) -> HttpResponse:
    staff = platform.as_user(request.user.pk, app="store", role="approver")
    if request.method == "POST":
        staff.decide_approval(request.POST["id"], request.POST["decision"] == "approve")
    waiting = {"approvals": staff.approvals(), "doubts": staff.effects_in_doubt()}
    return respond(request, "approvals.html", waiting)


@require_POST
@permission_required("store.change_order", raise_exception=True)
@uses_agents
def resolve(request: HttpRequest) -> HttpResponse:
    staff, form = platform.as_user(request.user.pk, app="store", role="approver"), request.POST
    for doubt in staff.effects_in_doubt(id=form["id"]):
        if form["decision"] == "paid":
            # The tool does not run again, so its row is changed here. That is rolled back if a colleague has resolved first.
            order_id, receipt = doubt["arguments"]["order_id"], form["receipt"]
            with transaction.atomic():
                Order.objects.filter(id=order_id).update(is_refunded=True)
                staff.resolve_effect(doubt["id"], True, f"refunded {order_id} with the receipt {receipt}")
        elif form["decision"] == "unpaid":
            staff.resolve_effect(doubt["id"], False)
    return redirect("/approvals")
