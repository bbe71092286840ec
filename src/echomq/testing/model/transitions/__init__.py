"""One function per transition, grouped like `echomq.protocol.transitions`."""
