"""The module that `echomq worker` loads. It records confirmed completions, which no hook reports."""

import os
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from echomq.protocol import Completed, Completion
from echomq.queues.consumer_aio import AsyncConsumerClient
from tests.chaos.application import SETTINGS_VARIABLE, Application, Settings
from tests.chaos.history import Attempt, Confirmed
from tests.chaos.sabotage import SABOTAGES

_application = Application(msgspec.json.decode(os.environ[SETTINGS_VARIABLE], type=Settings))
_original = AsyncConsumerClient.complete_recorded
app = _application.app


async def _complete_recorded(self: AsyncConsumerClient, items: Sequence[Completion], *args: Any, **kwargs: Any) -> Any:
    sent_at = time.time()
    verdicts = await _original(self, items, *args, **kwargs)
    _application.history.append(
        *(
            Confirmed(Attempt(str(item.job_id), item.token, os.getpid()), sent_at, at=time.time())
            for item, verdict in zip(items, verdicts, strict=True)
            if isinstance(verdict, Completed)
        )
    )
    return verdicts


AsyncConsumerClient.complete_recorded = _complete_recorded  # type: ignore[method-assign]
if _application.settings.sabotage:
    SABOTAGES[_application.settings.sabotage]()
