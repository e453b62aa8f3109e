"""The S3 server that other tests start."""

import pytest

from tests.helpers import s3

pytestmark = pytest.mark.skipif(s3.why_not() is not None, reason=str(s3.why_not()))


@pytest.mark.system
def test_a_server_may_have_its_bucket_before_it_takes_files(tmp_path, monkeypatch):
    import s3fs

    written, failures = [], [OSError("no volume yet")]

    def write(files, path, content):
        if failures:
            raise failures.pop()
        written.append(path)

    monkeypatch.setattr(s3fs.S3FileSystem, "pipe_file", write)
    with s3.server(tmp_path):
        assert written == ["sites/ready", "sites/set"]


@pytest.mark.system
def test_a_server_that_has_ended_is_reported_with_its_log(tmp_path, monkeypatch):
    program = tmp_path / "weed"
    program.write_text("#!/bin/sh\necho the port is taken\n")
    program.chmod(0o755)
    monkeypatch.setattr(s3, "WEED", program)
    with pytest.raises(RuntimeError, match="the port is taken"), s3.server(tmp_path):
        pass
