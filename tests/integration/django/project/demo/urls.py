from django.db import transaction
from django.http import HttpResponse, JsonResponse
from django.urls import path

from demo import standard  # noqa: F401 - workers find these tasks through the URLconf
from demo.tasks import write


@transaction.atomic
def sync_view(request):
    write.enqueue("view")
    transaction.set_rollback("rollback" in request.GET)
    return HttpResponse()


async def async_view(request):
    await write.aenqueue("view")
    return HttpResponse()


async def blocking_view(request):
    return JsonResponse({"job": write.enqueue("view").job_id})


urlpatterns = [path("sync/", sync_view), path("async/", async_view), path("blocking/", blocking_view)]
