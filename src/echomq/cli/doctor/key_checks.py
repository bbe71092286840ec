"""Find the corrupt keys that make calls fail, and say how to cure each.

The keys of single jobs are left out, because a corrupt job is dead-lettered and holds up no other.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, cast

from echomq._utils.errors import WrongTypeError
from echomq.app import EchoMQ, state_of
from echomq.cli.doctor.snapshot import Finding, note, problem
from echomq.connector.address import Address
from echomq.errors import ServerError
from echomq.protocol.keys import QueueKeys

_GLOBAL_PREFIX: Final = b"{emq}:"
_MAX_FINDINGS: Final = 20
_KEYS_PER_CHECK: Final = 200
_KEYS_PER_SCAN: Final = 2_000
_MAX_SCANNED_KEYS: Final = 1_000_000


def _by_name(**names_by_type: str) -> dict[str, str]:
    return {name: key_type for key_type, names in names_by_type.items() for name in names.split()}


# A name that ends with a colon stands for all keys that start with it. A test compares these with the reference.
QUEUE_KEY_TYPES: Final = _by_name(
    zset="""
        pending active schedule dead dead:cancelled cancelled g: lanes share:line share:idle gpauses throttled
        gates gate_lanes gate:holders: gate:waiting: gate:share: gate:line: unique schedules repeat moves expiries
        workflows workflows:due workflows:busy workflows:targets outputs outputs:written tags tags:due tags:done
    """,
    hash="""
        meta metrics:completed metrics:failed metrics:cancelled glimit gactive gweight gdefaults grate gpaused_by share
        gate_rules backlog gbacklog schedules: repeat: workflow: workflows:sent workflows:received outputs:sizes
        control: series: results cancelled: clock retention lua_only
    """,
    list="""
        ring wake wake: history results: workflows:dispatch: flow:outbox flow:rejected notices:ticks notices:discards
        metrics:completed:data metrics:failed:data
    """,
    set="paused fresh_next",
    string="""
        de: bucket bucket: gate:bucket: gate:quota: pause: limiter watch history: receipts: stacks: resent resent:
        relayed: handover: subscribed: moved_to: moved_in: barrier
    """,
)
GLOBAL_KEY_TYPES: Final = _by_name(
    zset="nodes queues workers workers: releases releases: declarers declarers: markers: continuity:",
    hash="node_owners declarations declarations:",
    list="audit audit:",
    string="worker: tasks: bucket:",
)
_TYPE_CHECKS: Final = {"zset": "ZCARD", "hash": "HLEN", "list": "LLEN", "set": "SCARD", "string": "GET"}
# The hashes that have integers, each with a pattern for those fields. The empty field of `glimit` is only a marker.
_COUNTER_FIELDS: Final = {
    **dict.fromkeys(("gactive", "glimit"), rb".+"),
    **dict.fromkeys(("meta", "gdefaults"), rb"concurrency"),
    **dict.fromkeys(("metrics:completed", "metrics:failed", "metrics:cancelled"), rb"count|superseded"),
}

_REPAIR: Final = (
    "Then put its jobs back: call app.jobs({queue!r}).repair(), and again with each returned `cursor` until it is None"
)
# What was in a key is lost when it is overwritten. These steps restore it, as far as that is possible.
_FOLLOW_UPS: Final = {
    "pending dead g: ring lanes gactive throttled paused glimit gates gate:waiting:": _REPAIR,
    "gate:line:": _REPAIR + ". To keep their order, stop the workers for both steps",
    "active": _REPAIR + ". Jobs that are still running will run again",
    "schedule": _REPAIR + ". Their due times are lost, so they will run at once",
    "meta paused glimit gweight gdefaults grate gpauses gate_rules backlog gbacklog retention": (
        "It held settings, which are lost. Set them again, and stop the workers first if they must not run meanwhile"
    ),
    "schedules schedules: repeat repeat:": "Then register again the schedules that are not declared in code",
    "workflow:": "The workflow is lost. Submit it again",
    "flow:outbox workflows:dispatch:": "Then retry the workflows that fail because a message in this key was lost",
}

# The pattern leaves out the keys that start with `job:`, which are the most numerous.
# Only the admin role has SCAN. Trying it without permission would add an entry to the ACL log.
_SCAN_SCRIPT: Final = """
if not redis.acl_check_cmd('SCAN', '0') then return { '0', {} } end
return redis.call('SCAN', ARGV[1], 'MATCH', '*}:[^j]*', 'COUNT', ARGV[2])
"""

# ARGV has a read command for each key, since no role has TYPE. The reply has `[key]` for a wrong type. With HSCAN, it
# also has `[key, field]` for each value that lib/util/parse_counter.lua would reject.
_CHECK_SCRIPT: Final = """
local found = {}
for i, key in ipairs(KEYS) do
    local has_counters = ARGV[i] == 'HSCAN'
    local command = has_counters and { 'HSCAN', key, '0', 'COUNT', '10000' } or { ARGV[i], key }
    local reply = redis.acl_check_cmd(unpack(command)) and redis.pcall(unpack(command))
    if type(reply) == 'table' and reply.err then
        if not string.find(reply.err, '^WRONGTYPE') then return reply end
        found[#found + 1] = { key }
    elseif reply and has_counters then
        for at = 1, #reply[2], 2 do
            local field, text = reply[2][at], reply[2][at + 1]
            if text ~= '0' and not (#text <= 15 and string.find(text, '^%-?[1-9]%d*$')) then
                found[#found + 1] = { key, field }
            end
        end
    end
end
return found
"""


def check_keys(app: EchoMQ, queue: str | None) -> Iterator[Finding]:
    """Report corrupt global keys, and those of one queue or of every registered queue."""
    queues = {_GLOBAL_PREFIX: None, **_list_prefixes(app, queue)}
    by_server = defaultdict[Address, dict[bytes, str | None]](dict)
    for prefix, name in queues.items():
        by_server[state_of(app).session.sync.node_for(prefix)][prefix] = name
    for on_server in by_server.values():
        yield from islice(_check_server(app, on_server, is_bounded=queue is None), _MAX_FINDINGS)


def find_entry(key: bytes, types: Mapping[str, str]) -> str | None:
    """Return the name under which a table of types lists a key, or None for an unknown key."""
    name = key.partition(b"}:")[2].decode(errors="replace")
    parts = name.split(":")
    candidates = (name, *(":".join(parts[:count]) + ":" for count in (2, 1) if count < len(parts)))
    return next((each for each in candidates if each in types), None)


def _list_prefixes(app: EchoMQ, queue: str | None) -> dict[bytes, str]:
    """Map the key prefix of each shard to its queue. The keys that list queues and shards may be corrupt too."""
    try:
        names = app.inspector().queues() if queue is None else [queue]
    except WrongTypeError:
        return {}
    prefixes: dict[bytes, str] = {}
    for name in names:
        try:
            shards = state_of(app).backend.sync.merged_queue(name).list_keys()
        except WrongTypeError:
            shards = [QueueKeys(name, app.namespace)]
        prefixes |= {keys.base: name for keys in shards}
    return prefixes


def _check_server(app: EchoMQ, queues: Mapping[bytes, str | None], *, is_bounded: bool) -> Iterator[Finding]:
    """Check the keys with fixed names, and then scan for the others, such as those of lanes and gates."""
    fixed = {prefix + name.encode() for prefix in queues for name in _types_of(prefix) if not name.endswith(":")}
    yield from _check_batch(app, queues, fixed)
    connections, route, cursor, scanned = state_of(app).session.sync, next(iter(queues)), b"0", 0
    while not is_bounded or scanned < _MAX_SCANNED_KEYS:
        try:
            reply = connections.command("EVAL", _SCAN_SCRIPT, 1, route, cursor, _KEYS_PER_SCAN, key=route)
        except ServerError:  # The check `scripts` reports a server that forbids SCAN.
            return
        cursor, keys = cast("tuple[bytes, list[bytes]]", reply)
        yield from _check_batch(app, queues, set(keys) - fixed)
        if cursor == b"0":
            return
        scanned += _KEYS_PER_SCAN
    message = f"The search for corrupt keys stopped after {_MAX_SCANNED_KEYS:,} keys."
    yield note("keys", message, "To search them all: echomq doctor --queue NAME", queue=None, key=None, field=None)


def _check_batch(app: EchoMQ, queues: Mapping[bytes, str | None], keys: Iterable[bytes]) -> Iterator[Finding]:
    entries = defaultdict[bytes, dict[bytes, str]](dict)  # A script can only read the keys of one prefix.
    for key in sorted(keys):
        prefix = key.partition(b"}:")[0] + b"}:"
        if prefix in queues and (entry := find_entry(key, _types_of(prefix))):
            entries[prefix][key] = entry
    for prefix, by_key in entries.items():
        types, remaining = _types_of(prefix), iter(by_key)
        while batch := list(islice(remaining, _KEYS_PER_CHECK)):
            reads = ["HSCAN" if by_key[key] in _COUNTER_FIELDS else _TYPE_CHECKS[types[by_key[key]]] for key in batch]
            reply = state_of(app).session.sync.command("EVAL", _CHECK_SCRIPT, len(batch), *batch, *reads, key=prefix)
            for found in cast("list[list[bytes]]", reply):
                entry = by_key[found[0]]
                if len(found) == 1 or re.fullmatch(_COUNTER_FIELDS[entry], found[1]):
                    yield _describe(found, entry, types[entry], queues[prefix])


def _types_of(prefix: bytes) -> Mapping[str, str]:
    return GLOBAL_KEY_TYPES if prefix == _GLOBAL_PREFIX else QUEUE_KEY_TYPES


def _describe(found: Sequence[bytes], entry: str, key_type: str, queue: str | None) -> Finding:
    key, *fields = (part.decode(errors="backslashreplace") for part in found)
    damage = f"The field {fields[0]} of {key} is not an integer" if fields else f"The key {key} is not a {key_type}"
    return problem(
        "keys",
        f"{damage}, so the calls that need it fail. Another application has probably written to it. Workers resume"
        " by themselves once it is deleted.",
        "Delete it on the server: " + shlex.join(["HDEL" if fields else "DEL", key, *fields]),
        *(step.format(queue=queue) for names, step in _FOLLOW_UPS.items() if entry in names.split()),
        queue=queue,
        key=key,
        field=fields[0] if fields else None,
    )
