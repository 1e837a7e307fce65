from django.contrib.auth.decorators import login_required, permission_required
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

import aip

platform = aip.connect(lazy=True)


@require_POST
@login_required
def say(request: HttpRequest) -> JsonResponse:
    chat, form = platform.as_user(request.user.pk, app="store").chat, request.POST
    turn = chat.send(form["text"], agent="store.support", conversation=form.get("conversation", ""))
    *_, end = chat.events(turn["conversation"], turn["turn"])
    return JsonResponse({"conversation": turn["conversation"], **end})


@permission_required("store.change_order", raise_exception=True)
def approvals(request: HttpRequest) -> JsonResponse:
    approver = platform.as_user(request.user.pk, app="store", role="approver")
    if request.method == "POST":
        approver.decide_approval(request.POST["id"], request.POST["decision"] == "approve")
    return JsonResponse({"approvals": approver.approvals()})


urlpatterns = [path("chat", say), path("approvals", approvals)]
