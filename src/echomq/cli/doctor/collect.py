"""Collect the `ServerSnapshot` that the checks of `echomq doctor` examine, using read-only commands.

No administrator permissions are required. If the server rejects a command, its data is left out of the snapshot.

The first half of the module reads HELLO, INFO, CONFIG and the like. The second half finds out what the user's ACL
allows. It passes *samples*, which are complete command lines such as `hget <key> x`, to the server's permission check
without running them.
"""

import platform
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import NoPermissionError
from echomq.cli.doctor.snapshot import (
    AclPermissions,
    BundledModule,
    LoadedModule,
    Permission,
    ServerLocation,
    ServerSnapshot,
)
from echomq.cli.permissions import DEPLOYMENT_PATTERN, SAMPLE_INVOCATIONS, Role
from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions, accepts_version
from echomq.connector.topology.base import as_map
from echomq.embedded.binaries import missing_module_reason, module_path
from echomq.errors import ServerError
from echomq.protocol.call import Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.ids import JobId
from echomq.protocol.keys import NODE_OWNERS_KEY, VERSION_KEY, QueueKeys
from echomq.protocol.sizes import split_batches

_CONFIG_SETTINGS: Final = (
    "appendfsync",
    "cluster-require-full-coverage",
    "enable-module-command",
    "hash-max-listpack-value",
    "min-replicas-to-write",
    "notify-keyspace-events",
    "save",
)
_INFO_SECTIONS: Final = ("server", "clients", "memory", "persistence", "stats", "replication", "commandstats")
_LATENCY_SAMPLES: Final = 7
_REPLICA_REPORT_WAIT_S: Final = 1.5  # A replica reports its offset once a second.


class CommandSender(Protocol):
    """A connection that can send raw commands."""

    def command(self, *parts: bytes | str | int) -> Reply:
        """Send a command and return its reply, raising `ServerError` for an error reply."""
        ...


@dataclass(slots=True)
class _Prober:
    """Sends commands and records error replies instead of raising them."""

    sender: CommandSender
    errors: dict[str, ServerError] = field(default_factory=dict)
    permissions: AclPermissions | None = None

    def send(self, command: str, *args: bytes | str | int) -> Reply:
        if self.permissions and self.permissions.for_command(command.lower().replace(" ", "|")) is Permission.DENIED:
            # The command is known to be denied. Sending it would add an entry to the ACL log, which operators alert on.
            self.errors[command] = NoPermissionError("NOPERM", operation=command)
            return None
        try:
            return self.sender.command(*command.split(), *args)
        except ServerError as error:
            self.errors[command] = error
            return None


def collect_snapshot(
    sender: CommandSender,
    location: ServerLocation,
    *,
    queue: str | None = None,
    namespace: str | None = None,
    role: Role = Role.WORKER,
    now_s: Callable[[], float] = SYSTEM_CLOCK.time,
) -> ServerSnapshot:
    """Query a server for everything the checks need.

    Args:
        sender: The connection to use.
        location: The server that `sender` is connected to.
        queue: The queue to check ACL permissions for. Defaults to a sample name. Its data is never read.
        namespace: The namespace of that queue.
        role: The role whose permissions the user needs.
        now_s: The local clock, in Unix seconds.

    Raises:
        EchoMQError: The connection was lost.
    """
    prober = _Prober(sender)
    hello = parse_map(prober.send("HELLO"))
    is_cluster = hello.get("mode") == b"cluster"
    version = prober.send("GET", VERSION_KEY)
    prober.permissions = permissions = replace(_probe_permissions(prober, queue, namespace), role=role)
    snapshot = ServerSnapshot(
        location=location,
        user=_current_user(prober, location, permissions),
        resp=3 if hello.get("proto") == 3 else 2,
        version=version if isinstance(version, bytes) else None,
        accepted_versions=ConnectionOptions().accepted_versions,
        is_accepted=isinstance(version, bytes) and accepts_version(ConnectionOptions(), version),
        round_trip_ms=_round_trip_ms(prober),
        clock_ahead_ms=_clock_ahead_ms(prober, now_s),
        hello=_scalar_values(hello),
        loaded_module=_loaded_module(hello),
        bundled_module=_bundled_module(),
        info=_read_info(prober),
        config=_read_config(prober),
        cluster=_parse_info(prober.send("CLUSTER INFO")) if is_cluster else {},
        migrating_slots=_migrating_slots(prober) if is_cluster else (),
        permissions=permissions,
        script_restrictions=_script_restrictions(sender, permissions),
        rejected_commands=tuple(prober.errors),
    )
    # A healthy replica looks as if it were still copying the data until it has reported its first write. Wait for its
    # next report, and read INFO again.
    if snapshot.count_copying_replicas():
        SYSTEM_CLOCK.sleep(_REPLICA_REPORT_WAIT_S)
        snapshot = replace(snapshot, info=_read_info(prober))
    return snapshot


