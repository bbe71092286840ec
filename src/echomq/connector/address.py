"""Addresses: a URL taken apart once, at the edge.

    valkey://[user[:password]@]host[:port][/db]      redis:// is the same
    valkeys://…                                      with TLS; rediss:// is the same
    unix://[user[:password]@]/path/of/socket[?db=n]

Options after `?`: `db`; with TLS also `ca_file`, `cert_file`, `key_file` and `verify` (`full`, the default; `ca` checks
the certificate but not the host name; `none` checks nothing). User, password and path are percent-decoded. An address
never shows its password. A user without a password logs in with an empty one: the server takes it of who needs none.

The TLS settings of an address as a context of the `ssl` module.

What a failure to connect probably means where it looks like TLS on one side only: ends of sentences for a person.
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
    """How to protect a link. Files are paths of PEM files; without `ca_file` the system's authorities are trusted."""

    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    verify: str = "full"


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """Where a server is and who we are there. Either `unix_path` is set, or `host` and `port` are."""

    host: str = ""
    port: int = 0
    unix_path: str | None = None
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    database: int = 0
    tls: TlsConfig | None = None

    def __str__(self) -> str:
        """Return the address as a URL, without the password."""
        who = "" if self.username is None else f"{self.username}@"
        if self.unix_path is not None:
            database = f"?db={self.database}" if self.database else ""
            return f"unix://{who}{self.unix_path}{database}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        scheme = "valkey" if self.tls is None else "valkeys"
        return f"{scheme}://{who}{host}:{self.port}/{self.database}"


def parse_address(url: str) -> Address:
    """Take a URL apart. Raises `InvalidOptionError`, whose text shows no more of the URL than is safe."""
    if not isinstance(url, str):
        raise InvalidOptionError("url", url, "an address as text, such as valkey://host:6379")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        # The reason would quote what stands where the port should, which may be half a password.
        raise InvalidOptionError("url", "…", "scheme://user:password@host:port/db, special characters as %xx") from None
    scheme = parts.scheme
    if scheme in _UNSUPPORTED_SCHEMES:
        raise InvalidOptionError("url", f"{scheme}://…", "a single server (Sentinel and Cluster addresses come later)")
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
    """Return the error of an address without a scheme, or of one with another; it shows nothing that may be secret."""
    kinds = "valkey://, valkeys:// (TLS), redis://, rediss:// or unix://"
    if "://" in url:
        return InvalidOptionError("url", f"{scheme}://…", f"{kinds}, as in valkey://localhost:6379")
    is_plain = url and "@" not in url and not url.startswith(("/", "."))
    meant = (
        f"valkey://{url}"
        if is_plain
        else "unix:///run/valkey.sock"
        if url[:1] in "/." and url
        else "valkey://localhost:6379"
    )
    return InvalidOptionError(
        "url", url if is_plain or not url else "…", f"an address that begins with {kinds}, as in {meant}"
    )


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
        raise InvalidOptionError("url", f"{parts.scheme}://…", "each option after ? once")
    if parts.fragment:
        raise InvalidOptionError("url", f"{parts.scheme}://…", "no # (write %23 for one in a password)")
    return query


def _parse_database(path: str, option: str | None) -> int:
    if path and option is not None:
        raise InvalidOptionError("db", option, "the database as a path or as ?db=, not both")
    text = path or option or "0"
    if not (text.isascii() and text.isdigit()) or len(text) > 9:
        raise InvalidOptionError("db", text, "a whole number from 0 on")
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
        raise InvalidOptionError("key_file", tls.key_file, "a key together with its cert_file")
    return tls


def _reject_unknown_options(query: dict[str, str]) -> None:
    for name in query:
        raise InvalidOptionError("url", f"…?{name}=", "db; with TLS also ca_file, cert_file, key_file and verify")


def _unquote_optional(text: str | None) -> str | None:
    return unquote(text) if text else None


def tls_context(tls: TlsConfig) -> ssl.SSLContext:
    """Return a client context. Raises `InvalidOptionError` for a file that cannot be used. Reads files, so make it once."""
    try:
        context = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=tls.ca_file)
        if tls.cert_file is not None:
            context.load_cert_chain(tls.cert_file, tls.key_file)
    except (OSError, ssl.SSLError) as error:
        raise InvalidOptionError("tls", tls, f"readable PEM files that belong together ({error})") from error
    if tls.verify != "full":
        context.check_hostname = False
    if tls.verify == "none":
        context.verify_mode = ssl.CERT_NONE
    return context


_NO_TLS_HINT: Final = "; perhaps that port speaks no TLS: then the address begins with valkey://"
_TLS_HINT: Final = "; perhaps that port speaks TLS: then the address begins with valkeys://"

_NOT_TLS_REASONS: Final = frozenset(
    {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
)
"""The reasons of OpenSSL for bytes that are no TLS at all."""


def timeout_hint(address: Address) -> str:
    """Return what it means that a connection is not made in time: a plain server waits for more of a handshake."""
    return "" if address.tls is None else _NO_TLS_HINT


def tls_error_hint(error: Exception) -> str:
    """Return what it means that the handshake failed so."""
    return _NO_TLS_HINT if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS_REASONS else ""


def no_reply_hint(address: Address) -> str:
    """Return what it means that the peer ended a connection without a word, after our greeting."""
    return _TLS_HINT if address.tls is None and address.unix_path is None else ""
