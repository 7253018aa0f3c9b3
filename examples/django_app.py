"""Django: notes shared by all workers.

    python examples/django_app.py runserver
    curl -X PUT --data 'buy milk' http://127.0.0.1:8000/notes/today

The client is thread-safe, so all views share one. It is created on first use rather than at import,
so that a test can point it at another store first. Since it outlives a test, use the fixture
`raftkv_session_server`.
"""

import sys
from functools import cache

from django.conf import settings
from django.core.management import execute_from_command_line
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from raftkv.client import SyncClient

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    DEBUG=False,
    ROOT_URLCONF=__name__,
)


@cache
def store() -> SyncClient:
    return SyncClient()  # uses RAFTKV_ENDPOINTS, or `raftkv local`


def notes(request: HttpRequest, name: str) -> HttpResponse:
    if request.method == "PUT":
        return JsonResponse({"version": store().put(f"notes/{name}", request.body).version})
    item = store().get(f"notes/{name}")
    return HttpResponse(item.value) if item else HttpResponse(status=404)


urlpatterns = [path("notes/<name>", notes)]

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
