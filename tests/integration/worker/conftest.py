import pytest

from tests.support.worker_fixtures import *  # noqa: F403 - registers the fixtures for this directory

# These features are implemented in Python or only in Lua, so their fast tests suffice to cover the native module.
_MODULE_INDEPENDENT = {
    "test_batches.py",
    "test_compression.py",
    "test_control.py",
    "test_hooks.py",
    "test_multiple_queues.py",
    "test_schedule_registration.py",
    "test_scheduler.py",
    "test_serialization.py",
    "test_shards.py",
    "test_shutdown.py",
    "test_tasks.py",
    "test_thread_timeouts.py",
    "test_workflow_api.py",
}


def pytest_itemcollected(item: pytest.Function) -> None:
    """Repeat the slow tests of those features with the native module only in the extended tier."""
    uses_module = hasattr(item, "callspec") and item.callspec.params.get("with_module") == "module"
    is_slow = any(mark.name == "slow" for mark in getattr(item.function, "pytestmark", ()))
    if uses_module and is_slow and item.path.name in _MODULE_INDEPENDENT:
        item.add_marker(pytest.mark.extended)
