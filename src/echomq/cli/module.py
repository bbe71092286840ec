"""`echomq module path`: where the server's module of this installation is."""

from typing import Final

from echomq.cli.exits import ExitCode
from echomq.cli.render import View
from echomq.embedded.module import missing_module_reason, module_path

__all__ = ["TODO", "show_path"]

TODO: Final = (
    "for the module mend that (most often: install a C compiler), and install echomq once more, from its sources (pip"
    " install --force-reinstall --no-cache-dir)"
)


def show_path(view: View) -> int:
    """Show the path of the module, as ``--loadmodule`` takes it; the exit is NOT_SO when there is none."""
    path = module_path()
    if path is None:
        view.say(
            f"echomq: this installation has no module: {missing_module_reason()}. Everything works through scripts; {TODO}"
        )
        return ExitCode.PRECONDITION_FAILED
    if view.is_json:
        view.record({"path": str(path)})
    else:
        view.lines({}, "path", [str(path)])
    return ExitCode.OK
