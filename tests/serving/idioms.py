"""The table of training loops that `test_idioms.py` runs with and without `join`.

A row is a function that builds a model with `loop.build`, trains it inside `loop.join` on
`loop.batches()`, as `differential.Loop` describes.
"""

import copy
import io
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.functional import mse_loss, normalize
from torch.nn.utils import parametrizations, prune
from torch.optim import SGD, Adam, AdamW, swa_utils
from torch.utils.checkpoint import checkpoint


class Idiom(NamedTuple):
    train: Callable
    holds: Callable = lambda state: True
    """A property that the final state dict must have, also with two workers and compression."""
    says: str = ""
    """For a loop that cannot work: a pattern for the one line that names it and the remedy."""
    tolerance: float = 1e-5
    is_cpu_only: bool = False
    """Whether the loop needs what the simulated device lacks, such as assigning to `data`."""


IDIOMS = {}


def idiom(**options):
    def register(train):
        IDIOMS[train.__name__] = Idiom(train, **options)
        return train

    return register


def mlp(*middle):
    return nn.Sequential(nn.Linear(8, 16, bias=not middle), *middle, nn.Tanh(), nn.Linear(16, 2))


def step(model, optimizer, inputs, targets):
    optimizer.zero_grad()
    mse_loss(model(inputs).float(), targets).backward()
    optimizer.step()


def fit(loop, model, optimizer=None, after_step=lambda: None):
    optimizer = optimizer or SGD([p for p in model.parameters() if p.requires_grad], 0.05, 0.9)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
            with torch.no_grad():
                after_step()


# Optimizers and gradients


@idiom()
def adamw_with_schedule(loop):
    model = loop.build(mlp)
    optimizer = AdamW(model.parameters(), 0.01)
    fit(loop, model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98).step)


@idiom()
def accumulation_and_clipping(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.1)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            for part, wanted in zip(inputs.chunk(2), targets.chunk(2), strict=True):
                (mse_loss(model(part), wanted) / 2).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()


@idiom(is_cpu_only=True, tolerance=1e-4)  # float16 can round a difference in the last bit up
def autocast_with_grad_scaler(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    with loop.join(model, optimizer, samples_per_step=8):
        for inputs, targets in loop.batches():
            for factor in (1e30, 1.0)[scaler.get_scale() < 2**9 :]:  # the first two overflow
                optimizer.zero_grad()
                with torch.autocast("cpu", torch.float16):
                    loss = factor * mse_loss(model(inputs), targets)
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()


@idiom(tolerance=0)
def bfloat16_weights(loop):
    model = loop.build(lambda: mlp().bfloat16())
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs.bfloat16(), targets)


@idiom(tolerance=1e-12)
def lbfgs_closure(loop):
    model = loop.build(lambda: mlp().double())
    optimizer = torch.optim.LBFGS(model.parameters(), 0.05, max_iter=2, history_size=1)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():

            def closure(inputs=inputs, targets=targets):
                optimizer.zero_grad()
                loss = mse_loss(model(inputs.double()), targets.double())
                loss.backward()
                return loss

            optimizer.step(closure)


@idiom(holds=lambda state: state["critic.0.weight"].abs().max() <= 0.4)
def wasserstein_gan(loop):
    model = loop.build(lambda: nn.ModuleDict({"generator": nn.Linear(8, 8), "critic": mlp()}))
    generator, critic = model.values()
    optimizers = [SGD(critic.parameters(), 0.3), SGD(generator.parameters(), 0.05)]
    with loop.join(model, optimizers):
        for inputs, _ in loop.batches():
            fake = generator(inputs.flip(0))
            for optimizer in optimizers:
                model.zero_grad()
                is_critic = optimizer is optimizers[0]
                gap = (
                    critic(inputs + 1).mean() - critic(fake.detach() if is_critic else fake).mean()
                )
                (-gap if is_critic else gap).backward()
                optimizer.step()
                for parameter in critic.parameters():
                    parameter.data.clamp_(-0.4, 0.4)


