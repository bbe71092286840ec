"""An in-memory reference implementation of the protocol.

It backs `echomq.testing`, and the contract tests compare the Lua scripts and the C module with it. It performs no I/O,
and its clock only moves when advanced. `engine` dispatches calls to `transitions`, which use the helpers in `lib` to
operate on the keyspace in `store`.

Error replies are part of the wire format and match those of the other implementations.
"""
