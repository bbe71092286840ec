"""Findings: can it be reached, what is there, is it of our protocol, and do the clocks agree.

Findings: does the server keep what it is given. Eviction, persistence, and whether it takes writes at all.

Findings: has the server room for more programs, and does it do work that nobody needs.
"""

import re
from typing import Final

from echomq.cli.doctor.snapshot import Facts, Finding, Permission, ServerSnapshot, join_words, note, ok, problem
from echomq.errors import (
    AuthenticationError,
    EchoMQError,
    EmbeddedServerError,
    EmbeddedUnavailableError,
    HandshakeError,
)

__all__ = [
    "NEARLY",
    "TESTED_SERVERS",
    "check_clients",
    "check_clock",
    "check_cluster",
    "check_connection",
    "check_memory",
    "check_notifications",
    "check_persistence",
    "check_role",
    "check_server",
    "check_version",
    "connection_failure",
    "product",
]


TESTED_SERVERS: Final = ("Valkey 9.1", "Valkey 8.1", "Redis 7.0")
"""The servers that the tests run on; docs/operating.md names the same."""

FAR_MS: Final = 5.0
CLOCKS_MS: Final = 1000

_OLDEST: Final = (7, 0)
_NUMBERS: Final = re.compile(r"(\d+)\.(\d+)")


def connection_failure(name: str, error: EchoMQError) -> Finding:
    """Return the finding that no connection stands. Its text is the error's, which has no password."""
    where = "" if name in str(error) else f" to {name}"
    return problem("connection", f"No connection{where}: {error}.", *_advice(error), error=type(error).__name__)


def _advice(error: EchoMQError) -> tuple[str, ...]:
    match error:
        case EmbeddedUnavailableError() | EmbeddedServerError():
            return ()  # it says itself what to do
        case AuthenticationError():
            return (
                "name and password stand in the address: valkey://user:password@host:port/db, special signs as %xx",
            )
        case HandshakeError():
            return (
                "give the user the rights that `echomq docs wire` lists, and see that the server has that database",
            )
        case _:
            return (
                "see that a server runs there, that it listens on that address, and that nothing stands between",
                "without an address (no --url, no ECHOMQ_URL) echomq starts a private server by itself",
            )


def check_connection(told: ServerSnapshot) -> Finding:
    """Return how the server was reached and how long a round trip takes."""
    tls, took_ms = told.location.address.tls, told.round_trip_ms
    name = told.location.name[:1].upper() + told.location.name[1:] if told.location.is_embedded else told.location.name
    says = f"{name} answers {_way(told)}, and a round trip takes {took_ms:.2f} ms."
    facts: Facts = {"round_trip_ms": round(took_ms, 3), "tls": tls is not None, "user": told.user}
    if tls is not None and tls.verify == "none":
        says += " Its certificate is not checked, so whoever stands between can read and change everything."
        todo = "leave `verify=none` out of the address; name the authority with `ca_file=` if it is your own"
        return note("connection", says, todo, **facts)
    if took_ms >= FAR_MS:
        says += " Each step of a job is at least one of them."
        todo = "run workers near the server, or give them more `concurrency` to fill the wait"
        return note("connection", says, todo, **facts)
    return ok("connection", says, **facts)


def _way(told: ServerSnapshot) -> str:
    address = told.location.address
    if address.unix_path is not None:
        return "on its unix socket"
    return "without TLS" if address.tls is None else "over TLS"


def product(told: ServerSnapshot) -> tuple[str, str | None]:
    """Return the server's product and version. INFO tells a Valkey also where it is told to call itself Redis."""
    if "valkey_version" in told.info:
        return "Valkey", told.info["valkey_version"]
    name = told.hello.get("server") or "redis"
    version = told.hello.get("version") or told.info.get("redis_version")
    return {"valkey": "Valkey", "redis": "Redis"}.get(name, name), version


def check_server(told: ServerSnapshot) -> Finding:
    """Return which server that is, and what it lacks."""
    name, version = product(told)
    says = f"It is {name} {version or 'of an unknown version'} and speaks RESP{told.resp}."
    facts: Facts = {"product": name, "version": version, "resp": told.resp}
    remarks: list[str] = []
    if not any(f"{name} {version}.".startswith(f"{tested}.") for tested in TESTED_SERVERS):
        remarks.append(f"The tests of echomq run on {join_words(TESTED_SERVERS)}, not on this one.")
    if _is_older(version):
        remarks.append("It is older than 7.0, and may not have all that echomq needs.")
    if told.resp == 2:
        remarks.append("With RESP2 nobody can subscribe, and the module is not used.")
    if told.permissions.for_command("hpttl") is Permission.ABSENT:
        remarks.append("It has no TTLs of fields: a `lock` of another speaker counts only while its job runs.")
    return note("server", " ".join([says, *remarks]), **facts) if remarks else ok("server", says, **facts)


