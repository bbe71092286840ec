"""The `echomq job` commands. Importing a module registers its commands, in the order that the help shows them."""

# isort: off
from echomq.cli.commands.job import add, details, listing, actions, signal, debug  # noqa: F401
from echomq.cli.commands.job.common import group

__all__ = ["group"]
