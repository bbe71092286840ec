"""Chooses which worker tests are repeated with the native module."""

import pytest

# These features are implemented in Python or only in Lua, so their fast tests suffice to cover the native module.
_MODULE_INDEPENDENT = {
    "admin/worker/test_control.py",
    "engine/worker/test_batches.py",
    "engine/worker/test_compression.py",
    "engine/worker/test_hooks.py",
    "engine/worker/test_multiple_queues.py",
    "engine/worker/test_serialization.py",
    "engine/worker/test_shutdown.py",
    "engine/worker/test_tasks.py",
    "engine/worker/test_thread_timeouts.py",
    "schedules/worker/test_schedule_registration.py",
    "schedules/worker/test_scheduler.py",
    "sharding/worker/test_shards.py",
    "workflows/test_workflow_api.py",
}


def pytest_itemcollected(item: pytest.Function) -> None:
    """Repeat the slow tests of those features with the native module only in the extended tier."""
    uses_module = hasattr(item, "callspec") and item.callspec.params.get("with_module") == "module"
    is_slow = any(mark.name == "slow" for mark in getattr(item.function, "pytestmark", ()))
    if uses_module and is_slow and any(map(item.path.match, _MODULE_INDEPENDENT)):
        item.add_marker(pytest.mark.extended)
