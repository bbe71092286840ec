"""An in-memory key-value store with the data types and expiry rules of a server."""
