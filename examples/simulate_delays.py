"""Simulate synchronous and asynchronous SGD with one straggler and compare their delays."""

import asgrad as ag

times = ag.times.Fixed([1, 1, 3])  # seconds per gradient for each worker

for method in ("sync", "pure"):
    summary = ag.simulate(method, times, n_workers=3, until_time=30).summary
    print(f"{method} steps: {summary.n_steps}")
    print(f"{method} maximum delay: {summary.tau_max}")
    print(f"{method} idle seconds: {summary.idle_times.sum():g}")
