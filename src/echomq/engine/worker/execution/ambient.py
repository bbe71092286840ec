"""Gives each attempt its own decimal context and Flask application context.

Each job runs in a copy of the worker's context variables. That copy is shallow, so all jobs would share an object that
the import has stored in one. With a shared Flask context, for example, they would share Flask-SQLAlchemy's session.
"""

import sys
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

_LIFESPAN_APP: Final[ContextVar[Any]] = ContextVar("echomq_flask_app", default=None)


def copy_decimal_context() -> None:
    """Replace the current decimal context with a copy, so that a change of its precision affects no other job."""
    if (decimal := sys.modules.get("decimal")) is not None:
        decimal.setcontext(decimal.getcontext().copy())


def find_flask_app() -> Any:
    """Return the Flask application whose context the import or a lifespan has pushed, or None."""
    if (flask := sys.modules.get("flask.globals")) is None:
        return None
    if (app := _LIFESPAN_APP.get()) is not None:
        return app
    # Another thread may still be importing Flask.
    current_app = getattr(flask, "current_app", None)
    return current_app._get_current_object() if current_app else None  # noqa: SLF001 - documented by Flask


def adopt_flask_app(app: Any) -> None:
    """Take over the result of `find_flask_app` from the thread of a sync lifespan."""
    if app is not None:
        _LIFESPAN_APP.set(app)


def new_flask_context() -> AbstractContextManager[object]:
    """Return a new context of the application that `find_flask_app` finds. Its exit runs the teardown functions."""
    return nullcontext() if (app := find_flask_app()) is None else app.app_context()
