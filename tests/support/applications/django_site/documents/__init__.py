"""A Django application that keeps documents in MEDIA_ROOT. It runs in the folder that has `media` and `.env`."""
