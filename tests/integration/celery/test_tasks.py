"""Celery tasks on one shared worker."""

from collections.abc import Iterator

import pytest
from celery import chord

from tests.support.celery import CeleryProject, celery_project
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def project(server: RealServer) -> Iterator[CeleryProject]:
    with celery_project(server) as project, project.worker():
        yield project


def test_result_reaches_the_backend(project: CeleryProject) -> None:
    assert project.call("shop.add", 2, 3) == 5


def test_exception_reaches_the_backend(project: CeleryProject) -> None:
    with pytest.raises(ValueError, match="no stock"):
        project.call("shop.fail", "no stock")


def test_chord(project: CeleryProject) -> None:
    signature = project.celery.signature
    header = [signature("shop.add", (n, n)) for n in range(4)]
    assert chord(header, signature("shop.total"), app=project.celery).delay().get(WAIT_TIMEOUT_S) == 12
