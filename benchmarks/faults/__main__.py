"""Inject faults into real runs, and check their results. Exit with code 1 if a check fails."""

from benchmarks.common.driver import build_app
from benchmarks.faults import bad_days, long_job, many_workers, own_disks

app = build_app(__doc__, [bad_days, long_job, many_workers, own_disks])

if __name__ == "__main__":
    app()
