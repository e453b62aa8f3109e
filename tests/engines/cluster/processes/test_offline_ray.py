"""A Ray head that a test starts sends no request. Ray's own code runs here, on a mock network."""

import asyncio
import os
from unittest import mock

import pytest

from tests.helpers.offline_ray import offline_environment

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def requested_urls():
    """Run the usage module of a head as `ray start` does, and return the URLs that it requests."""
    import requests
    from ray.dashboard.modules.usage_stats import usage_stats_head

    head = usage_stats_head.UsageStatsHead
    with (
        mock.patch.object(requests.Session, "send", side_effect=requests.ConnectionError) as send,
        mock.patch("socket.getaddrinfo", side_effect=OSError) as resolve,
        mock.patch("socket.socket.connect", side_effect=OSError) as connect,
        mock.patch.object(head, "gcs_client"),
        mock.patch.object(
            usage_stats_head.ray_usage_lib, "is_ray_init_cluster", return_value=False
        ),
    ):
        asyncio.run(head(mock.Mock(http_host="127.0.0.1", http_port=1)).run())
    assert not resolve.called
    assert not connect.called
    return [call.args[0].url for call in send.call_args_list]


def test_a_head_sends_requests_unless_it_has_the_offline_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RAY_USAGE_STATS_REPORT_URL")
    urls = requested_urls()
    assert any("metadata" in url for url in urls)
    assert any("usage-stats" in url for url in urls)
    with mock.patch.dict(os.environ, offline_environment(tmp_path)):
        assert requested_urls() == []


def test_all_tests_have_the_offline_environment():
    assert requested_urls() == []