def _current_user(prober: _Prober, location: ServerLocation, permissions: AclPermissions) -> str:
    # Prefer ACL WHOAMI over the URL, because a client certificate can also select the user.
    reply = prober.send("ACL WHOAMI") if permissions.for_command("acl|whoami") is Permission.GRANTED else None
    return _to_str(reply) if isinstance(reply, bytes) else location.address.username or "default"


def _round_trip_ms(prober: _Prober) -> float:
    """Measure the median latency, which ignores a slow first request."""
    durations: list[float] = []
    for _ in range(_LATENCY_SAMPLES):
        start = SYSTEM_CLOCK.monotonic()
        prober.send("GET", VERSION_KEY)
        durations.append(SYSTEM_CLOCK.monotonic() - start)
    return statistics.median(durations) * 1000


def _clock_ahead_ms(prober: _Prober, now_s: Callable[[], float]) -> int | None:
    sent_at = now_s()
    reply = prober.send("TIME")
    midpoint = (sent_at + now_s()) / 2
    match reply:
        case [bytes(seconds), bytes(micros)]:
            return round((int(seconds) + int(micros) / 1e6 - midpoint) * 1000)
        case _:
            return None


def _loaded_module(hello: Mapping[str, Reply]) -> LoadedModule | None:
    modules = hello.get("modules")
    for entry in modules if isinstance(modules, list) else ():
        module = parse_map(entry)
        version, path = module.get("ver"), module.get("path")
        if module.get("name") == b"echomq" and isinstance(version, int):
            return LoadedModule(version=version, path=_to_str(path) if isinstance(path, bytes) else None)
    return None


def _migrating_slots(prober: _Prober) -> tuple[int, ...]:
    """Return the slots that this node is exporting, listed as `[slot->-node]`, or importing (`[slot-<-node]`)."""
    return tuple(int(slot) for slot in re.findall(r"\[(\d+)-[<>]-", _to_str(prober.send("CLUSTER NODES"))))


def _script_restrictions(sender: CommandSender, permissions: AclPermissions) -> tuple[str, ...]:
    """Return the commands that the server forbids in scripts although the ACL allows them.

    The test script uses a `{emq}` key. It fails on a cluster node that does not own that key's slot, so such a node
    reports no restrictions.
    """
    if Permission.DENIED in (permissions.deployment, permissions.for_command("eval")):
        return ()
    try:
        reply = sender.command("EVAL", _RESTRICTIONS_SCRIPT, 1, NODE_OWNERS_KEY, VERSION_KEY)
    except ServerError:
        return ()
    return tuple(map(_to_str, reply)) if isinstance(reply, list) else ()


def _bundled_module() -> BundledModule:
    path, system = module_path(), f"{platform.system()} {platform.machine()}"
    return BundledModule(path=path, system=system, missing_reason=missing_module_reason() if path is None else "")


def _read_info(prober: _Prober) -> dict[str, str]:
    info: dict[str, str] = {}
    for section in _INFO_SECTIONS:
        info |= _parse_info(prober.send("INFO", section))
    return info


def _read_config(prober: _Prober) -> dict[str, str]:
    config: dict[str, str] = {}
    for name in _CONFIG_SETTINGS:
        config |= _scalar_values(parse_map(prober.send("CONFIG GET", name)))
    return config


def parse_map(reply: Reply) -> dict[str, Reply]:
    """Parse a RESP3 map, or the flat list that RESP2 uses instead."""
    fields = as_map(reply)
    return {_to_str(name): value for name, value in fields.items()} if isinstance(fields, dict) else {}


def _parse_info(reply: Reply) -> dict[str, str]:
    lines = _to_str(reply).splitlines() if isinstance(reply, bytes) else []
    return {name: value for name, colon, value in (line.partition(":") for line in lines) if colon}


