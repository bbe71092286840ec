"""Records for `declare`, which decides whose schedules and limits apply while old and new workers overlap.

Each worker periodically tells the server what its code defines. The server answers with the version that all workers
should write, so that two deployed versions of the code do not keep overwriting each other's settings.
"""

from msgspec import Struct


class Declared(Struct, frozen=True):
    """One thing that a worker's code defines, such as a schedule or the limits of a queue.

    Attributes:
        subject: Its name, such as `limits mail`. Only one declaration of a subject is in effect at a time.
        version: Identifies the declared value, including its location. No spaces.
        location: Where the value is stored, if a deploy can change that, such as the queue of a schedule. No spaces.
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
