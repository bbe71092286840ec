"""The servers that tests run against: one in memory, and a private real one."""