def _scalar_values(pairs: Mapping[str, Reply]) -> dict[str, str]:
    return {name: _to_str(value) for name, value in pairs.items() if isinstance(value, bytes | int)}


def _to_str(value: Reply) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


# Permissions are checked with `redis.acl_check_cmd`, which only requires +eval. Trying the commands instead would fill
# the ACL log with denials. ARGV holds each command as its word count followed by its words. The script returns one
# `Permission` value per command, or nothing on servers older than 7.0.
_ACL_CHECK_SCRIPT: Final = """
local supported, check = pcall(function() return redis.acl_check_cmd end)
if not supported or not check then return {} end
local results, i = {}, 1
while i < #ARGV do
    local count = tonumber(ARGV[i])
    local known, granted = pcall(check, unpack(ARGV, i + 1, i + count))
    results[#results + 1] = not known and 'absent' or granted and 'granted' or 'denied'
    i = i + 1 + count
end
return results
"""

# Tries three things that echomq's scripts need and that some servers forbid: TIME, SCAN, and reading a key that is not
# declared in KEYS (the GET). Commands that the ACL denies are skipped. The GET also fails during a slot migration, with
# "non local key", which is not a restriction.
_RESTRICTIONS_SCRIPT: Final = """
local refused = {}
for _, command in ipairs({ { 'TIME' }, { 'SCAN', '0', 'COUNT', '1' }, { 'GET', ARGV[1] } }) do
    local known, granted = pcall(function() return redis.acl_check_cmd(unpack(command)) end)
    local reply = (granted or not known) and redis.pcall(unpack(command))
    if type(reply) == 'table' and reply.err and not string.find(reply.err, 'non local key') then
        refused[#refused + 1] = command[1]
    end
end
return refused
"""

_KEY, _CHANNEL = "<key>", "<channel>"

# A sample for each command of echomq's optional server module, with the right number of keys and arguments.
_MODULE_SAMPLES: Final = {
    f"emq.{transition.name}": (
        f"emq.{transition.name}",
        *(_KEY for _ in transition.keys),
        *("1" for _ in (*transition.args, *transition.more_args)),
    )
    for transition in TRANSITIONS
    if transition.name in NATIVE_COMMANDS
}

# No role includes CONFIG GET, because it can read passwords. The doctor uses it if it is allowed.
_CONFIG_SAMPLE: Final = {"config|get": ("config", "get", "x")}
_WRITES: Final = tuple(SAMPLE_INVOCATIONS[name] for name in ("set", "hset", "zadd", "lpush", "sadd", "del", "unlink"))
_READS: Final = tuple(SAMPLE_INVOCATIONS[name] for name in ("get", "hget", "hgetall", "zrange", "zscore", "lrange"))
# The `_access_level` of a key that the user can both read and write.
_FULL_ACCESS: Final = 2
_SAMPLE_QUEUE: Final = "doctor"


def sample_keys(keys: QueueKeys) -> dict[str, bytes]:
    """Return one example of each kind of queue key, indexed by a pattern such as `emq:{mail}:g:<lane>:pending`."""
    # `events` and `cancels` are channels. `base` is included because transitions declare it as a key.
    fixed = [
        key
        for name in QueueKeys.__slots__
        if not name.startswith("_")
        and name not in ("cancels", "events")
        and isinstance(key := getattr(keys, name), bytes)
    ]
    job_id = JobId.from_snowflake(0)
    parameterized = {
        "job:<id>": keys.job(job_id),
        "job:<id>:logs": keys.job_logs(job_id),
        "job:<id>:output": keys.job_output(job_id),
        "job:<id>:lock": keys.job_lock(job_id),
        "job:<id>:result": keys.job_result(job_id),
        "de:<dedup id>": keys.dedup("x"),
        "de:<dedup id>:period": keys.dedup("x") + b":period",
        "g:<lane>:pending": keys.lane("x"),
        "bucket:<lane>": keys.lane_bucket("x"),
        "schedules:<name>": keys.schedule_record("x"),
        "handover:<name>": keys.schedule_handover("x"),
        "workflow:<id>": keys.workflow(job_id),
        "control:<id>": keys.control("x"),
        "stacks:<worker>": keys.stacks("x"),
        "gate:<part>:<name>": keys.gate("holders", "x"),
        "moved_in:<id prefix>": keys.move_receipt(job_id),
        "relayed:<marker id>": keys.relay_marker("x"),
        "resent:<id>": keys.resent + b":" + job_id.encode(),
        "series:<period>": keys.series(b"x"),
        "repeat:<name>": keys.repeatable(b"x"),
        "stream:<name>": keys.stream(b"x"),
        "stream:<name>:archived": keys.stream_archived(b"x"),
    }
    prefix = keys.base.decode()
    return {key.decode(): key for key in fixed} | {prefix + pattern: key for pattern, key in parameterized.items()}


