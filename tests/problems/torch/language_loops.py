"""A small GPT, and DDP and DiLoCo written as plain PyTorch loops without asgrad."""

import copy
import heapq
import itertools
import math

import torch
from torch import nn

VOCABULARY, LENGTH, BATCH = 11, 6, 2
SECONDS = 1.0, 1.37, 2.93
CLIP, ACCUMULATE, WARM_UP = 0.3, 2, 4


class GPT(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.tokens, self.places = nn.Embedding(VOCABULARY, width), nn.Embedding(LENGTH, width)
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.up = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, 2 * width)
        self.down, self.head = nn.Linear(2 * width, width), nn.Linear(width, VOCABULARY, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, tokens):
        x = self.tokens(tokens) + self.places.weight
        q, k, v = self.qkv(self.norm1(x)).chunk(3, -1)
        x = x + nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        return self.head(x + self.down(nn.functional.gelu(self.up(self.norm2(x)))))


class Stream(torch.utils.data.IterableDataset):
    """The same 400 windows in every pass."""

    def __init__(self, seed):
        generator = torch.Generator().manual_seed(seed)
        self.rows = torch.randint(VOCABULARY, (400, LENGTH + 1), generator=generator)

    def __iter__(self):
        return ((row[:-1], row[1:]) for row in self.rows)


def loss(outputs, targets):
    logits = getattr(outputs, "logits", outputs)
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def adamw(module, lr):
    matrices = [p for p in module.parameters() if p.ndim > 1]
    vectors = [p for p in module.parameters() if p.ndim == 1]
    groups = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0, "lr": lr / 2}]
    return torch.optim.AdamW(groups, lr, betas=(0.8, 0.95), eps=1e-4, weight_decay=0.1)


def muon(module, lr):
    named = dict(module.named_parameters())
    hidden = [name for name in named if name.endswith(("qkv.weight", "up.weight", "c_fc.weight"))]
    first = torch.optim.Muon([named.pop(name) for name in hidden], 3 * lr)
    return [first, torch.optim.AdamW(named.values(), lr, eps=1e-4)]


def cosine(index, length):
    if index + 1 < WARM_UP:
        return (index + 1) / WARM_UP
    progress = min(1, max(0, (index - WARM_UP) / (length - WARM_UP)))
    return (1 + math.cos(math.pi * progress)) / 2


class Trainer:
    """A copy of a model with its optimizers and the batches of some workers."""

    def __init__(self, model, build, lr, workers):
        self.model = copy.deepcopy(model)
        built = build(self.model, lr)
        self.optimizers = built if isinstance(built, list) else [built]
        self.groups = [(g, g["lr"]) for each in self.optimizers for g in each.param_groups]
        self.loaders = [iter(torch.utils.data.DataLoader(Stream(i), BATCH)) for i in workers]

    def step(self, factor, accumulate):
        self.model.zero_grad()
        for loader, _ in itertools.product(self.loaders, range(accumulate)):
            inputs, targets = next(loader)
            (loss(self.model(inputs), targets) / (accumulate * len(self.loaders))).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        for group, rate in self.groups:
            group["lr"] = rate * factor
        for optimizer in self.optimizers:
            optimizer.step()

    def run_job(self, start, first, n_steps, length):
        nn.utils.vector_to_parameters(start.clone(), self.model.parameters())
        for k in range(n_steps):
            self.step(cosine(first + k, length), ACCUMULATE)
        return start - flatten(self.model)


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def run_ddp(model, build, lr, n_steps):
    trainer = Trainer(model, build, lr, range(len(SECONDS)))
    for step in range(n_steps):
        trainer.step(cosine(step, n_steps), 1)
    return flatten(trainer.model).numpy()


def run_diloco(model, build, lr, n_local, n_rounds):
    x = flatten(model)
    outer = torch.optim.SGD([x], 0.7, momentum=0.9, nesterov=True)
    trainers = [Trainer(model, build, lr, [i]) for i in range(len(SECONDS))]
    for r in range(n_rounds):
        changes = [each.run_job(x, r * n_local, n_local, n_rounds * n_local) for each in trainers]
        x.grad = sum(changes) / len(changes)
        outer.step()
    return x.numpy()


def run_asynchronous_diloco(model, build, lr, n_local, n_jobs):
    x, n = flatten(model), len(SECONDS)
    trainers = [Trainer(model, build, lr, [i]) for i in range(n)]
    running = [(seconds, i, x, 0) for i, seconds in enumerate(SECONDS)]
    for step in range(n_jobs):
        now, i, start, n_before = heapq.heappop(running)
        x = x - 0.4 * trainers[i].run_job(start, n_before / n, n_local, n_jobs * n_local / n)
        heapq.heappush(running, (now + SECONDS[i], i, x, (step + 1) * n_local))
    return x.numpy()
