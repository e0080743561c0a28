"""Algorithm 1 of AsGrad (arXiv 2310.20452) in NumPy, checked bit for bit against asgrad.

At step t, worker i_t delivers a gradient that it computed at the earlier model x_{π_t}. The server
steps, and assigns a job at the new model to worker k_{t+1}. The methods differ only in that choice.
"""

import numpy as np

import asgrad as ag
from asgrad import streams

n, T, gamma, seed = 4, 200, 0.05, 0  # workers, steps, stepsize γ, seed of the assignment
seconds = [1.0, 2.0, 3.0, 7.0]  # per gradient, for each worker
centers = np.random.default_rng(0).normal(size=(n, 3))  # f_i(x) = ‖x − centers[i]‖² / 2
x0 = np.ones(3)


def f(x):
    """Return the mean of the workers' losses."""
    return ((x - centers) ** 2).sum() / (2 * n)


def g(x, worker, draw):
    """Return g_i(x) for i = worker. Its noise is fixed by `draw`, the worker's count of jobs."""
    return x - centers[worker] + 0.1 * np.random.default_rng([worker, draw]).normal(size=3)


def algorithm_1(next_worker):
    """Return x_0, ..., x_T. `next_worker` maps i_t to k_{t+1}."""
    x = [x0]
    queue = [[0] for _ in range(n)]  # for each of a worker's jobs, the index of its model
    finish = dict(enumerate(seconds))  # when each busy worker delivers, in order of starting
    draws = [0] * n
    for t in range(T):
        i_t = min(finish, key=finish.get)  # in a tie, the job that started first
        now, pi_t = finish.pop(i_t), queue[i_t].pop(0)  # its delay is τ_t = t − π_t
        gradient = g(x[pi_t], i_t, draws[i_t])  # g_{i_t}(x_{π_t})
        draws[i_t] += 1
        x.append(x[t] - gamma * gradient)  # x_{t+1}
        k = next_worker(i_t)  # k_{t+1}
        queue[k].append(t + 1)  # α_{t+1} = t + 1; a busy worker computes it later
        for i in (i_t, k):
            if queue[i] and i not in finish:
                finish[i] = now + seconds[i]
    return x


def pure(rng):
    """The worker that delivered gets the next job."""
    return lambda i_t: i_t


def random(rng):
    """A uniformly drawn worker gets it."""
    return lambda i_t: streams.below(rng, n)


def shuffled(rng):
    """The next worker of a permutation χ gets it. After n jobs, χ is shuffled again."""
    chi, left = np.arange(n), []

    def next_worker(i_t):
        if not left:
            streams.shuffle(rng, chi, n)
            left.extend(chi)
        return left.pop(0)

    return next_worker


problem = ag.Problem(gradient=g, loss=f, x0=x0, n_workers=n)
for rule in (pure, random, shuffled):
    # The loop borrows only the library's random numbers: a stream's key, and a position in it.
    rng = np.array([streams.stream_key(seed, streams.Purpose.METHOD), 0])
    x = algorithm_1(rule(rng))
    print(f"{rule.__name__} gradient norm: {np.linalg.norm(x[T] - centers.mean(axis=0)):.3f}")

    trace = ag.simulate(rule.__name__, ag.times.Fixed(seconds), n_workers=n, steps=T, seed=seed)
    model = ag.replay(trace, problem, gamma).models[:, 0]
    print(f"{rule.__name__} equals asgrad's: {np.array_equal(model, x[T])}")
