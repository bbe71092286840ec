"""The transactional outbox. Add `"echomq.contrib.django.outbox"` to `INSTALLED_APPS`, and run `manage.py migrate`."""
