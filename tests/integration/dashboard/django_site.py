"""A Django project with the default middleware and the dashboard. This module is also its settings and URLs."""

# ruff: noqa: PLC0415 - Django must be set up first

import os
from functools import cache
from typing import Any

SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = __name__
STATIC_URL = "/static/"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"], "ATOMIC_REQUESTS": True}
}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")),
    "echomq.contrib.django",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]


@cache
def __getattr__(name: str) -> Any:
    """Build the URLs once the apps are loaded."""
    if name != "urlpatterns":
        raise AttributeError(name)
    from django.contrib import admin
    from django.contrib.auth.views import LoginView
    from django.urls import path

    from echomq.contrib.django.dashboard import dashboard_urls

    return [
        path("admin/", admin.site.urls),
        path("login/", LoginView.as_view(template_name="admin/login.html")),
        path("ops/echomq/", dashboard_urls()),
        path("permissions/", dashboard_urls(view_permission="auth.view_group", change_permission="auth.change_group")),
        path("view/", dashboard_urls(view_permission="auth.view_group")),
        path("change/", dashboard_urls(change_permission="auth.change_group")),
        path("custom/", dashboard_urls(auth=lambda request: request.headers.get("X-User"))),
    ]


def create_users() -> None:
    """Create the database. Every password is `secret`."""
    from django.contrib.auth.models import Permission, User
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    User.objects.create_superuser("root", password="secret")
    User.objects.create_user("customer", password="secret")
    for name, permissions in {"staff": [], "viewer": ["view_group"], "operator": ["change_group"]}.items():
        user = User.objects.create_user(name, password="secret", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))


def preloaded_application() -> Any:
    """Return the WSGI application after it has served the dashboard, so that gunicorn forks a running event loop."""
    from django.core.wsgi import get_wsgi_application
    from django.test import Client

    application = get_wsgi_application()
    assert Client().get("/custom/audit", headers={"Host": "127.0.0.1", "X-User": "warm-up"}).status_code == 200
    return application
