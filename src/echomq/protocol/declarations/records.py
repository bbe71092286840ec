"""Records for declarations."""

from msgspec import Struct


class Declared(Struct, frozen=True):
    """A worker's declaration of one subject, such as a schedule.

    Attributes:
        subject: What is declared. Only one declaration of a subject is in effect at a time.
        version: Identifies the declared value, including its location. No spaces.
        location: Where the value is stored, if that can change. No spaces.
    """

    subject: str
    version: str
    location: str = ""


class InEffect(Struct, frozen=True):
    """The declaration of a subject that is in effect.

    Attributes:
        version: See `Declared`.
        epoch: Rises whenever another version takes effect.
        location: See `Declared`.
        previous_location: Where the value was before it last moved, or empty.
    """

    version: str
    epoch: int
    location: str
    previous_location: str
