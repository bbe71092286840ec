"""Finds out whether a queue's server accepts writes, for `write_failures.py`."""

import asyncio
from typing import Final

from echomq.engine.session.session import Session
from echomq.engine.worker.service import Service
from echomq.engine.worker.write_failures import WriteFailures
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.results.calls import get_result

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
            self._writes.record_probe(await self._try_write())

    async def _try_write(self) -> EchoMQError | None:
        session, keys = self._session, self._keys
        if session.is_simulated:
            return None
        try:
            # The key does not exist. Like a worker's other writes, a deletion is allowed on a full server.
            await session.aio.command("DEL", keys.barrier, key=keys.barrier)
            if session.durability.level != "memory":  # Unlike a raw command, any call waits for the disk or replicas.
                await session.aio.writer.run(get_result(keys, JobId.from_snowflake(0)))
        except EchoMQError as error:
            return error
        return None
