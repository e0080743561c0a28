"""Compute constants, stepsizes, certificates and lower bounds."""

from golden import expect

import asgrad as ag

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="shared", batch=8, strength=0.01)
constants = ag.theory.constants_of(problem)
expect("constants", [constants.smoothness, constants.variance, constants.f_start])

trace = ag.simulate("pure", "linear", n_workers=4, steps=200)
method = ag.methods.Pure()
stepsize = method.theory_stepsize(constants, 200, trace)
expect("stepsize", float(stepsize))
expect("rate", float(method.rate(constants, 200, trace)))
certificate = ag.theory.certify(trace, problem, stepsize, constants=constants)
expect("measured", certificate.measured)
expect("promised", [float(rate) for rate in certificate.rates])

times = ag.theory.mean_times("linear", 4)
expect("least time", float(ag.theory.least_time(times, constants, 0.01)))
expect("gain", ag.theory.asynchrony_gain(times, batch=20))

for recipe in ("sync+faults:n=2", "pure", "pure+top-k:share=0.1,feedback=true"):
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=200)
    found = ag.theory.consistency(trace, problem, 0.05)
    expect(recipe, [found.measured, found.typical, found.gradient, found.bound])
