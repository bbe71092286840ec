"""Managing and firing schedules. See docs/protocol/schedules.md."""
