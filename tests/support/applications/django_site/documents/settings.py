from pathlib import Path

SECRET_KEY = Path(".env").read_text().strip().removeprefix("SECRET_KEY=")
MEDIA_ROOT = Path("media").absolute()
FILE_UPLOAD_MAX_MEMORY_SIZE = 500_000  # Django writes a larger upload to a temporary file, and then moves it
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "documents"]
ROOT_URLCONF = "documents.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "NAME": "django", "USER": "django"}
}
LOGGING = {"version": 1, "handlers": {"stderr": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["stderr"]}}
