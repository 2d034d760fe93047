from django.db import models


class Document(models.Model):
    name = models.TextField()
    file = models.FileField(upload_to="documents/%Y/%m/%d/%H%M%S")  # a new folder every second
    signature = models.TextField()  # valid only with the SECRET_KEY of the upload

    def __str__(self):
        return self.name