def _probe_permissions(prober: _Prober, queue: str | None, namespace: str | None) -> AclPermissions:
    """Check which keys are accessible, then check every command against the most accessible one."""
    keys = QueueKeys(_SAMPLE_QUEUE if queue is None else queue, namespace)
    unknown = AclPermissions(queue=keys.queue, is_explicit_queue=queue is not None, namespace=namespace)
    queue_keys = sample_keys(keys)
    targets = {**queue_keys, DEPLOYMENT_PATTERN: NODE_OWNERS_KEY}
    samples = (*_WRITES, *_READS)
    results = _acl_check(prober, [_fill_in(sample, key, keys) for key in targets.values() for sample in samples])
    if isinstance(prober.errors.get("EVAL"), NoPermissionError):
        return replace(unknown, commands={"eval": Permission.DENIED})
    if results is None:
        return unknown

    # `results` has one run of `size` answers for each key, in the order of `targets`.
    size = len(samples)
    access = {pattern: _access_level(results[i * size : (i + 1) * size]) for i, pattern in enumerate(targets)}
    best = max(targets, key=lambda pattern: access[pattern])
    denied = tuple(pattern for pattern in queue_keys if access[pattern] < _FULL_ACCESS)
    key_permission = Permission.GRANTED
    if denied:
        key_permission = Permission.DENIED if len(denied) == len(queue_keys) else Permission.PARTIAL
    return replace(
        unknown,
        commands=_probe_commands(prober, keys, targets[best] if access[best] else None),
        keys=key_permission,
        denied_keys=denied,
        deployment=Permission.GRANTED if access[DEPLOYMENT_PATTERN] == _FULL_ACCESS else Permission.DENIED,
    )


def _probe_commands(prober: _Prober, keys: QueueKeys, accessible_key: bytes | None) -> dict[str, Permission]:
    samples = {**SAMPLE_INVOCATIONS, **_MODULE_SAMPLES, **_CONFIG_SAMPLE}
    results = _acl_check(prober, [_fill_in(sample, accessible_key or keys.wake, keys) for sample in samples.values()])
    commands = dict(zip(samples, results or [], strict=False))
    if accessible_key is None:
        # The user can access none of the keys, so a denial may be caused by the key rather than by the command.
        keyed = [name for name in commands if _KEY in samples[name]]
        commands |= {name: Permission.UNKNOWN for name in keyed if commands[name] is Permission.DENIED}
    return commands


def _fill_in(sample: Sequence[str], key: bytes, keys: QueueKeys) -> list[str]:
    placeholders = {_KEY: key.decode(), _CHANNEL: keys.events.decode()}
    return [placeholders.get(word, word) for word in sample]


def _access_level(results: Sequence[Permission]) -> int:
    """Score a key with one point for write access and one for read access."""
    # One granted command proves access to the key. The other commands may be denied whatever their key is.
    return (Permission.GRANTED in results[: len(_WRITES)]) + (Permission.GRANTED in results[len(_WRITES) :])


def _acl_check(prober: _Prober, commands: Sequence[Sequence[str]]) -> list[Permission] | None:
    """Ask the server whether the user may run each command. Return None if the server cannot say."""
    results: list[Permission] = []
    for batch in split_batches(commands, len, args_per_item=1 + max(map(len, commands))):
        args = [word for command in batch for word in (str(len(command)), *command)]
        # A script without keys runs on any node and for any user, but ElastiCache Serverless rejects it.
        reply = prober.send("EVAL", _ACL_CHECK_SCRIPT, 0, *args)
        if "without any input keys" in str(prober.errors.get("EVAL")):
            del prober.errors["EVAL"]
            reply = prober.send("EVAL", _ACL_CHECK_SCRIPT, 1, VERSION_KEY, *args)
        if not isinstance(reply, list) or len(reply) != len(batch):
            return None
        results += [Permission(_to_str(item)) for item in reply]
    return results
