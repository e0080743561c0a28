"""A suite that cannot store a run raises an error, instead of blaming the method."""

import errno
import os

import pytest

import asgrad as ag
from asgrad.experiments.comparison.storage import writer


@pytest.mark.slow
def test_full_disk_ends_the_suite_with_its_own_hint(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(writer, "write_piece", fail)
    with pytest.raises(ag.AsgradError, match=r"cannot write.*No space.*repeat the suite") as caught:
        ag.suite(["pure+mishchenko"], scenarios="stragglers", out=tmp_path, progress=False)
    assert "out=" not in str(caught.value)
