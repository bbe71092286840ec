from tests.support.worker_fixtures import *  # noqa: F403 - registers the fixtures for this directory
