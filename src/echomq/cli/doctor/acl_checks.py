"""The checks of `echomq doctor` for the connected user's ACL permissions.

`collect.py` has already asked the server which commands and keys the user may use. These functions compare the answers
with what the user's *role* (producer, worker or admin) needs. A command is *denied* if the ACL forbids it, and *absent*
if the server does not have it. A gap that stops jobs is reported as a problem, and any other gap as a note.

Key permissions are checked for one queue. Without `--queue`, that is a *sample queue* with a made-up name. The
*deployment* keys, `{emq}:*`, are shared by all queues.
"""

from collections.abc import Sequence
from typing import Final

from echomq.cli.doctor.snapshot import (
    AclPermissions,
    Facts,
    Finding,
    Permission,
    ServerSnapshot,
    join_words,
    note,
    ok,
    problem,
)
from echomq.cli.permissions import DEPLOYMENT_PATTERN, NEWER_COMMANDS, Role, key_patterns, role_commands

# Jobs still run without these commands. The values describe what degrades.
_OPTIONAL_COMMANDS: Final = {
    "blpop": "idle workers cannot long-poll, so jobs start up to one poll interval late",
    "publish": "progress, completion and cancellation events are not sent",
    "subscribe": "progress, completion and cancellation events are not received",
    "unsubscribe": "subscriptions cannot be ended",
    "pubsub|numsub": "a job's status cannot report missing workers, and an overdue schedule counts as a runnable job",
    "wait": "a write cannot wait for replication",
    "waitaof": "a write cannot wait for fsync",
    "hpttl": "a job that another client implementation has locked can be removed once its lease has expired",
    "ping": "idle connections cannot be health-checked",
}
_CHANNEL_COMMANDS: Final = frozenset({"publish", "subscribe"})
_CLUSTER_COMMANDS: Final = frozenset({"cluster|slots", "cluster|info", "asking"})
# Commands that are not reported when they are denied or absent.
_HARMLESS: Final = {
    # Only the handshake uses these commands, and the doctor's own handshake has succeeded without them.
    Permission.DENIED: ("select", "client|setname"),
    # A supported server may lack these commands. If a client's durability level needs one, the client reports that.
    Permission.ABSENT: (*NEWER_COMMANDS, "wait"),
}
_DIAGNOSTIC_ONLY: Final = frozenset({"info", "cluster|nodes", "acl|whoami"})
_MAX_LISTED_KEYS: Final = 4
_PARTIAL_WRITE_WARNING: Final = "Grant all required permissions: a script that is denied midway does not roll back"

# The commands that only the doctor needs, with their ACL rule and the topics that depend on them.
_DIAGNOSTIC_COMMANDS: Final = {
    "INFO": ("+info", ("memory", "persistence", "replicas", "connections", "calls")),
    "CONFIG GET": ("+config|get", ("snapshots", "blocking", "MODULE LOAD", "min-replicas-to-write")),
    "TIME": ("+time", ("clock skew",)),
    "CLUSTER INFO": ("+cluster|info", ("slot coverage",)),
    "CLUSTER NODES": ("+cluster|nodes", ("slot migrations",)),
}


def check_permissions(snapshot: ServerSnapshot) -> Finding:
    """Check that the user has the permissions of its role, and suggest the missing ACL rules."""
    acl, user = snapshot.permissions, snapshot.user
    denied, absent = _needed_commands(snapshot, Permission.DENIED), _needed_commands(snapshot, Permission.ABSENT)
    facts: Facts = {
        "user": user,
        "role": str(acl.role),
        "queue": acl.queue,
        "denied": denied,
        "absent": absent,
        "keys": str(acl.keys),
        "denied_keys": list(acl.denied_keys),
        "deployment_keys": str(acl.deployment),
    }
    if not acl.commands:
        return note("permissions", "Checking permissions requires server version 7.0 or later.", **facts)
    if acl.for_command("eval") is Permission.DENIED:
        message = f"User {user} cannot run eval, which is required to process jobs and to check the other permissions."
        action = f"ACL SETUSER {user} +eval +evalsha +script|load"
        return problem("permissions", message, action, _PARTIAL_WRITE_WARNING, **facts)

    blockers = _blockers(user, acl, denied, absent)
    messages = list(blockers) or [_describe_degradation(user, name, acl.queue) for name in denied]
    actions: list[str] = []
    if rules := _missing_rules(acl, denied):
        actions.append(f"ACL SETUSER {user} {' '.join(rules)}")
        if blockers:
            actions.append(_PARTIAL_WRITE_WARNING)
    # The worker role is the default. If only worker commands are denied, the user may be meant as a producer.
    if acl.role is Role.WORKER and blockers and denied and set(denied).isdisjoint(role_commands(Role.PRODUCER)):
        actions.append("If this user only enqueues jobs, run `echomq doctor --role producer` instead")
    if _is_inconclusive(acl):
        messages.append(f"User {user} cannot access the sample queue {acl.queue}, but may have access to others.")
        actions.append("Run `echomq doctor --queue NAME` to check a specific queue")

    if messages:
        return (problem if blockers else note)("permissions", " ".join(messages), *actions, **facts)
    scope = f" for queue {acl.queue}" if acl.is_explicit_queue else ""
    return ok("permissions", f"User {user} has all permissions of the {acl.role} role{scope}.", **facts)


