"""Simulate with several worker-time models; inspect, save and load a trace."""

from golden import digest, expect

import asgrad as ag

trace = ag.simulate("pure", ag.times.Fixed((1, 1, 3)), n_workers=3, steps=14)
used = trace.contributions
expect("delays", used.first_step - trace.jobs.read_step[used.job])
expect("workers", trace.jobs.worker[used.job])

trace = ag.simulate(ag.methods.Shuffled(), ag.times.Linear(), n_workers=10, until_time=300, seed=0)
summary = trace.summary
expect("summary", [summary.tau_max, summary.tau_avg, summary.tau_c, summary.wasted_share])
expect("idle", summary.idle_times)
assert ag.simulate("shuffled", "linear", n_workers=10, until_time=300).equals(trace)

times = (ag.times.Exponential("sqrt"), ag.times.Links(latency=0.1), ag.times.Outages(50.0, 5.0))
trace = ag.simulate("pure", times, n_workers=8, until_time=200)
expect("lost", [trace.summary.n_lost, trace.absences.worker.size, trace.n_steps])
expect("step times", trace.step_times[::50])
trace.save("measured")
assert ag.Trace.load("measured").equals(trace)
expect(
    "from run", ag.simulate("sync", ag.times.FromRun("measured"), n_workers=8, steps=5).step_times
)

with open("times.csv", "w") as table:
    table.write("host,took\na,1.0\na,1.5\nb,3.0\nb,4.0\n")
times = ag.times.FromTable("times.csv", worker="host", seconds="took")
trace = ag.simulate("pure", times, n_workers=2, steps=20)
expect("names", trace.header.names)
expect("from table", digest(trace))

for wrong in (
    lambda: ag.simulate("puer", "linear", n_workers=2, steps=1),
    lambda: ag.Trace.load("no"),
):
    try:
        wrong()
    except ag.AsgradError as error:
        expect(f"refused {isinstance(error, ag.TraceError)}", True)
    else:
        raise AssertionError("not refused")
