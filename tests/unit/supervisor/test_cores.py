"""How many processes `auto` means, and when a process counts as bound to one core."""

import psutil
import pytest

from echomq.errors import InvalidOptionError
from echomq.supervisor import config
from echomq.supervisor.saturation import CpuTimes, is_bound_to_one_core, read_cpu_times


def test_auto_is_valid_on_any_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "available_cpus", lambda: 384)
    assert config.parse_processes("auto", single_process=False) == 256
    assert config.parse_processes("auto", single_process=True) == 1
    with pytest.raises(InvalidOptionError):
        config.parse_processes("all", single_process=False)


@pytest.mark.parametrize(
    ("used", "idle", "expected"),
    [
        pytest.param(9.8, 30, True, id="pure Python"),
        pytest.param(9.8, 0, True, id="unknown idle time"),
        pytest.param(9.8, 1, False, id="busy machine"),
        pytest.param(4, 30, False, id="waiting for I/O"),
        pytest.param(28, 12, False, id="native threads"),
    ],
)
def test_only_one_busy_core_beside_idle_ones_counts(used: float, idle: float, *, expected: bool) -> None:
    assert is_bound_to_one_core(CpuTimes(0, 0, 0), CpuTimes(10, used, idle)) is expected


def test_own_time_is_read_without_system_statistics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(psutil, "cpu_times")
    times = read_cpu_times()
    assert times.used > times.idle == 0
