"""Define methods in plain Python, using weights, a gradient table and a timer."""

import numpy as np
from golden import digest, expect

import asgrad as ag


class Weighed(ag.Method):
    """Gather `size` gradients, weigh each by 1/√(1 + delay), then step with their mean."""

    name = "weighed"

    def __init__(self, size=3):
        self.size = size

    def start(self, server):
        self.gathered = 0
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        delay = server.step - read_step
        server.apply(weight=(1 + delay) ** -0.5 / self.size)
        self.gathered += 1
        if self.gathered == self.size:
            server.take_step()
            self.gathered = 0
        server.assign(worker)


class Ticking(ag.Method):
    name = "ticking"

    def __init__(self, period=2.0):
        self.period = period

    def n_alarms(self, n_workers):
        return 1

    def n_entries(self, n_workers):
        return 1

    def start(self, server):
        self.n = 0
        server.set_alarm(0, self.period)
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.hold(0)
        self.n += 1
        server.assign(worker)

    def alarm(self, server, alarm):
        if self.n:
            server.weigh(0, 1 / self.n)
            server.take_step()
            server.clear(0)
            self.n = 0
        server.set_alarm(0, self.period)


problem = ag.problems.Tridiagonal(20, n_workers=4)
recipe = ag.Recipe(Weighed(), stepsize=ag.stepsizes.Koloskova())
run = ag.train(problem, recipe, 0.1, workers=ag.Virtual("linear"), steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
expect("model", run.model)
found = ag.compare(
    problem, ag.times.Linear(), [Weighed()], stepsizes=[0.1, 0.5], until_time=50, seeds=1
)
expect("line", [found.lines[0].stepsize, found.lines[0].gradient_norm])

times = ("exponential", ag.times.Outages(uptime=30.0, downtime=5.0))
trace = ag.simulate(Ticking(), times, n_workers=4, until_time=100)
expect("ticking", digest(trace))
expect("ticking: model", ag.replay(trace, problem, 0.1).models[:, 0])


class Restless(ag.Method):
    """Use the rest of the server API: clock, random generator, work, restart and cancel."""

    any_worker = True

    def start(self, server):
        self.seen = []
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        self.seen.append((server.now, server.job_time))
        if server.rng.random() < 0.2:
            server.drop()
        else:
            server.apply(0.5)
            server.take_step()
        other = (worker + 1) % server.n_workers
        if server.step % 7 == 3:
            server.restart(other)
        elif server.step % 7 == 5:
            server.cancel(other)
            server.assign(other)
        server.assign(worker, work=2)


method = Restless()
expect("restless", digest(ag.simulate(method, "sqrt", n_workers=4, steps=40, seed=3)))
expect("seen", method.seen[:10])