def _is_inconclusive(acl: AclPermissions) -> bool:
    """Whether the sample queue was denied, which is expected for a user restricted to specific queues."""
    return not acl.is_explicit_queue and acl.keys is Permission.DENIED


def _needed_commands(snapshot: ServerSnapshot, permission: Permission) -> list[str]:
    """Return the commands that the user needs and whose check gave `permission`, which is `DENIED` or `ABSENT`."""
    acl = snapshot.permissions
    ignored = {*_HARMLESS[permission], *_DIAGNOSTIC_ONLY}
    if snapshot.hello.get("mode") != "cluster":
        ignored |= _CLUSTER_COMMANDS
    if _is_inconclusive(acl):
        ignored |= _CHANNEL_COMMANDS
    return [name for name in role_commands(acl.role) if acl.for_command(name) is permission and name not in ignored]


def _missing_rules(acl: AclPermissions, denied: Sequence[str]) -> list[str]:
    patterns = key_patterns(acl.namespace, [acl.queue] if acl.is_explicit_queue else [])
    rules = []
    if acl.keys in (Permission.DENIED, Permission.PARTIAL) and not _is_inconclusive(acl):
        rules += [f"~{pattern}" for pattern in patterns]
    if acl.deployment is Permission.DENIED:
        rules.append(f"~{DEPLOYMENT_PATTERN}")
    if not _CHANNEL_COMMANDS.isdisjoint(denied):
        # The check cannot tell whether the command or its channel was denied, so grant both.
        rules += [f"&{pattern}" for pattern in patterns]
    return rules + [f"+{name}" for name in denied]


def _blockers(user: str, acl: AclPermissions, denied: Sequence[str], absent: Sequence[str]) -> list[str]:
    """Describe everything that prevents enqueueing or running jobs."""
    messages = []
    if required := [name for name in denied if name not in _OPTIONAL_COMMANDS]:
        messages.append(f"User {user} cannot run {join_words(required)}, which the {acl.role} role requires.")
    if absent:
        messages.append(f"The server does not provide {join_words(absent)}. It is too old or has renamed commands.")
    if acl.keys is Permission.DENIED and acl.is_explicit_queue:
        messages.append(f"User {user} lacks read and write access to queue {acl.queue}.")
    if acl.keys is Permission.PARTIAL:
        keys = list(acl.denied_keys[:_MAX_LISTED_KEYS])
        if omitted := len(acl.denied_keys) - len(keys):
            keys.append(f"{omitted} more")
        messages.append(f"User {user} cannot access some keys of queue {acl.queue}: {join_words(keys)}.")
    if acl.deployment is Permission.DENIED:
        messages.append(f"User {user} cannot write {{emq}}:*, which is required to generate job ids.")
    return messages


def _describe_degradation(user: str, command: str, queue: str) -> str:
    scope = f" for queue {queue}" if command in _CHANNEL_COMMANDS else ""
    return f"User {user} cannot run {command}{scope}: {_OPTIONAL_COMMANDS[command]}."


def check_visibility(snapshot: ServerSnapshot) -> Finding | None:
    """Report which checks are incomplete because the server rejected a diagnostic command."""
    rejected = [name for name in snapshot.rejected_commands if name in _DIAGNOSTIC_COMMANDS]
    if not rejected:
        return None
    topics = join_words([topic for name in rejected for topic in _DIAGNOSTIC_COMMANDS[name][1]])
    rules = " ".join(_DIAGNOSTIC_COMMANDS[name][0] for name in rejected)
    message = f"User {snapshot.user} cannot run {join_words(rejected)}, which only the doctor needs."
    message += f" Not fully checked: {topics}."
    action = f"For a full report: ACL SETUSER {snapshot.user} {rules}"
    if "CONFIG GET" in rejected:
        message += " If your provider blocks CONFIG, check and change the settings in its console instead."
        action += "  (revoke it afterwards, because CONFIG GET reveals the server's passwords)"
    return note("visibility", message, action, rejected=rejected)
