"""The linter of the Lua scripts reports real mistakes, at the place where they were written."""

import shutil

import pytest

from echomq.protocol.scripts import Script
from tools import lint_lua


def assemble(body: str) -> Script:
    fragment = "local function shared() end\nlocal function dead() end\n"
    return Script(f"{fragment}{body}".encode(), b"", ("lib/fragment.lua:1", "lib/fragment.lua:2", "body.lua:7"))


@pytest.mark.skipif(not shutil.which("luacheck"), reason="needs luacheck")
def test_reports_unknown_names_and_code_that_no_script_uses() -> None:
    warnings = lint_lua.find_warnings([assemble("return shared(KEYS[1])"), assemble("return misspelled")])
    assert [each.split()[:2] for each in warnings] == [["body.lua:7:", "(W113)"], ["lib/fragment.lua:2:", "(W211)"]]


@pytest.mark.parametrize(("setting", "passes"), [("", True), ("require", False)])
def test_missing_tool_only_fails_where_it_is_required(
    monkeypatch: pytest.MonkeyPatch, setting: str, passes: bool
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("ECHOMQ_LUA_TOOLS", setting)
    assert lint_lua.run_luacheck() is passes
