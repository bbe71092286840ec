"""State directory location, socket paths and permission checks."""

import os
import stat
import sys
from pathlib import Path

import platformdirs
import pytest

from echomq.embedded.paths import MAX_SOCKET_PATH_BYTES, ServerPaths, default_state_dir, private_dir_error, socket_url
from echomq.engine.session.connections import ServerAddress
from echomq.errors import EmbeddedServerError


def test_echomq_home_overrides_state_dir() -> None:
    assert default_state_dir({"ECHOMQ_HOME": "/a b"}) == Path("/a b")


@pytest.mark.parametrize("environ", [{}, {"ECHOMQ_HOME": ""}])
def test_state_dir_defaults_to_platform_location(environ: dict[str, str]) -> None:
    assert default_state_dir(environ).parents[1] == platformdirs.user_state_path() / "echomq"


def test_created_parent_can_be_a_state_dir_too(tmp_path: Path) -> None:
    ServerPaths.for_state_dir(tmp_path / "echomq" / "envs" / "a").prepare()
    assert private_dir_error(tmp_path / "echomq", (tmp_path / "echomq").stat(), uid=os.geteuid()) is None


def test_default_state_dir_requires_embedded_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "platformdirs", None)
    with pytest.raises(EmbeddedServerError, match="pip install"):
        default_state_dir({})
    assert str(ServerAddress(None, home=None, environ={})) == "the embedded server"


def test_socket_url_is_percent_encoded() -> None:
    assert socket_url(Path("/a b/ü?#%")) == "unix:///a%20b/%C3%BC%3F%23%25"


def test_socket_is_in_state_dir() -> None:
    assert ServerPaths.for_state_dir(Path("/srv/emq")).socket == Path("/srv/emq/valkey.sock")


@pytest.mark.parametrize("excess", [0, 1])
def test_long_socket_path_uses_fallback(excess: int) -> None:
    state_dir = Path("/" + "h" * (MAX_SOCKET_PATH_BYTES - len("//valkey.sock") + excess))
    paths = ServerPaths.for_state_dir(state_dir)
    assert (paths.socket.parent == state_dir) is (excess == 0)
    assert len(os.fsencode(paths.socket)) <= MAX_SOCKET_PATH_BYTES


def test_socket_path_limit_counts_bytes() -> None:
    state_dir = Path("/" + "ü" * 50)
    assert ServerPaths.for_state_dir(state_dir).socket.parent != state_dir


def test_fallback_socket_is_stable_and_unique() -> None:
    one, other = Path("/" + "a" * 200), Path("/" + "b" * 200)
    assert ServerPaths.for_state_dir(one).socket == ServerPaths.for_state_dir(one).socket
    assert ServerPaths.for_state_dir(one).socket != ServerPaths.for_state_dir(other).socket


def test_relative_state_dir_becomes_absolute(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert ServerPaths.for_state_dir(Path("x/../y")).state_dir == tmp_path / "y"


def test_rejects_long_explicit_socket_path() -> None:
    with pytest.raises(EmbeddedServerError, match="longer than 100 bytes"):
        ServerPaths.for_state_dir(Path("/srv"), socket=Path("/" + "s" * 100))


def test_prepare_creates_private_directories_idempotently(tmp_path: Path) -> None:
    paths = ServerPaths.for_state_dir(tmp_path / "a" / "home")
    paths.prepare()
    paths.prepare()
    assert stat.S_IMODE(paths.state_dir.stat().st_mode) == 0o700
    assert stat.S_IMODE(paths.data.stat().st_mode) == 0o700


def test_prepare_keeps_data_dir_mode(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    ServerPaths.for_data_dir(tmp_path).prepare()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o755


def test_rejects_world_writable_data_dir(tmp_path: Path) -> None:
    tmp_path.chmod(0o757)
    with pytest.raises(EmbeddedServerError, match="world-writable"):
        ServerPaths.for_data_dir(tmp_path).prepare()


def test_rejects_directory_of_another_user(tmp_path: Path) -> None:
    dir_stat = tmp_path.stat()
    assert private_dir_error(tmp_path, dir_stat, uid=dir_stat.st_uid) is None
    assert "belongs to user" in str(private_dir_error(tmp_path, dir_stat, uid=dir_stat.st_uid + 1))


@pytest.mark.parametrize("mode", [0o710, 0o701, 0o770, 0o704])
def test_rejects_directory_accessible_to_others(tmp_path: Path, mode: int) -> None:
    tmp_path.chmod(mode)
    assert f"mode {mode:o}" in str(private_dir_error(tmp_path, tmp_path.stat(), uid=os.geteuid()))


def test_checks_symlink_target(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "link"
    target.mkdir(mode=0o700)
    link.symlink_to(target)
    assert private_dir_error(link, link.lstat(), uid=os.geteuid()) is None
    target.chmod(0o755)
    assert "accessible to other users" in str(private_dir_error(link, link.lstat(), uid=os.geteuid()))


def test_rejects_symlink_of_another_user(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "link"
    target.mkdir(mode=0o700)
    link.symlink_to(target)
    assert private_dir_error(link, link.lstat(), uid=os.geteuid() + 1) is not None
