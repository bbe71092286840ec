"""Finds out whether a queue's server accepts writes, after an error has put that in doubt.

A worker whose writes keep failing reports that it is not ready (see `write_failures.py`). An idle worker may have
nothing more to write, so without these test writes it would not notice whether the server has recovered.
"""

import asyncio
from typing import Final

from echomq.engine.session.session import Session
from echomq.engine.worker.service import Service
from echomq.engine.worker.write_failures import WriteFailures
from echomq.errors import EchoMQError
from echomq.protocol.keys import QueueKeys

_PROBE_INTERVAL_S: Final = 1.0


class WriteProbe(Service):
    """Sends test writes to a queue's server while its writes are in doubt. A healthy worker sends none."""

    def __init__(self, keys: QueueKeys, writes: WriteFailures, session: Session) -> None:
        super().__init__("write probe")
        self._keys = keys
        self._writes = writes
        self._session = session

    async def _serve(self) -> None:
        while not self.is_stopping:
            await self._writes.needs_probe.wait()
            await asyncio.sleep(_PROBE_INTERVAL_S)
            try:
                await self._session.aprobe(self._keys)
            except EchoMQError as error:
                self._writes.record_probe(error)
            else:
                self._writes.record_probe(None)
