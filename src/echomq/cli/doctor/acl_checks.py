"""Findings: what the user may not do, and what could therefore not be looked at."""

from collections.abc import Sequence
from typing import Final

from echomq.cli.doctor.collect import REQUIRED_COMMANDS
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

__all__ = ["check_permissions", "check_visibility"]

_WELCOME: Final = {
    "blpop": "idle workers cannot park, and jobs start up to two beats late",
    "publish": "nobody hears of progress, of ends and of cancels",
    "subscribe": "nobody can listen to progress, ends and cancels",
    "ping": "idle connections cannot be tested",
    "client|unblock": "a job that an idle worker is given as it stops waits for its lease to end",
}
"""What something depends on, but no job, and what the lack of it means."""

_ON_A_CHANNEL: Final = frozenset({"publish", "subscribe"})

_NOT_MISSED: Final = {
    Permission.DENIED: ("select", "client|setname"),  # the connection stands, so it needs no more of them
    Permission.ABSENT: ("hpttl",),  # a server without TTLs of fields has none to ask for
}

_FOR_COMMANDS: Final = {"client|unblock": "emq.take"}
"""What only the user of a command of the module needs."""

_NAMED_MAX: Final = 4
"""So many kinds of keys are named; the facts have all of them."""

_WHY: Final = "`echomq docs wire` has the whole list: a script that is refused in the middle keeps what it has written"

_LOOKS: Final = {
    "INFO": ("+info", ("memory", "persistence", "replicas", "connections", "calls")),
    "CONFIG GET": ("+config|get", ("snapshots", "blocking", "MODULE LOAD", "min-replicas-to-write")),
    "TIME": ("+time", ("the clock",)),
    "CLUSTER INFO": ("+cluster|info", ("the cluster",)),
}


def check_permissions(told: ServerSnapshot) -> Finding:
    """Return what the user needs for adding and running jobs, and may not do."""
    found, user = told.permissions, told.user
    denied, absent = _having(found, Permission.DENIED), _having(found, Permission.ABSENT)
    facts: Facts = {
        "user": user,
        "queue": found.queue,
        "denied": denied,
        "absent": absent,
        "keys": str(found.keys),
        "keys_closed": list(found.denied_keys),
        "deployment_keys": str(found.deployment),
    }
    if not found.commands:
        return note("rights", f"This server does not tell what {user} may do; servers from 7.0 on do.", **facts)
    if found.for_command("eval") is Permission.DENIED:
        return _mute(user, facts)
    grants = _grants(found, denied)
    todo = [f"ACL SETUSER {user} {' '.join(grants)}"] if grants else []
    ask = [f"echomq doctor --queue NAME  asks about the queue {user} is for"] if _is_beside(found) else []
    if troubles := _troubles(user, found, [name for name in denied if name not in _WELCOME], absent):
        return problem("rights", " ".join(troubles), *todo, *([_WHY] if grants else []), *ask, **facts)
    if denied or ask:
        lacks = [f"{user} may not {_said(name, found.queue)}: {_WELCOME[name]}." for name in denied]
        return note("rights", " ".join([*lacks, *_beside(user, found)]), *todo, *ask, **facts)
    return ok("rights", f"The user {user} may do all that echomq needs{_where(found)}.", **facts)


def _mute(user: str, facts: Facts) -> Finding:
    """Return the finding about a user who may not run the script that asks."""
    says = (
        f"{user} may not run eval, without which jobs cannot be added and run. Scripts need evalsha and script|load"
        " besides; whether these and the other rights are there is told to who may run eval."
    )
    return problem("rights", says, f"ACL SETUSER {user} +eval +evalsha +script|load", _WHY, **facts)


def _is_beside(found: AclPermissions) -> bool:
    """Say whether the queue that stands for all is closed to a user who may have been given another one."""
    return not found.is_explicit_queue and found.keys is Permission.DENIED


def _beside(user: str, found: AclPermissions) -> list[str]:
    says = (
        f"No queue was named, so the keys of one called {found.queue} were asked about, and {user} may not use them."
        " That says nothing of other queues."
    )
    return [says] if _is_beside(found) else []


def _where(found: AclPermissions) -> str:
    return f", on the queue {found.queue}" if found.is_explicit_queue else ""


def _having(found: AclPermissions, right: Permission) -> list[str]:
    """Return the commands of which this is known. The channel of a queue that is beside the point says nothing."""
    names = [name for name in REQUIRED_COMMANDS if found.for_command(name) is right and _is_missed(found, name, right)]
    return [name for name in names if name not in _ON_A_CHANNEL or not _is_beside(found)]


def _is_missed(found: AclPermissions, name: str, right: Permission) -> bool:
    used_by = _FOR_COMMANDS.get(name)
    return name not in _NOT_MISSED.get(right, ()) and (
        used_by is None or found.for_command(used_by) is Permission.GRANTED
    )


def _grants(found: AclPermissions, denied: list[str]) -> list[str]:
    """Return what an access list has to be told. A channel is closed by its command or by its pattern."""
    queue = f"emq:{{{found.queue}}}:*" if found.is_explicit_queue else "emq:{*"
    patterns = [
        pattern
        for is_missing, pattern in (
            (found.keys in (Permission.DENIED, Permission.PARTIAL) and not _is_beside(found), f"~{queue}"),
            (found.deployment is Permission.DENIED, "~{emq}:*"),
            (not _ON_A_CHANNEL.isdisjoint(denied), f"&{queue}"),
        )
        if is_missing
    ]
    return patterns + [f"+{name}" for name in denied]


def _troubles(user: str, found: AclPermissions, denied: list[str], absent: list[str]) -> list[str]:
    """Return why jobs cannot be added or run, and then also what could not be asked."""
    says = []
    if denied:
        says.append(f"{user} may not run {join_words(denied)}, without which jobs cannot be added and run.")
    if absent:
        says.append(f"The server has no command {join_words(absent)}: it is too old, or has renamed it.")
    if found.keys is Permission.DENIED and found.is_explicit_queue:
        says.append(f"{user} may not read and write the keys of the queue {found.queue}.")
    if found.keys is Permission.PARTIAL:
        says.append(f"{user} may use some keys of the queue {found.queue}, and not {_some(found.denied_keys)}.")
    if found.deployment is Permission.DENIED:
        says.append(f"{user} may not write the keys of the deployment, {{emq}}:*, so no ids can be minted.")
    return [*says, *_beside(user, found)] if says else []


def _some(names: Sequence[str]) -> str:
    """Return names as a sentence lists them, the first few of many."""
    return join_words(
        names if len(names) <= _NAMED_MAX else [*names[:_NAMED_MAX], f"{len(names) - _NAMED_MAX} more kinds"]
    )


def _said(name: str, queue: str) -> str:
    return f"run {name} on the channel of the queue {queue}" if name in _ON_A_CHANNEL else f"run {name}"


def check_visibility(told: ServerSnapshot) -> Finding | None:
    """Return what could not be looked at; nothing where all could."""
    unseen = [name for name in told.rejected_commands if name in _LOOKS]
    if not unseen:
        return None
    what = join_words([word for name in unseen for word in _LOOKS[name][1]])
    says = f"{told.user} may not ask {join_words(unseen)}, which echomq does not need: less is said here of {what}."
    todo = f"for a better look: ACL SETUSER {told.user} {' '.join(_LOOKS[name][0] for name in unseen)}"
    return note("sight", says, todo, refused=unseen)
