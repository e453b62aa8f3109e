"""Keeps a Ray head that a test or a benchmark starts from contacting other machines.

Even with usage statistics disabled, a head queries the metadata addresses of three clouds unless
`~/ray_bootstrap_config.yaml` exists, and `ray start` reports that the statistics are disabled.
"""

import os
from pathlib import Path


def offline_environment(home: Path) -> dict[str, str]:
    """Prepare `home` as a home directory, and return the environment variables for a Ray head.

    `conftest.py` applies them to all tests. Call this function in a benchmark that starts a head,
    and in a test that changes HOME. Caches and settings stay in the real home directory.
    """
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(home),
        "XDG_CACHE_HOME": os.environ.get("XDG_CACHE_HOME", str(Path.home() / ".cache")),
        "XDG_CONFIG_HOME": os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config")),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "none",  # not a URL, so no request can be made
    }
