from tests.unit.engine.worker.execution.conftest import harness  # noqa: F401 - registers the fixture
