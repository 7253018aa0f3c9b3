"""Django: notes shared by all workers.

    python examples/django_app.py runserver
    curl -X PUT --data 'buy milk' http://127.0.0.1:8000/notes/today

In a larger project, define `client` in a module that the views import. It is thread-safe, and a
forking server such as gunicorn can preload it.
"""

import sys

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
client = SyncClient()  # uses RAFTKV_ENDPOINTS, or `raftkv local`


def notes(request: HttpRequest, name: str) -> HttpResponse:
    if request.method == "PUT":
        return JsonResponse({"version": client.put(f"notes/{name}", request.body).version})
    item = client.get(f"notes/{name}")
    return HttpResponse(item.value) if item else HttpResponse(status=404)


urlpatterns = [path("notes/<name>", notes)]

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
