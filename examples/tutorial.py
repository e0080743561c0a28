"""From an idea to a paper figure: the code of docs/guide/tutorial.md.

It writes gantt.png, loss.pdf, loss.png and table.tex to the current folder.
"""

# %% 1. Simulate a straggler
from dataclasses import dataclass

import numpy as np

import asgrad as ag

times = "stragglers:share=0.25,slowdown=5"
traces = {}
for method in ["sync", "pure"]:
    trace = ag.simulate(method, times, n_workers=4, until_time=20)
    print(f"{method}: {trace.n_steps} steps, maximum delay {trace.summary.tau_max}")
    traces[method] = trace
ag.report.gantt(traces).savefig("gantt.png")


# %% 2. Compare two methods
def digits(workers, split="label"):
    return ag.problems.Softmax(
        "digits", n_workers=workers, split=split, batch=4, regularization=0.01
    )


goal = {"metric": "loss", "target": 0.8, "until_time": 600}
iid = digits(4, "shared")
print(ag.compare(iid, times, ["sync", "pure"], **goal))


# %% 3. Write a method
@dataclass
class Weighted(ag.Method):
    power: float | None = None
    name = "weighted"

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        delay = server.step - read_step
        server.apply(weight=(1 + delay) ** (self.power or 0))
        server.take_step()
        server.assign(worker)

    def tuning_range(self, n_workers):  # optional: the values to try if no power is given
        return ag.methods.TuningRange("power", [-1, 0, 1], minimum=-1, maximum=1)


print(ag.compare(iid, times, ["sync", "pure", Weighted(power=-1)], **goal))

# %% 4. Switch to non-IID data
non_iid = digits(4, "label")
print(ag.compare(non_iid, times, ["sync", "pure", Weighted(power=-1)], **goal))

# %% Find the cause
trace = ag.simulate("pure", times, n_workers=4, until_time=600)
print(ag.theory.diagnose(trace, non_iid, stepsize=0.0879))

# %% Revise the method
comparison = ag.compare(non_iid, times, ["sync", "pure", Weighted()], **goal)
print(comparison)

# %% 5. Rank it among the baselines
ours = Weighted(power=1)
print(ag.suite([ours], on="processes"))

# %% 6. Train on threads
threads = ag.Threads(sleep=ag.times.Fixed([0.002, 0.002, 0.002, 0.01]))
run = ag.train(non_iid, ours, stepsize=0.015, workers=threads, steps=2000)
print(f"loss {run.loss[-1]:.2f}, accuracy {run.accuracy[-1]:.1%}")

replayed = ag.replay(run.trace, non_iid, 0.015)
model = replayed.models[:, 0]  # a row per parameter, and a column per stepsize and seed
print("replay is identical:", np.array_equal(model, run.model))

# %% 7. Make the figure and the table
labels = {"weighted": "Ours", "sync": "Synchronous SGD", "pure": "Asynchronous SGD"}
figure = comparison.plot(metric="loss", labels=labels)
figure.savefig("loss.pdf")
figure.savefig("loss.png", dpi=200)
comparison.to_latex("table.tex", labels=labels)