def _is_older(version: str | None) -> bool:
    found = _NUMBERS.match(version or "")
    return found is not None and (int(found[1]), int(found[2])) < _OLDEST


def check_version(told: ServerSnapshot) -> Finding:
    """Return whether the deployment's version is one that this echomq accepts (protocol 3.2)."""
    if told.version is None:
        says = "The deployment has no version yet, and none could be written here: whoever may write first sets it."
        return note("version", says, version=None)
    found = told.version.decode("utf-8", "replace")
    if told.is_accepted:
        return ok("version", f"The deployment is {found}, which this echomq accepts.", version=found)
    return problem(
        "version",
        f"The deployment says {found!r} in {{emq}}:version, and this echomq accepts"
        f" {', '.join(told.accepted_versions)}: its programs are refused here.",
        "use a matching echomq, or set `accepted_versions` if you know that they agree",
        version=found,
    )


def check_clock(told: ServerSnapshot) -> Finding | None:
    """Return whether the clocks agree. Leases and due times are the server's alone; ids are minted by ours."""
    ahead = told.clock_ahead_ms
    if ahead is None:
        return None
    if abs(ahead) < CLOCKS_MS:
        return ok("clock", f"The clocks of the server and of this machine differ by {abs(ahead)} ms.", ahead_ms=ahead)
    return note(
        "clock",
        f"The server's clock is {abs(ahead) / 1000:,.1f} s {'ahead of' if ahead > 0 else 'behind'} this machine's."
        " Leases and due times go by the server's; jobs run in the order of their ids, which go by the clocks of those"
        " who add them.",
        "let both follow a time server (NTP)",
        ahead_ms=ahead,
    )


NEARLY = 0.9
"""From which part of a limit on it is mentioned."""


def check_memory(told: ServerSnapshot) -> Finding | None:
    """Return whether a full server throws jobs away, and how full it is."""
    policy, most, used = told.info.get("maxmemory_policy"), told.info_int("maxmemory"), told.info_int("used_memory")
    if policy is None or most is None or used is None:
        return None
    evicted = told.info_int("evicted_keys")
    facts: Facts = {"policy": policy, "maxmemory_bytes": most, "used_bytes": used, "evicted_keys": evicted}
    if policy != "noeviction":
        return _evicting(policy, facts, has_limit=most > 0, evicted=evicted or 0)
    if not most:
        return ok(
            "memory", "There is no limit of memory, so nothing is thrown away (maxmemory 0, noeviction).", **facts
        )
    full = f"{used:,} of {most:,} bytes are used"
    todo = "let workers empty the queues, or raise `maxmemory`"
    if used >= most:
        return problem("memory", f"The server is full: {full}. New jobs are refused with ServerFull.", todo, **facts)
    says = f"{full}. A full server refuses new jobs (ServerFull) and loses none (maxmemory-policy noeviction)."
    return note("memory", says, todo, **facts) if used >= most * NEARLY else ok("memory", says, **facts)


def _evicting(policy: str, facts: Facts, *, has_limit: bool, evicted: int) -> Finding:
    todo = "CONFIG SET maxmemory-policy noeviction, and the same in valkey.conf"
    so_far = f" It has thrown away {evicted:,} keys since its start." if evicted else ""
    if policy.startswith("volatile-"):
        says = f"A full server throws away kept results before their time (maxmemory-policy {policy}); jobs stay."
        return note("memory", says + so_far, todo, **facts)
    if has_limit:
        says = f"A full server throws away jobs, lanes and leases without an error (maxmemory-policy {policy})."
        return problem("memory", says + so_far, todo, **facts)
    says = f"Once `maxmemory` is set, a full server throws away jobs (maxmemory-policy {policy})."
    return note("memory", says + so_far, todo, **facts)


def check_persistence(told: ServerSnapshot) -> Finding | None:
    """Return what a crash or a restart of the server costs."""
    logs, saves = told.info.get("aof_enabled") == "1", told.config.get("save")
    if "aof_enabled" not in told.info:
        return None
    facts: Facts = {"appendonly": logs, "appendfsync": told.config.get("appendfsync"), "save": saves}
    failing = _failing(told, "aof_last_write_status" if logs else "rdb_last_bgsave_status")
    if failing and (logs or saves):
        says = f"The server cannot write to its disk ({failing} is err), and may refuse writes (MISCONF)."
        todo = "see its log: the disk may be full, or the directory closed to it"
        return problem("persistence", says, todo, **facts)
    return _logged(told, facts) if logs else _unlogged(saves, facts)


def _failing(told: ServerSnapshot, name: str) -> str | None:
    return name if told.info.get(name) == "err" else None


def _logged(told: ServerSnapshot, facts: Facts) -> Finding:
    match told.config.get("appendfsync"):
        case "always":
            says = "Every write is on disk before it is answered (appendonly yes, appendfsync always)."
        case "everysec":
            says = "Every write is logged, and a crash of the machine costs about a second (appendfsync everysec)."
        case "no":
            says = "Every write is logged, and a crash of the machine costs up to about 30 s (appendfsync no)."
            return note("persistence", says, "CONFIG SET appendfsync everysec, and the same in valkey.conf", **facts)
        case _:
            says = "Every write is logged (appendonly yes)."
    return ok("persistence", says, **facts)


