"""Encrypts the messages that kombu's Redis transport carries, such as events, remote control and `rpc://` results.

An encrypted message is a valid kombu message whose body is the ciphertext of the original. Only its route and its
priority stay readable. Tasks do not pass through here: they are jobs, which echomq encrypts itself.

While keys are being rolled out, a process can receive a message whose key it lacks. It puts a queued message back for
another process, and skips a broadcast. A message that cannot be decrypted for any other reason is discarded.
"""

import logging
import math
import time
from queue import Empty
from typing import Any, Final

from kombu.transport import redis
from kombu.utils import json

from echomq._utils.errors import MissingKeyError
from echomq.contrib.celery.jobs import RawMessage
from echomq.serialization.encryption import NO_OWNER, Keyring, undecrypted_error

_LOG: Final = logging.getLogger("echomq.celery")
_CONTENT_TYPE: Final = "application/x-echomq-encrypted"
_FIELD: Final = b"kombu message"
_STORED_FORM: Final = "echomq_stored_form"
_PUT_BACK_PAUSE_S: Final = 0.1
_LOG_INTERVAL_S: Final = 60


class _Message(redis.Channel.Message):  # type: ignore[misc]
    def __init__(self, payload: RawMessage, *args: Any, **kwargs: Any) -> None:
        super().__init__(payload, *args, **kwargs)
        # kombu keeps `_raw` on the server until the message is acknowledged, so `_raw` must be the encrypted form.
        self._raw = payload.get(_STORED_FORM, payload)


class EncryptingChannel(redis.Channel):  # type: ignore[misc]
    """Encrypts what it sends if the application does, and receives both plain and encrypted messages."""

    Message = _Message

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._warned_at: dict[str, float] = {}
        super().__init__(*args, **kwargs)

    @property
    def _keyring(self) -> Keyring:
        keyring: Keyring = self.connection.app.registry.keyring
        return keyring

    def basic_consume(self, queue: str, *args: Any, **kwargs: Any) -> None:
        """Consume the messages of a queue that this process can read."""
        super().basic_consume(queue, *args, **kwargs)
        callbacks = self.connection._callbacks  # noqa: SLF001 - shared by kombu's transport and its channels
        deliver = callbacks[queue]

        def decrypt_and_deliver(stored: RawMessage) -> None:
            if (message := self._decrypt(stored, queue)) is not None:
                deliver(message)
            elif queue not in self._fanout_queues:
                # The unreadable message may have been put back. If it counted as a delivery each time, `drain_events`
                # would never time out.
                raise Empty

        callbacks[queue] = decrypt_and_deliver

    def _get(self, queue: str) -> RawMessage:
        if (message := self._decrypt(super()._get(queue), queue)) is None:
            raise Empty
        return message

    def _put(self, queue: str, message: RawMessage, **kwargs: Any) -> None:
        super()._put(queue, self._encrypt(message), **kwargs)

    def _put_fanout(self, exchange: str, message: RawMessage, routing_key: str, **kwargs: Any) -> None:
        super()._put_fanout(exchange, self._encrypt(message), routing_key, **kwargs)

    def _encrypt(self, message: RawMessage) -> RawMessage:
        if not self._keyring.encrypts or message.get("content-type") == _CONTENT_TYPE:
            return message
        properties = message["properties"]
        return {
            "body": self._keyring.seal(json.dumps(message).encode(), _FIELD, NO_OWNER),
            "content-type": _CONTENT_TYPE,
            "content-encoding": "utf-8",
            "headers": {},
            "properties": {name: properties.get(name) for name in ("delivery_info", "delivery_tag", "priority")},
        }

    def _decrypt(self, stored: RawMessage, queue: str) -> RawMessage | None:
        """Return the plain message, or None if it cannot be read and has been put back, skipped or discarded."""
        if stored.get("content-type") != _CONTENT_TYPE:
            if self._keyring.expects_encryption:
                self._warn("A message of queue %s is not encrypted. Its sender lacks the keys or the transport.", queue)
            return stored
        if isinstance(opened := self._keyring.open(stored["body"], _FIELD, NO_OWNER), bytes):
            message: RawMessage = json.loads(opened)
            # kombu marks a redelivery in the outer message's headers and `delivery_info`, so copy both.
            message["headers"] |= stored["headers"]
            message["properties"]["delivery_info"] = stored["properties"]["delivery_info"]
            return message | {_STORED_FORM: stored}
        if not isinstance(error := undecrypted_error(None, opened, "message"), MissingKeyError):
            _LOG.error("Discarding a message from queue %s. %s", queue, error)
            return None
        is_queued = queue not in self._fanout_queues
        if is_queued:
            self._put(queue, stored)  # At the back of the queue, so that it does not hold up readable messages.
            time.sleep(_PUT_BACK_PAUSE_S)  # Otherwise a consumer would spin on it.
        self._warn("%s queue %s. %s", "Leaving messages in" if is_queued else "Skipping messages of", queue, error)
        return None

    def _warn(self, message: str, *args: object) -> None:
        """Log each kind of warning at most once per interval."""
        if time.monotonic() - self._warned_at.get(message, -math.inf) >= _LOG_INTERVAL_S:
            self._warned_at[message] = time.monotonic()
            _LOG.warning(message, *args)
