"""URL parsing and TLS configuration.

    valkey://[user[:password]@]host[:port][/db]     alias: redis://
    valkeys://[user[:password]@]host[:port][/db]    TLS; alias: rediss://
    unix://[user[:password]@]/path/to/socket[?db=n]

The query string accepts `db` and, with TLS, the fields of `TlsConfig`. The username, password and path are
percent-decoded. Passwords never appear in string representations or error messages.
"""

import ssl
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from echomq.errors import InvalidOptionError

__all__ = ["Address", "TlsConfig", "no_reply_hint", "parse_address", "timeout_hint", "tls_context", "tls_error_hint"]


_TCP_SCHEMES = frozenset({"valkey", "redis"})
_TLS_SCHEMES = frozenset({"valkeys", "rediss"})
_UNSUPPORTED_SCHEMES = frozenset({"sentinel", "sentinels", "cluster", "clusters"})
_VERIFY_MODES = ("full", "ca", "none")
_DEFAULT_PORT = 6379


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsConfig:
    """TLS settings. All files are in PEM format.

    Attributes:
        ca_file: Trusted certificate authorities. Defaults to those of the system.
        cert_file: The client certificate.
        key_file: The private key for `cert_file`.
        verify: `full` checks the certificate and hostname, `ca` only the certificate, and `none` neither.
    """

    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    verify: str = "full"


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A server location with credentials. Has either `unix_path`, or `host` and `port`."""

    host: str = ""
    port: int = 0
    unix_path: str | None = None
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    database: int = 0
    tls: TlsConfig | None = None

    def __str__(self) -> str:
        """Return the address as a URL, without the password."""
        user = "" if self.username is None else f"{self.username}@"
        if self.unix_path is not None:
            database = f"?db={self.database}" if self.database else ""
            return f"unix://{user}{self.unix_path}{database}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        scheme = "valkey" if self.tls is None else "valkeys"
        return f"{scheme}://{user}{host}:{self.port}/{self.database}"


def parse_address(url: str) -> Address:
    """Parse a URL, or raise `InvalidOptionError`."""
    if not isinstance(url, str):
        raise InvalidOptionError("url", url, "a string such as valkey://host:6379")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        # The ValueError quotes the invalid port, which may be part of a password.
        raise InvalidOptionError(
            "url", "…", "scheme://user:password@host:port/db with special characters percent-encoded"
        ) from None
    scheme = parts.scheme
    if scheme in _UNSUPPORTED_SCHEMES:
        raise InvalidOptionError(
            "url", f"{scheme}://…", "a standalone server (Sentinel and Cluster are not supported yet)"
        )
    query = _parse_query(parts)
    if scheme == "unix":
        return _parse_unix(parts, query)
    if scheme not in _TCP_SCHEMES | _TLS_SCHEMES:
        raise _unknown_scheme(url, scheme)
    return Address(
        host=unquote(parts.hostname or "127.0.0.1"),
        port=_DEFAULT_PORT if port is None else port,
        username=_unquote_optional(parts.username),
        password=_unquote_optional(parts.password),
        database=_parse_database(parts.path.strip("/"), query.pop("db", None)),
        tls=_parse_tls(scheme, query),
    )


def _unknown_scheme(url: str, scheme: str) -> InvalidOptionError:
    """Return the error for a missing or unknown scheme, redacting anything that could be a password."""
    shown, example = "…" if url else "", "valkey://localhost:6379"
    if "://" in url:
        shown = f"{scheme}://…"
    elif url.startswith(("/", ".")):
        example = "unix:///run/valkey.sock"
    elif url and "@" not in url:
        shown, example = url, f"valkey://{url}"
    schemes = "valkey://, valkeys:// (TLS), redis://, rediss:// or unix://"
    return InvalidOptionError("url", shown, f"a {schemes} URL, as in {example}")


def _parse_unix(parts: SplitResult, query: dict[str, str]) -> Address:
    database = _parse_database("", query.pop("db", None))
    path = unquote(parts.path)
    if not path.strip("/") or parts.hostname is not None:
        raise InvalidOptionError("url", "unix://…", "an absolute path after unix://, as in unix:///run/valkey.sock")
    _reject_unknown_options(query)
    return Address(
        unix_path=path,
        username=_unquote_optional(parts.username),
        password=_unquote_optional(parts.password),
        database=database,
    )


def _parse_query(parts: SplitResult) -> dict[str, str]:
    pairs = parse_qsl(parts.query, keep_blank_values=True)
    query = dict(pairs)
    if len(query) != len(pairs):
        raise InvalidOptionError("url", f"{parts.scheme}://…", "free of repeated query parameters")
    if parts.fragment:
        raise InvalidOptionError("url", f"{parts.scheme}://…", "free of '#' (write %23 in a password)")
    return query


def _parse_database(path: str, option: str | None) -> int:
    if path and option is not None:
        raise InvalidOptionError("db", option, "given in either the path or the query string")
    text = path or option or "0"
    if not (text.isascii() and text.isdigit()) or len(text) > 9:
        raise InvalidOptionError("db", text, "a non-negative integer")
    return int(text)


def _parse_tls(scheme: str, query: dict[str, str]) -> TlsConfig | None:
    if scheme in _TCP_SCHEMES:
        _reject_unknown_options(query)
        return None
    tls = TlsConfig(
        ca_file=query.pop("ca_file", None),
        cert_file=query.pop("cert_file", None),
        key_file=query.pop("key_file", None),
        verify=query.pop("verify", "full"),
    )
    _reject_unknown_options(query)
    if tls.verify not in _VERIFY_MODES:
        raise InvalidOptionError("verify", tls.verify, f"one of {', '.join(_VERIFY_MODES)}")
    if tls.key_file is not None and tls.cert_file is None:
        raise InvalidOptionError("key_file", tls.key_file, "used together with cert_file")
    return tls


def _reject_unknown_options(query: dict[str, str]) -> None:
    for name in query:
        raise InvalidOptionError(
            "url", f"…?{name}=", "limited to the parameters db and, with TLS, ca_file, cert_file, key_file and verify"
        )


def _unquote_optional(text: str | None) -> str | None:
    return unquote(text) if text else None


def tls_context(tls: TlsConfig) -> ssl.SSLContext:
    """Load the certificates into a client context, or raise `InvalidOptionError`. Callers should cache the result."""
    try:
        context = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=tls.ca_file)
        if tls.cert_file is not None:
            context.load_cert_chain(tls.cert_file, tls.key_file)
    except (OSError, ssl.SSLError) as error:
        raise InvalidOptionError("tls", tls, f"a matching set of readable PEM files ({error})") from error
    if tls.verify != "full":
        context.check_hostname = False
    if tls.verify == "none":
        context.verify_mode = ssl.CERT_NONE
    return context


_NO_TLS_HINT: Final = "; if this port does not use TLS, connect with valkey://"
_TLS_HINT: Final = "; if this port requires TLS, connect with valkeys://"

_NOT_TLS_REASONS: Final = frozenset(
    {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
)
"""OpenSSL reason codes for a peer that does not use TLS."""


def timeout_hint(address: Address) -> str:
    """Return a message suffix for a connect timeout. A non-TLS server never replies to a TLS handshake."""
    return "" if address.tls is None else _NO_TLS_HINT


def tls_error_hint(error: Exception) -> str:
    """Return a message suffix for a failed TLS handshake."""
    return _NO_TLS_HINT if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS_REASONS else ""


def no_reply_hint(address: Address) -> str:
    """Return a message suffix for a server that disconnected without replying, as a TLS server does on plaintext."""
    return _TLS_HINT if address.tls is None and address.unix_path is None else ""