@idiom()
def sharpness_aware_minimization(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            saved = [p.detach().clone() for p in model.parameters()]
            for is_ascent in (True, False):
                optimizer.zero_grad()
                mse_loss(model(inputs), targets).backward()
                for parameter, old in zip(model.parameters(), saved, strict=True):
                    parameter.detach().copy_(old + 0.05 * is_ascent * parameter.grad)
            optimizer.step()


@idiom()
def update_by_hand(loop):
    model = loop.build(mlp)
    with loop.join(model, None):
        for inputs, targets in loop.batches():
            model.zero_grad()
            mse_loss(model(inputs), targets).backward()
            for parameter in model.parameters():
                parameter.detach().sub_(0.05 * parameter.grad)
            loop.step()


@idiom()
def functional_call_as_in_maml(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            shifted = {name: 0.9 * p for name, p in model.named_parameters()}
            optimizer.zero_grad()
            mse_loss(torch.func.functional_call(model, shifted, inputs), targets).backward()
            optimizer.step()


@idiom()
def penalty_first_and_activation_checkpointing(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            optimizer.zero_grad()
            penalty = sum(p.square().sum() for p in model.parameters())  # saved for backward
            outputs = checkpoint(model, inputs, use_reentrant=False, preserve_rng_state=False)
            (mse_loss(outputs, targets) + 0.01 * penalty).backward()
            optimizer.step()


# Projections and masks


@idiom(holds=lambda state: state["2.weight"].abs().max() == 0.0625)
def clamp_after_step(loop):
    model = loop.build(mlp)
    optimizer = torch.optim.RMSprop(model.parameters(), 0.01)
    fit(loop, model, optimizer, lambda: model[2].weight.clamp_(-0.0625, 0.0625))


@idiom(holds=lambda state: (state["0.weight"].norm(dim=1) - 1).abs().max() < 1e-6)
def unit_norm_after_step(loop):
    model = loop.build(mlp)
    fit(loop, model, after_step=lambda: model[0].weight.copy_(normalize(model[0].weight)))


def make_pruned():
    model = mlp()
    model[0].weight.data[:, ::2] *= 0.0  # half of them are −0.0
    return model


def is_pruned(state):
    return not state["0.weight"][:, ::2].any()


@idiom(holds=is_pruned)
def mask_after_step(loop):
    model = loop.build(make_pruned)
    mask = model[0].weight != 0
    fit(loop, model, after_step=lambda: model[0].weight.mul_(mask))


@idiom(holds=is_pruned)
def gradient_masked_by_value(loop):
    model = loop.build(make_pruned)
    model[0].weight.register_hook(lambda gradient: gradient * (model[0].weight != 0))
    fit(loop, model)


@idiom(holds=lambda state: state["0.weight_mask"].sum() == 64)
def prune_module(loop):
    def make():
        model = mlp()
        prune.random_unstructured(model[0], "weight", 0.5)
        return model

    fit(loop, loop.build(make))


# Buffers


@idiom(holds=lambda state: state["1.num_batches_tracked"] > 0)
def batch_norm(loop):
    fit(loop, loop.build(lambda: mlp(nn.BatchNorm1d(16))))


@idiom()
def spectral_and_weight_norm(loop):
    def make():
        first = parametrizations.spectral_norm(nn.Linear(8, 16))
        return nn.Sequential(first, nn.Tanh(), parametrizations.weight_norm(nn.Linear(16, 2)))

    fit(loop, loop.build(make))


@idiom(holds=lambda state: state["1.weight_fake_quant.scale"].shape == (2,))
def quantization_aware_training(loop):
    from torch.ao import quantization

    def make():
        model = nn.Sequential(quantization.QuantStub(), nn.Linear(8, 2), quantization.DeQuantStub())
        model.qconfig = quantization.get_default_qat_qconfig("x86")
        return quantization.prepare_qat(model.train())

    fit(loop, loop.build(make))


class ActNorm(nn.Module):
    """Initializes its weights from the first batch, and permutes its features at random."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(16))
        self.register_buffer("order", torch.randperm(16))
        self.register_buffer("is_initialized", torch.tensor(False))

    def forward(self, inputs):
        if not self.is_initialized:
            self.shift.detach().copy_(-inputs.detach().mean(0))
            self.is_initialized.fill_(True)
        return (inputs + self.shift)[:, self.order]


@idiom(holds=lambda state: state["1.is_initialized"])
def initialization_flag_and_permutation(loop):
    fit(loop, loop.build(lambda: mlp(ActNorm())))


class Tables(nn.Module):
    """Has a table with infinities that grows, and a buffer that its first batch creates."""

    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.tensor([-torch.inf, 0.0]))
        self.register_buffer("center", None)

    def forward(self, inputs):
        if self.center is None:
            self.center = inputs.detach().mean(0)
        if len(self.table) < 9:
            self.table = torch.cat([self.table[:1], self.table[:-1], self.table[-1:] + 1])
        return inputs - self.center + self.table.exp().sum() / 100


@idiom(holds=lambda state: len(state["1.table"]) > 2 and "1.center" in state)
def growing_and_created_buffers(loop):
    fit(loop, loop.build(lambda: mlp(Tables())))


@idiom(says="'adjacency' is a sparse.*persistent=False")
def sparse_buffer(loop):
    model = loop.build(mlp)
    model.register_buffer("adjacency", torch.eye(3).to_sparse())
    fit(loop, model)


@idiom(says="'1._extra_state' is a module's extra state.*buffers")
def extra_state(loop):
    members = {"get_extra_state": lambda self: {}, "set_extra_state": lambda self, state: None}
    fit(loop, loop.build(lambda: mlp(type("Stateful", (nn.Identity,), members)())))


# Averaged weights


def make_pair():
    net = mlp()
    return nn.ModuleDict({"net": net, "ema": copy.deepcopy(net).requires_grad_(False)})


@idiom()
def momentum_encoder_with_local_queue(loop):
    model = loop.build(make_pair, is_seeded=True)
    model.register_buffer("queue", torch.ones(16, 2, device=loop.device), persistent=False)
    optimizer = SGD(model.net.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model.net, optimizer, inputs, targets + model.queue.mean(0))
            with torch.no_grad():
                for average, new in zip(
                    model.ema.parameters(), model.net.parameters(), strict=True
                ):
                    average.lerp_(new, 0.2)
                model.queue = torch.cat([model.queue[8:], normalize(model.ema(inputs))])
    assert (model.queue.norm(dim=1) - 1).abs().max() < 1e-5


@idiom()
def ema_loaded_after_the_loop(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        average = {key: value.clone() for key, value in model.state_dict().items()}
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
            for key, value in model.state_dict().items():
                average[key].lerp_(value, 0.2)
        model.load_state_dict(average)
    torch.testing.assert_close(model.state_dict(), average, rtol=0, atol=0)


@idiom()
def stochastic_weight_averaging(loop):
    model = loop.build(lambda: mlp(nn.BatchNorm1d(16)))
    optimizer = SGD(model.parameters(), 0.05)
    averaged = swa_utils.AveragedModel(model)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
            averaged.update_parameters(model)
        loop.wait()
        model.load_state_dict(averaged.module.state_dict())
        swa_utils.update_bn(loop.data, model)


# Architectures


def to_tokens(inputs):
    """Return tokens from 0 to 5, so that the other rows of an embedding stay unused."""
    return (inputs[:, 0].abs() * 3).long().clamp(max=5)


@idiom()
def tied_weights(loop):
    def make():
        model = nn.Sequential(nn.Embedding(12, 4), nn.Linear(4, 12, bias=False))
        model[1].weight = model[0].weight
        return model

    model = loop.build(make)
    optimizer = Adam(model.parameters(), 0.01)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, to_tokens(inputs), targets.repeat(1, 6))


@idiom(is_cpu_only=True)
def sparse_embedding(loop):
    model = loop.build(lambda: nn.Embedding(40, 2, padding_idx=0, sparse=True))
    optimizer = torch.optim.SparseAdam(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, to_tokens(inputs), targets)


@idiom()
def frozen_backbone(loop):
    model = loop.build(mlp, is_seeded=True)
    model[0].requires_grad_(False)
    fit(loop, model)


@idiom(says="'0.weight' became trainable after joining.*before join")
def unfreezing(loop):
    model = loop.build(mlp, is_seeded=True)
    model[0].requires_grad_(False)
    fit(loop, model, SGD(model.parameters(), 0.05), model[0].requires_grad_)


@idiom(says="'0.weight_orig' became trainable after joining.*before join")
def pruning_inside_the_block(loop):
    model = loop.build(mlp)
    fit(loop, model, after_step=lambda: prune.l1_unstructured(model[0], "weight", 1))


# Loops that evaluate, switch or export inside the block


@idiom()
def batches_of_varying_size(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for index, (inputs, targets) in enumerate(loop.batches()):
            size = 8 - index % 7
            step(model, optimizer, inputs[:size], targets[:size])


@idiom()
def validation_with_swapped_weights(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        old = copy.deepcopy(model.state_dict())
        for index, (inputs, targets) in enumerate(loop.batches()):
            step(model, optimizer, inputs, targets)
            if index % 5 == 4:
                current = copy.deepcopy(model.state_dict())
                model.load_state_dict(old)
                with torch.inference_mode():
                    model.eval()(inputs)
                model.train().load_state_dict(current)


@idiom()
def best_weights_restored(loop):
    model = loop.build(lambda: mlp(nn.BatchNorm1d(16)))
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for index, (inputs, targets) in enumerate(loop.batches()):
            step(model, optimizer, inputs, targets)
            if index < 4:
                best = copy.deepcopy(model.state_dict())
        model.load_state_dict(best)
    torch.testing.assert_close(model.state_dict(), best, rtol=0, atol=0)


@idiom(is_cpu_only=True)
def done_read_in_inference_mode(loop):
    model = loop.build(lambda: mlp(nn.BatchNorm1d(16)))
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in iter(torch.inference_mode()(loop.batches().__next__), None):
            step(model, optimizer, inputs, targets)


@idiom(is_cpu_only=True)
def weight_noise(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            clean = model[0].weight.data
            model[0].weight.data = clean + 0.1 * inputs[0]
            optimizer.zero_grad()
            mse_loss(model(inputs), targets).backward()
            model[0].weight.data = clean
            optimizer.step()


@idiom(is_cpu_only=True)
def recurrent_network_with_warm_up(loop):
    model = loop.build(lambda: nn.LSTM(8, 2))
    optimizer = AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda index: min(index / 5, 1))
    hidden = None
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            optimizer.zero_grad()
            outputs, hidden = model(inputs, hidden and [h.detach() for h in hidden])
            mse_loss(outputs, targets).backward()
            optimizer.step()
            scheduler.step()


@idiom()
def embedding_with_max_norm(loop):
    model = loop.build(lambda: nn.Embedding(6, 2, max_norm=0.5))
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, to_tokens(inputs), targets)


@idiom()
def optimizer_step_in_backward(loop):
    model = loop.build(mlp)
    optimizers = {p: Adam([p], 0.01) for p in model.parameters()}

    def update(parameter):
        optimizers[parameter].step()
        optimizers[parameter].zero_grad()

    for parameter in optimizers:
        parameter.register_post_accumulate_grad_hook(update)
    with loop.join(model, list(optimizers.values())):
        for inputs, targets in loop.batches():
            mse_loss(model(inputs), targets).backward()


@idiom()
def target_network(loop):
    model = loop.build(make_pair, is_seeded=True)
    optimizer = SGD(model.net.parameters(), 0.05)
    with loop.join(model, optimizer):
        for index, (inputs, targets) in enumerate(loop.batches()):
            step(model.net, optimizer, inputs, targets + 0.5 * model.ema(inputs))
            if index % 4 == 3:
                model.ema.load_state_dict(model.net.state_dict())


@idiom()
def channels_last(loop):
    def make():
        layers = nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 2, 2), nn.Flatten()
        return nn.Sequential(*layers).to(memory_format=torch.channels_last)

    fit(loop, loop.build(make))


@idiom(is_cpu_only=True)
def flat_vector_update(loop):
    model = loop.build(mlp)
    with loop.join(model, None):
        for inputs, targets in loop.batches():
            parameters = list(model.parameters())
            gradients = torch.autograd.grad(mse_loss(model(inputs), targets), parameters)
            old, gradient = map(nn.utils.parameters_to_vector, (parameters, gradients))
            nn.utils.vector_to_parameters(old.detach() - 0.05 * gradient, parameters)
            loop.step()


@idiom()
def new_optimizer_and_frozen_layer(loop):
    model = loop.build(mlp)
    optimizer = Adam(model.parameters(), 0.01)
    with loop.join(model, optimizer):
        for index, (inputs, targets) in enumerate(loop.batches()):
            if index == 4:
                model[0].requires_grad_(False)
                optimizer = SGD(model[2].parameters(), 0.05)
            step(model, optimizer, inputs, targets)


@idiom()
def weights_shrunk_once(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for index, (inputs, targets) in enumerate(loop.batches()):
            step(model, optimizer, inputs, targets)
            if index == 5:
                with torch.no_grad():
                    model[2].weight.mul_(0.5)


@idiom()
def half_precision_export(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
        model.bfloat16()


@idiom()
def averaged_model_inside(loop):
    def make():
        net = mlp()
        return nn.ModuleDict({"net": net, "swa": swa_utils.AveragedModel(net)})

    model = loop.build(make)
    optimizer = SGD(model.net.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model.net, optimizer, inputs, targets)
            model.swa.update_parameters(model.net)


@idiom(says="added, removed or resized after the last step.*Save this worker's model")
def pruning_made_permanent(loop):
    model = loop.build(mlp)
    prune.l1_unstructured(model[0], "weight", 0.5)
    optimizer = SGD(model.parameters(), 0.05)
    with loop.join(model, optimizer):
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
        loop.wait()
        prune.remove(model[0], "weight")


# Schedules and files of the script's own


@idiom()
def rate_from_the_loops_counter(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 1.0)

    def get_rate(index):
        return 0.1 * min((index + 1) / 3, 3 / (index + 1))

    with loop.join(model, optimizer):
        loop.follow(get_rate, 9)
        for index, (inputs, targets) in enumerate(loop.batches()):
            optimizer.param_groups[0]["lr"] = get_rate(index)
            step(model, optimizer, inputs, targets)


@idiom()
def scheduler_that_is_told_the_step(loop):
    model = loop.build(mlp)
    optimizer = SGD([{"params": layer.parameters()} for layer in model[::2]], 1.0)

    def set_rates(index):
        for depth, group in enumerate(optimizer.param_groups, 1):
            group["lr"] = 0.05 * depth * 0.9**index

    set_rates(0)
    with loop.join(model, optimizer):
        loop.follow(set_rates, 9)
        for index, (inputs, targets) in enumerate(loop.batches()):
            step(model, optimizer, inputs, targets)
            set_rates(index + 1)


@idiom(is_cpu_only=True)
def whole_model_and_scheduler_saved(loop):
    model = loop.build(mlp)
    optimizer = SGD(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
    with loop.join(model, optimizer):
        loop.follow(scheduler, 9)
        for inputs, targets in loop.batches():
            step(model, optimizer, inputs, targets)
            scheduler.step()
            file = io.BytesIO()
            torch.save([model, scheduler], file)
            assert b"asgrad" not in file.getvalue()


@idiom()
def best_model_copied(loop):
    model = loop.build(mlp)
    copies = []
    fit(loop, model, after_step=lambda: copies.append(copy.deepcopy(model)))
    for best in copies:
        assert not any(value for name, value in vars(best).items() if "hooks" in name)
