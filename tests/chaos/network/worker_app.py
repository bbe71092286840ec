"""The module that `echomq worker` loads."""

from tests.chaos.network.application import Application, observer
from tests.chaos.outbox import Outbox

app = Application().app
Outbox(observer.directory).install(app)
