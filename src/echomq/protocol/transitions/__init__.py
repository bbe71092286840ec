"""Typed handles for the protocol's transitions, grouped by family.

A handle validates its arguments and returns a `Call`, which decodes the server's reply into a verdict. It does no I/O,
so a `ValidationError` means that nothing was sent. Each module's scripts are in the matching directory of `../lua/`.

Unless stated otherwise, batch sizes and limits range from 1 to 1000, and times are milliseconds on the server clock.
"""
