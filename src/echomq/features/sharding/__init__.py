"""Sharding spreads one queue over several ordinary queues, so that it can outgrow one server."""
