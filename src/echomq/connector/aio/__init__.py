"""The asyncio connector."""
