"""The network layer: a sans-I/O RESP protocol, with an asyncio connector and a synchronous connector on top."""
