"""Update the table of roles in docs/reference/security.md. With `--check`, exit with 1 if it is outdated."""

import re
import sys
from pathlib import Path

from echomq.cli.permissions import Role, role_commands

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "security.md"


def update(page: str) -> str:
    """Return the page with the commands that each role adds."""
    rows, inherited = ["| Role | Adds |", "| --- | --- |"], set[str]()
    for role in Role:
        added = [name.upper().replace("|", " ") for name in role_commands(role) if name not in inherited]
        rows.append(f"| `{role}` | {', '.join(f'`{name}`' for name in added)} |")
        inherited |= set(role_commands(role))
    before, _, after = re.split(
        r"(?<=<!-- roles: python tools/acl_page.py -->\n)(.*?)(?=<!-- end -->)", page, flags=re.S
    )
    return before + "\n".join(rows) + "\n" + after


def main() -> int:
    """Update or check the page, and return the exit code."""
    page = PAGE.read_text(encoding="utf-8")
    if "--check" not in sys.argv:
        PAGE.write_text(update(page), encoding="utf-8")
    elif update(page) != page:
        sys.stderr.write(f"{PAGE.name} is out of date; run python tools/acl_page.py\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
