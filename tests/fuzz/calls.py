"""Random module calls. Most are valid so that they reach deep code paths; the rest are malformed."""

from dataclasses import dataclass
from random import Random

from echomq.protocol.call import Transition
from tests.fuzz.databases import BASE, GROUPS, IDS, JOB_KEY_SUFFIXES, NUMBERS, random_key

__all__ = ["FuzzCall", "random_call"]

_DERIVED_KEYS = {"job", "lane", "base"}
_TYPICAL_VALUES: dict[str, list[bytes]] = {
    "payload": [b"", b"p", b"\x00\xff", b"p" * 2000],
    "result": [b"", b"r", b"\x00"],
    "reason": [b"", b"boom", b"a\x00b\r\n"],
    "wakeups": [b"", b"beat", b"1", b"7", b"1000"],
    "timekeeper": [b"", b"me", b"you", b"w" * 64, b"w" * 65, b"a b", b"\xff"],
    "naming": [b"", b"ids", b"id", b"x"],
    "crashed": [b"", b"1", b"0"],
    "cancelled": [b"", b"1", b"0"],
    "max_crashes": [b"", b"1", b"2", b"3"],
    "unused": [b""],
    "superseded": [b"", b"1"],
    "lease_ms": [b"1", b"1000", b"900000"],
    "size": [b"", b"1", b"3", b"10", b"100", b"1000"],
    "limit": [b"", b"1", b"3", b"100", b"1000"],
    "max_attempts": [b"", b"1", b"2", b"5"],
    "options": [b"", b"", b"0", b"1", b"-1", b"100", b"-100"],
    "delay_ms": [b"0", b"1000"],
    "result_ttl_ms": [b"", b"0", b"1000000"],
    "receipt_ttl_ms": [b"0", b"1000000"],
    "max_jobs": [b"1", b"3", b"1000"],
    "max_bytes": [b"1", b"500", b"1000000"],
    "max_age_ms": [b"1000000"],
    "records": [b"", b"r", b"\x00" * 300],
    "prefetch": [b"", b"0", b"1"],
    "claim_id": [b"", b"c", b"c" * 16, b"c" * 17],
    "park_ms": [b"", b"1", b"1000", b"3600000"],
    "reports": [b"5 10 \n", b"-5 0 a\n", b"x"],
}


@dataclass(frozen=True, slots=True)
class FuzzCall:
    """A generated call. It is well formed if its keys are the ones a real client would pass."""

    transition: Transition
    parts: list[bytes]
    is_well_formed: bool

    @property
    def command(self) -> list[bytes]:
        return [b"EMQ." + self.transition.name.upper().encode(), *self.parts]


class _CallGenerator:
    """Generates consistent values for one call: the row key matches the id, and the token matches the row."""

    def __init__(self, rng: Random, tokens: dict[bytes, bytes]) -> None:
        self.rng, self.tokens = rng, tokens
        self.job, self.group = rng.choice(IDS), rng.choice(GROUPS)
        self.edge_case_rate = rng.choice([0.0, 0.0, 0.05, 0.3])

    def key(self, name: str) -> bytes:
        suffixes = {"job": b"job:" + self.job, "lane": b"g:" + self.group + b":pending", "base": b""}
        return BASE + (suffixes[name] if name in _DERIVED_KEYS else name.encode())

    def arg(self, name: str) -> bytes:
        if self.rng.random() < self.edge_case_rate:
            return self.rng.choice(NUMBERS + IDS + GROUPS)
        match name:
            case "id":
                return self.job
            case "group":
                return self.group
            case "base":
                return BASE
            case "token":
                number = self.tokens.get(self.job, b"1") if self.rng.random() < 0.9 else self.rng.choice(NUMBERS)
                return number + self.rng.choice([b"", b"", b"", b":c", b":c", b":d", b":"])
        return self.rng.choice(_TYPICAL_VALUES[name])

    def next_job(self) -> None:
        self.job, self.group = self.rng.choice(IDS), self.rng.choice([b"", *GROUPS])


def random_call(rng: Random, transitions: list[Transition], tokens: dict[bytes, bytes]) -> FuzzCall:
    """Return a random call. `tokens` maps job ids to their current fencing tokens."""
    transition, generator = rng.choice(transitions), _CallGenerator(rng, tokens)
    keys = [generator.key(name) for name in transition.keys]
    args = [generator.arg(name) for name in transition.args]
    if transition.name == "take" and rng.random() < 0.9:
        args.pop()  # The module declines `reports`.
    if transition.more_args:
        for _ in range(
            rng.choice([0, 1, 1, 2, 3, 8, 20]) if rng.random() < 0.98 else rng.choice([300, 999, 1000, 1001])
        ):
            generator.next_job()
            args += [generator.arg(name) for name in transition.more_args]
    elif transition.optional_args and rng.random() < 0.5:
        args = args[: len(transition.args) - rng.randint(1, transition.optional_args)]
    if rng.random() < 0.8:
        # The genqueue script derives the base from the row key and the id, so they must match.
        is_consistent = transition.name != "genqueue" or keys[0] == BASE + b"job:" + args[0]
        return FuzzCall(transition, keys + args, is_well_formed=is_consistent)
    return FuzzCall(transition, _mutate(rng, keys, args, generator.job), is_well_formed=False)


def _mutate(rng: Random, keys: list[bytes], args: list[bytes], job: bytes) -> list[bytes]:
    parts = keys + args
    for _ in range(rng.choice([1, 1, 2, 3])):
        index = rng.randrange(len(parts)) if parts else 0
        match rng.randrange(10):
            case 9 if parts:
                parts[rng.randrange(min(len(keys), len(parts)))] = BASE + b"job:" + job + rng.choice(JOB_KEY_SUFFIXES)
            case 0 | 1 | 2 if parts:
                parts[index] = random_key(rng)
            case 3 if parts:
                parts[index] = rng.choice(parts)
            case 4 if parts:
                parts[index] = rng.choice(
                    [b"", b"emq:{q}", b"\x00", b"x" * rng.choice([255, 256, 257, 5000]), BASE + b"job:"]
                )
            case 5 if parts:
                del parts[index]
            case 6:
                parts += rng.choices(NUMBERS, k=rng.choice([1, 2, 3, 400]))
            case 7 if parts and rng.random() < 0.1:
                parts[index] = b"B" * rng.choice([1 << 16, 3 << 20])
            case _ if parts:
                parts[index] = rng.choice(NUMBERS)
    return parts
