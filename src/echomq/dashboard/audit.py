"""Records the dashboard's actions in the audit log."""

from collections.abc import Mapping
from contextlib import AbstractContextManager

from starlette.requests import Request

from echomq.app import EchoMQ, state_of
from echomq.features.audit.entries import Actor, Outcome, acting_as


def as_user(request: Request) -> AbstractContextManager[None]:
    """Attribute the actions of a block to the user who made the request."""
    return acting_as(Actor("dashboard", request.state.user, request.client and request.client.host))


async def record(request: Request, action: str, target: Mapping[str, object], outcome: Outcome, message: str) -> None:
    """Log an action and store it on the server. A failure to store it is logged, not raised."""
    app: EchoMQ = request.state.app
    with as_user(request):
        # If denied actions were stored, a read-only user could push every other entry out of the log.
        await state_of(app).backend.aio.record_action(action, target, outcome, message, store=outcome != "denied")
