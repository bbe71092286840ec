"""Scenarios in which real packets are dropped between hosts, and all work must continue on the new primary."""
