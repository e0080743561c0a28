"""Downloads that hold the differences of all steps that a worker lacks."""

import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.experiments.comparison.findings.usage import measure_usage


@pytest.mark.parametrize("link", ["links:size=80,bandwidth=80", "downlink:1"])
@pytest.mark.parametrize(("n_workers", "seconds"), [(1, 0.25), (3, 0.75), (6, 1.0)])
def test_download_grows_with_the_missed_steps_up_to_a_model(link, n_workers, seconds):
    """A model takes 1 s, and one difference in bfloat16 a quarter of that."""
    times = f"fixed:{'/'.join(str(100 + i) for i in range(n_workers))}+{link}"
    trace = ag.simulate("pure+download:bf16", times, n_workers=n_workers, steps=3 * n_workers)
    downloads = (trace.jobs.start_time - trace.jobs.assign_time).reshape(4, n_workers)
    assert_allclose(downloads[0], 0.25)
    assert_allclose(downloads[2], seconds)
    usage = measure_usage(trace, trace.recipe, ag.times.Fixed(), 10, "float64")
    is_sent = (trace.jobs.start_time >= 0) & (trace.jobs.assign_time < trace.header.end_time)
    assert usage["download_bytes"] == pytest.approx(80 * downloads.ravel()[is_sent].sum())
