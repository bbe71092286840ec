"""The decoded reply of an election, which chooses one of an application's processes as leader for a limited term."""

from msgspec import Struct


class Election(Struct, frozen=True):
    """The state of an election.

    Attributes:
        leader: The candidate whose term is running, if any.
        is_new: Whether the call made the caller the leader, after another leader or a loss of data.
        state: What leaders have stored. Only `get_election` returns it.
        rank: The rank of the latest leader, even if its term has ended. Only `get_election` returns it.
    """

    leader: str | None
    is_new: bool = False
    state: bytes = b""
    rank: int | None = None
