"""The `echomq module path` command."""

from echomq.cli.base import command, command_group
from echomq.cli.doctor.module_checks import advise_build
from echomq.cli.exit_codes import CommandError
from echomq.cli.options import JsonOption
from echomq.cli.output import print_json, print_lines
from echomq.embedded.binaries import missing_module_reason, module_path

group = command_group("module", "Locate the native server module.")


@command(
    group,
    "path",
    examples=["echomq module path | xargs valkey-server --loadmodule", "echomq module path --json | jq -r .path"],
)
def show_module_path(*, json: JsonOption = False) -> None:
    """Print the path of the bundled native module."""
    path = module_path()
    if path is None:
        raise CommandError(
            f"this installation does not include the native module: {missing_module_reason()}."
            f" All features work without it. {advise_build()}"
        )
    if json:
        print_json({"path": str(path)})
    else:
        print_lines([str(path)])
