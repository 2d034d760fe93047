from django.core.signing import Signer
from django.http import FileResponse, HttpResponse
from django.shortcuts import get_object_or_404
from django.urls import path

from .models import Document


def upload(request):
    file = request.FILES["file"]
    Document.objects.create(name=file.name, file=file, signature=Signer().sign(file.name))
    return HttpResponse(status=201)


def document(request, pk):
    found = get_object_or_404(Document, pk=pk)
    if request.method == "DELETE":
        found.delete()
        found.file.delete(save=False)
        return HttpResponse(status=204)
    return FileResponse(found.file, filename=Signer().unsign(found.signature))


urlpatterns = [path("documents", upload), path("documents/<int:pk>", document)]
