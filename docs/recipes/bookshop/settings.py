"""The site's settings. The last five are those of the manual's page on Django."""

import os
from pathlib import Path

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "bookshop"
OUTBOX = Path(os.environ["OUTBOX"])  # This directory stands in for a mail server.
INSTALLED_APPS = ["django.contrib.sessions"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]

CACHES = {"default": {"BACKEND": "peernode.django.Cache"}}
SESSION_ENGINE = "peernode.django"
MIDDLEWARE = ["peernode.django.ReadYourWrites", *MIDDLEWARE]
INSTALLED_APPS = [*INSTALLED_APPS, "peernode.django"]
TASKS = {"default": {"BACKEND": "peernode.django.TaskBackend"}}