def _unlogged(saves: str | None, facts: Facts) -> Finding:
    todo = "CONFIG SET appendonly yes, and the same in valkey.conf"
    if saves == "":
        says = "The server keeps nothing on disk: after a restart all queues are empty (appendonly no, save '')."
        return problem("persistence", says, todo, **facts)
    last = "the last snapshot, if there is one" if saves is None else f"the last snapshot (save {saves})"
    says = f"Writes are not logged: a crash loses all that came after {last} (appendonly no)."
    return note("persistence", says, todo, **facts)


def check_role(told: ServerSnapshot) -> Finding | None:
    """Return whether the server takes writes."""
    found = told.info.get("role") or told.hello.get("role")
    if found is None:
        return None
    if found == "master":
        return _primary(told)
    host, port = told.info.get("master_host"), told.info.get("master_port")
    where = f" ({host}:{port})" if host else ""
    says = "It is a replica, which takes no writes: jobs can neither be added nor run here."
    nothing: Facts = {"replicas": None, "replicas_in_step": None, "min_replicas_to_write": None}
    return problem("role", says, f"give the address of its primary{where}", role="replica", **nothing)


def _primary(told: ServerSnapshot) -> Finding:
    """Return whether a primary takes writes, which it may want enough replicas for."""
    count, good, least = told.info_int("connected_slaves"), told.info_int("min_slaves_good_slaves"), _least(told)
    facts: Facts = {"role": "primary", "replicas": count, "replicas_in_step": good, "min_replicas_to_write": least}
    says = f"It is a primary{'' if count is None else f' with {_replicas(count)}'}"
    if "INFO" in told.rejected_commands and least != 0:
        return ok("role", f"{says}. Whether it wants replicas before it takes writes may not be asked.", **facts)
    if good is None or least == 0:  # the server counts those in step only where it wants some
        return ok("role", f"{says}, and takes writes.", **facts)
    wants = "some" if least is None else f"{least:,}"
    says += f". It takes writes only while {wants} of them follow closely (min-replicas-to-write), and {good:,} do"
    if good < (least or 1):
        says += ": it refuses every write (NOREPLICAS), so jobs can neither be added nor run."
        todo = "bring its replicas back, or CONFIG SET min-replicas-to-write to as many as there are"
        return problem("role", says, todo, **facts)
    if least is None:
        return note("role", f"{says}. How many it wants may not be asked (CONFIG GET).", **facts)
    return ok("role", f"{says}.", **facts)


def _least(told: ServerSnapshot) -> int | None:
    text = told.config.get("min-replicas-to-write", "")
    return int(text) if text.isascii() and text.isdigit() else None


def _replicas(count: int) -> str:
    return f"{count} replica{'' if count == 1 else 's'}"


def check_cluster(told: ServerSnapshot) -> Finding | None:
    """Return what it means that the server is a node of a cluster; nothing where it is none."""
    if told.hello.get("mode") != "cluster":
        return None
    size = told.cluster.get("cluster_size")
    if size == "1":
        return note("cluster", "It is a cluster of one node, which serves all queues.", nodes=1)
    says = "It is a node of a cluster, and echomq asks this one only: queues that lie on others are refused (MOVED)."
    todo = "use a server that is no cluster, with replicas for its safety"
    return problem("cluster", says, todo, nodes=int(size) if size and size.isdigit() else None)


def check_clients(told: ServerSnapshot) -> Finding | None:
    """Return how many connections the server has room for."""
    used, most = told.info_int("connected_clients"), told.info_int("maxclients")
    if used is None or most is None:
        return None
    refused = told.info_int("rejected_connections")
    facts: Facts = {"connected": used, "maxclients": most, "refused": refused}
    says = f"{used:,} of {most:,} connections are in use."
    if used >= most * NEARLY:
        says += " When all are, programs and workers that come are refused; a worker takes three."
        return note("clients", says, "raise `maxclients`, or end what is not needed", **facts)
    if refused:
        says += f" {refused:,} were refused since the server's start, when all were."
        return note("clients", says, "raise `maxclients` if that may happen again", **facts)
    return ok("clients", says, **facts)


def check_notifications(told: ServerSnapshot) -> Finding | None:
    """Return whether the server publishes what happens to keys, which echomq does not need."""
    events = told.config.get("notify-keyspace-events")
    if events is None:
        return None
    if not events:
        return ok("notifications", "Notifications of keys are off, and echomq needs none.", events=events)
    says = f"Notifications of keys are on (notify-keyspace-events {events}). echomq needs none, and every step pays."
    todo = "CONFIG SET notify-keyspace-events '', unless another program listens to them"
    return note("notifications", says, todo, events=events)
