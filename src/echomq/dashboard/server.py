"""Run a web application in the foreground, with uvicorn, for commands such as `echomq dashboard`."""

import errno
import ipaddress
import signal
import socket
from collections.abc import Callable
from typing import Final

import uvicorn
from starlette.responses import RedirectResponse
from starlette.routing import Mount, Route, Router
from starlette.types import ASGIApp

from echomq.errors import InvalidOptionError

_MAX_PORT: Final = 65_535
_SHUTDOWN_TIMEOUT_S: Final = 5


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Port 0 picks a free one.

    Raises:
        InvalidOptionError: The host or port is invalid.
        OSError: The address cannot be used. The message is meant for the user.
    """
    if not 0 <= port <= _MAX_PORT:
        raise InvalidOptionError("--port", port, f"between 0 and {_MAX_PORT}")
    try:
        found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        raise InvalidOptionError("--host", host, "an address of this machine, such as 127.0.0.1 or 0.0.0.0") from None
    # Prefer an IPv4 address.
    family, *_, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    try:
        listener = socket.create_server(address, family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise OSError(f"port {port} is already in use; choose another with --port") from None
        raise OSError(f"cannot listen on {host} port {port}: {error.strerror}") from None
    # Accepted connections inherit TCP_NODELAY. asyncio would not set the option itself, because it only does so for a
    # socket that was created with IPPROTO_TCP.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def is_loopback(listener: socket.socket) -> bool:
    """Return whether only this machine can connect."""
    return ipaddress.ip_address(listener.getsockname()[0]).is_loopback


def local_url(listener: socket.socket) -> str:
    """Return a URL, without a trailing slash, at which a browser on this machine reaches the socket."""
    host, port = listener.getsockname()[:2]
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - not a bind
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def mount(app: ASGIApp, prefix: str) -> ASGIApp:
    """Return an application that serves `app` under `prefix`, which is empty or has no trailing slash."""
    if not prefix:
        return app
    redirect = RedirectResponse(f"{prefix}/")
    return Router([Mount(prefix, app), Route(prefix, redirect), Route("/", redirect)], redirect_slashes=False)


def serve(app: ASGIApp, listener: socket.socket, on_ready: Callable[[], None] = lambda: None) -> None:
    """Serve `app`, including its lifespan, until SIGINT or SIGTERM. Call this from the main thread.

    Args:
        app: The application.
        listener: The socket from `listen`.
        on_ready: Called once a signal would result in a graceful shutdown.
    """
    config = uvicorn.Config(
        app,
        log_config=None,
        log_level="warning",
        access_log=False,
        proxy_headers=False,  # By default uvicorn believes any local process. See `trusted_proxies`.
        server_header=False,
        ws="none",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    server = uvicorn.Server(config)
    # After its shutdown, uvicorn raises the signal again for the previous handler. Install a harmless handler first,
    # because stopping a server is not a failure.
    previous = {number: signal.signal(number, server.handle_exit) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        on_ready()
        server.run([listener])
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
