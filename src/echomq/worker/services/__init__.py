"""Background work beside the jobs: leases, cancellations, recovery, maintenance, schedules and workflows."""
