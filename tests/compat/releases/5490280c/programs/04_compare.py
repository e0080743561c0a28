"""Compare methods in two scenarios; save, load and plot the comparison."""

from golden import expect

import asgrad as ag

problems = {
    split: ag.problems.Logistic("breast-cancer", n_workers=4, split=split, batch=8, strength=0.01)
    for split in ("shared", "label")
}
asked = {"until_time": 40, "seeds": 2, "evaluations": 10}
found = ag.compare(problems, "linear", ["sync", "pure", "ace"], out="first", **asked)
lines = sorted(found.lines, key=lambda line: (line.panel, line.method))
for name in ("panel", "method", "stepsize", "gradient_norm", "loss", "times_to_target", "tau_max"):
    expect(name, [getattr(line, name) for line in lines])
assert "ace" in str(found)

curves = found.to_frame()
chosen = curves[curves.chosen].sort_values(["panel", "method", "seed", "evaluation"])
expect("curves", chosen[["step", "time", "gradient_norm"]].to_numpy()[::7])
assert ag.Comparison.load("first").to_frame().equals(curves)
found.plot().savefig("curves.png", dpi=30)
