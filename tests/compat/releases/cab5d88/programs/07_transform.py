"""Pass an object from ag.transforms to replay."""

import asgrad as ag

problem = ag.problems.Tridiagonal(20, n_workers=4)
trace = ag.simulate(method=ag.methods.Pure(), times=ag.times.Linear(), n_workers=4, steps=50)
print(ag.replay(trace, problem, 0.1, transform=ag.transforms.Clip(1.0)).gradient_norm[-1])
