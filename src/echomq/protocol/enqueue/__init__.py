"""Creating jobs, including unique jobs and flows. See docs/protocol/unique.md and interoperability.md."""
