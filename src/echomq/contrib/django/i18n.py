"""Start every job in the project's default language and time zone."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.utils import timezone, translation

from echomq.engine.tasks.context import Context
from echomq.engine.tasks.middleware import Middleware


class LocaleMiddleware(Middleware):
    """Deactivates what a job would inherit from the code that started its worker, such as a test or an import.

    Nothing has to be restored, because the job has its own copy of the context variables.
    """

    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        """Return to `LANGUAGE_CODE` and `TIME_ZONE`."""
        translation.deactivate()
        timezone.deactivate()
        yield
