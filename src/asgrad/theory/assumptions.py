"""What every theorem assumes, and how each argument of a problem bears on that.

The proofs need a smooth f, and gradients that are unbiased for this f given all earlier steps.
An argument that `OPTIONS` does not list voids every bound, and fails a test. The gate for recipe
parts is `check_sgd_steps`; a test holds it against a table of all their fields.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from asgrad.kernels import is_builtin
from asgrad.methods.theorems import Constants
from asgrad.problems import CompiledProblem, LeastSquares, Perceptron, Problem
from asgrad.problems.arguments import ARGUMENTS
from asgrad.problems.dataset_problem import DatasetProblem
from asgrad.problems.linear.sparsity import has_lazy_l2

SMOOTH, UNBIASED, INDEPENDENT = "a smooth loss", "unbiased gradients", "independent minibatches"
BOUNDED_NOISE, BOUNDED_HETEROGENEITY = "a finite σ²", "a finite ζ²"
_HARMLESS = (
    "accuracy alpha arrays buffer_names decimal deltas device dim drop equal evaluate "
    "evaluation_batch fast_convolutions features full_gradient fused gradient gradient_norm header "
    "heterogeneity image_shape label local_gradient missing n_workers noise owner redraw_x0 "
    "regularization seed smoothness spectrum targets test test_loss torch_steps training x0 "
    "fixed_buffers compile cuda_graphs shifts_labels likelihood"
)
OPTIONS = {
    **dict.fromkeys(_HARMLESS.split(), ""),
    "batch": "noisy",
    "split": "differing",
    "hidden": "relu",
    "channels": "relu",
    "module": "kinks random coupled",
    "loss": "kinks random coupled",
    "data": "random ordered",
    "collate_fn": "random coupled",
    "reshuffle": "reshuffled",
    "regularizer": "lazy",
    "augment": "augmented",
    "autocast": "rounded",
    "evaluation_rows": "subset",
}
"""The traits that each argument of a built-in problem can give it."""
_VIOLATIONS = {
    "relu": (SMOOTH, "with ReLU, no finite L exists; use a TorchProblem with Tanh or GELU"),
    "kinks": (SMOOTH, "{} has a kink; use smooth layers and losses, such as GELU and MSELoss"),
    "rounded": (SMOOTH, "autocast rounds the model; omit it"),
    "random": (UNBIASED, "f uses one fixed draw of Dropout or random transforms; remove them"),
    "coupled": (
        UNBIASED,
        "the batch loss is not a plain mean over samples; remove what couples them, such as "
        "BatchNorm, class weights or padding",
    ),
    "augmented": (UNBIASED, "f is the loss without augment; augment the data beforehand"),
    "subset": (UNBIASED, "f omits training samples; set evaluation_rows=None"),
    "lazy": (UNBIASED, "'lazy-l2' takes the L2 term at a later model than the loss; use 'l2'"),
    "noisy": (
        BOUNDED_NOISE,
        "the minibatch noise of least squares grows without bound with the model; use batch=None",
    ),
    "differing": (
        BOUNDED_HETEROGENEITY,
        "the workers' least-squares gradients differ without bound; use split='shared'",
    ),
    "ordered": (INDEPENDENT, "an iterable dataset has a fixed order; use a map-style one"),
    "reshuffled": (
        INDEPENDENT,
        "the problem reshuffles its samples; omit reshuffle, or use the method 'reshuffling' with "
        "batch=None and one worker per minibatch",
    ),
}
"""The assumption that each trait violates, with the reason and the remedy."""
_DOUBTS = {
    "unknown": (SMOOTH, "asgrad cannot judge the operation {}"),
    "unprobed": (f"{SMOOTH} and {UNBIASED}", "probing the module failed with {}"),
    "own": (f"{SMOOTH}, {UNBIASED} and {INDEPENDENT}", "the problem is your own code"),
}


def check_assumptions(constants: Constants, problem: Problem) -> Constants:
    """Return `constants` with the assumptions that `problem` violates, and the unchecked ones."""
    traits = _find_traits(problem)
    declared = {trait: _VIOLATIONS[trait] for row in OPTIONS.values() for trait in row.split()}
    unmet, unchecked = (
        tuple((name, why.format(traits[key])) for key, (name, why) in rows.items() if key in traits)
        for rows in (declared, _DOUBTS)
    )
    given = () if "own" in traits else getattr(problem, ARGUMENTS, ())
    unmet += tuple(("known options", f"omit {name}") for name in given if name not in OPTIONS)
    is_same = (unmet, unchecked) == (constants.unmet, constants.unchecked)
    return constants if is_same else replace(constants, unmet=unmet, unchecked=unchecked)


def _find_traits(problem: Problem) -> dict[str, str]:
    """Return the traits of `problem`, each with the detail that its message needs, if any."""
    probe = getattr(problem, "_probe_traits", None)  # importing TorchProblem would need PyTorch
    traits: dict[str, str] = probe() if probe else {}
    if not (is_builtin(type(problem)) and (probe or isinstance(problem, CompiledProblem))):
        traits["own"] = ""
    if isinstance(problem, Perceptron) and (problem.hidden or problem._convolutions):
        traits["relu"] = ""
    if (
        isinstance(problem, DatasetProblem)
        and problem.reshuffle
        and 0 < problem.batch < problem.sample_counts.max()
    ):
        traits["reshuffled"] = ""
    if has_lazy_l2(problem):
        traits["lazy"] = ""
    if isinstance(problem, LeastSquares):
        traits |= dict.fromkeys(_find_unbounded_constants(problem), "")
    return traits


def _find_unbounded_constants(problem: LeastSquares) -> list[str]:
    """Return the traits of least squares whose minibatches or shards differ in their Hessians.

    Their gradients then differ in proportion to x. Two Hessians that differ at all also differ
    along a random direction.
    """
    direction = np.random.default_rng(0).standard_normal(problem.features.shape[1])
    curvatures = np.split(np.square(problem.features @ direction), problem.shards.bounds[1:-1])
    sampled = [each for each in curvatures if 0 < problem.batch < each.size]
    groups = {"noisy": sampled, "differing": [np.array([each.mean() for each in curvatures])]}
    return [
        trait
        for trait, group in groups.items()
        if any(np.ptp(each) > 1e-9 * each.max() for each in group)
    ]
