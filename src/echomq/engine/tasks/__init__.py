"""Task definitions, messages and retry policies. Nothing here performs I/O."""
