"""Plot the trace bound of pure, random and shuffled assignment on non-IID data."""

import numpy as np
from matplotlib.figure import Figure
from scipy.optimize import minimize_scalar

import asgrad as ag

unit = ag.theory.Constants(smoothness=1, variance=0, heterogeneity=1, f_start=1, f_star=0)
lengths = [2000, 8000, 32000]
stepsizes = [0.002, 0.004, 0.008, 0.016]


def tune_bound(trace):
    def log_bound(power):
        return np.log(ag.theory.trace_bound(trace, unit, 10**power).value)

    return np.exp(minimize_scalar(log_bound, bounds=(-3, -1.5), options={"xatol": 0.25}).fun)


figure = Figure(figsize=(8, 3.2), layout="constrained")
left, right = figure.subplots(1, 2)
for method, style in {"pure": "o-", "random": "s-", "shuffled": "^-"}.items():
    traces = [ag.simulate(method, "fixed:linear", n_workers=10, steps=T) for T in lengths]
    bounds = [tune_bound(trace) for trace in traces]
    costs = [ag.theory.trace_bound(traces[0], unit, s).terms[1].value for s in stepsizes]
    left.loglog(lengths, bounds, style, label=method)
    right.loglog(stepsizes, costs, style)
    print(f"{method} exponent: {np.polyfit(np.log(lengths), np.log(bounds), 1)[0]:.2f}")
left.set(title="Bound at its best stepsize", xlabel="steps T", ylabel="mean ‖∇f‖²", ylim=(0.008, 1))
right.set(title="Cost of heterogeneity, T = 2000", xlabel="stepsize γ")
for axes, ticks in [(left, lengths), (right, stepsizes)]:
    axes.set_xticks(ticks, ticks)
    axes.set_xticks([], minor=True)
figure.legend(loc="outside right center")
figure.savefig("trace-bound.png", dpi=150)
