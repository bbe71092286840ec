"""Format the saved rows for docs/benchmarks.md and the README."""

from comparison.markdown import number, table

from costs.report import Report, Row, worst_first

PEERS = ("Dramatiq", "Celery")


def cost_table(report: Report) -> str:
    """Return the table of all rows, below a line that sums it up."""
    met = sum(not row.error and row.ratio <= row.target for row in report.rows)
    return (
        "Measured on {date} on {system} with {cpu} and {server}.".format(date=report.date, **report.machine)
        + f" {met} of {len(report.rows)} rows meet their target. **Bold marks a miss.**\n\n"
        + table(("Work", "echomq", *PEERS, "Compared with", "Ratio", "Target"), map(_cells, worst_first(report.rows)))
    )


def cost_headline(report: Report) -> str:
    """Return the README's sentences. The figures with task processes come first, because they are the default."""
    rows = {row.title: row for row in report.rows}

    def figures(name: str) -> list[str]:
        return [number(rows[f"{name} (process)"].cost), *_peers(rows[name]), number(rows[name].cost)]

    return (
        "An empty job [costs](docs/benchmarks.md#the-cost-of-features) {0} ms of CPU (Dramatiq {1}, Celery {2}), "
        "and one with 2,000 dicts {4} ms ({5}, {6}). With threads: {3} and {7}."
    ).format(*figures("empty job"), *figures("argument: 2,000 dicts"))


def _cells(row: Row) -> tuple[str, ...]:
    if row.error:
        return row.title, "", "", "", f"No result: {row.error}", "", ""
    reference = row.compared_with if row.compared_with in PEERS else f"{row.compared_with} ({number(row.reference)})"
    ratio = number(row.ratio) if row.ratio <= row.target else f"**{number(row.ratio)}**"
    return row.title, number(row.cost), *_peers(row), reference, ratio, f"{row.target:g}"


def _peers(row: Row) -> list[str]:
    return [number(row.peers[peer]) if peer in row.peers else "" for peer in PEERS]
