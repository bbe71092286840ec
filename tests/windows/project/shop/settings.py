SECRET_KEY = "test"
INSTALLED_APPS = ["echomq.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
