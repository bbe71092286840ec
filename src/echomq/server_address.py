"""Where the server is: the address given, or that of the embedded server, which is started or joined on first use."""

from collections.abc import Mapping
from pathlib import Path

from echomq.drivers.address import parse_address
from echomq.drivers.aside import run_in_thread
from echomq.embedded import EmbeddedServer, acquire, default_state_dir
from echomq.errors import ClosedError
from echomq.forks import ForkSafeLock

__all__ = ["ServerAddress", "closed"]


def closed() -> ClosedError:
    """Return what every use of a closed application raises."""
    return ClosedError(
        "this EchoMQ was closed: enter it again (`async with app:`, in plain code `with app:`), or let one such block"
        " hold all that uses it"
    )


class ServerAddress:
    """An address that may have to be made first. Safe to use from several threads."""

    def __init__(self, url: str | None, *, home: Path | None, environ: Mapping[str, str]) -> None:
        self._url = url
        self._home = home
        self._environ = environ
        self._embedded: EmbeddedServer | None = None
        self._is_closed = False
        self._lock = ForkSafeLock()

    def __str__(self) -> str:
        """Return which server it is, for a person, without the password."""
        if self._url is None:
            return f"the embedded server in {self._home or default_state_dir(self._environ)}"
        return str(parse_address(self._url))

    @property
    def url(self) -> str | None:
        """The address that was given. None: the embedded server's is used."""
        return self._url

    def resolve(self) -> str:
        """Return the URL; start or join the embedded server first when no address was given. May block for seconds.

        Raises `EmbeddedUnavailableError` or `EmbeddedServerError`, and `ClosedError` after `close`.
        """
        if self._url is not None:
            return self._url
        with self._lock:
            if self._is_closed:  # whoever began to resolve before a close must not hold a share after it
                raise closed()
            if self._embedded is None:
                self._embedded = acquire(self._home or default_state_dir(self._environ))
            return self._embedded.url

    async def resolved(self) -> str:
        """Do as `resolve` beside an event loop. An address that was given is there at once."""
        return self._url if self._url is not None else await run_in_thread(self.resolve)

    def revive(self) -> bool:
        """Start the embedded server again if it is gone, and say whether this program uses it. May block for seconds.

        The server's keeper starts it again when it dies; this is for when the keeper was killed too. Raises
        `EmbeddedUnavailableError` or `EmbeddedServerError`.
        """
        with self._lock:
            if self._embedded is None or self._is_closed:
                return False
            share, self._embedded = self._embedded, acquire(self._embedded.state_dir)
            share.close()
            return True

    async def revived(self) -> bool:
        """Do as `revive` beside an event loop. With an address that was given there is nothing to do."""
        return self._url is None and await run_in_thread(self.revive)

    def reopen(self) -> None:
        """Let it be resolved again after `close`."""
        with self._lock:
            self._is_closed = False

    def close(self) -> None:
        """Leave the embedded server, which stops when nobody uses it any more. Safe to repeat.

        Waits for another thread that is just starting or joining it.
        """
        with self._lock:
            self._is_closed = True
            embedded, self._embedded = self._embedded, None
        if embedded is not None:
            embedded.close()
