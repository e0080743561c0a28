"""Idioms of Lightning and Transformers: alone they match the plain trainer, and together they work.

Two workers run in threads under `sync`, so each takes exactly half of the run's steps.
"""

import threading

import pytest
import torch
from torch.optim import lr_scheduler

pytestmark = [
    pytest.mark.filterwarnings("ignore"),  # the trainers warn about missing GPUs and more
    pytest.mark.slow,
    pytest.mark.xdist_group("Ray"),  # the process that imports these libraries anyway
]
EVERY_STEP = "sync+local-steps:n=1"
WAIT = 120
ROWS = torch.randn(16, 4, generator=torch.Generator().manual_seed(0)).double()
_SEEDING = threading.Lock()


def make_net(batch_norm=False):
    with _SEEDING:
        torch.manual_seed(0)
        middle = torch.nn.BatchNorm1d(3) if batch_norm else torch.nn.Tanh()
        return torch.nn.Sequential(torch.nn.Linear(4, 3), middle, torch.nn.Linear(3, 1)).double()


def fit_lightning(folder, callbacks, batch_norm=False, interval="epoch", **options):
    """Train for 10 epochs of 4 steps, and return the trainer."""
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_net(batch_norm)
            self.n_validations = 0

        def training_step(self, rows):
            return (self.net(rows) - 1).square().mean()

        def validation_step(self, rows):
            self.n_validations += 1
            self.log("loss", self.training_step(rows))
            self.log("constant", 1.0)

        test_step = validation_step

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.05)
            scheduler = lr_scheduler.ExponentialLR(optimizer, 0.95)
            return [optimizer], [{"scheduler": scheduler, "interval": interval}]

    defaults = {"max_epochs": 10, "enable_checkpointing": False, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(
        callbacks=callbacks,
        default_root_dir=folder,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **(defaults | options),
    )
    loader = torch.utils.data.DataLoader
    trainer.fit(Module(), loader(ROWS, 4), loader(ROWS, 16))
    return trainer


def join_lightning(**options):
    from asgrad.serving.lightning import JoinCallback

    return JoinCallback(**options)


def make_callback(name, **options):
    from lightning.pytorch import callbacks

    if not hasattr(callbacks, name):
        pytest.skip(f"this Lightning has no {name}")
    return getattr(callbacks, name)(**options)


def make_swa(**options):
    return make_callback("StochasticWeightAveraging", swa_lrs=0.02, device=None, **options)


def make_ema():
    return make_callback("EMAWeightAveraging", decay=0.9)


def assert_equal_states(actual, expected):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=1e-9, atol=1e-12)


@pytest.fixture
def together(serve, threads):
    """Return a function that runs `fit` in two workers; it returns their results and the run."""

    def run(fit):
        finish = serve(EVERY_STEP, workers=2)
        futures = [threads.submit(fit, index) for index in range(2)]
        return [future.result(WAIT) for future in futures], finish()

    return run


LIGHTNING_IDIOMS = {
    "epoch schedule": (None, {}),
    "step schedule": (None, {"interval": "step", "max_epochs": -1, "max_steps": 30}),
    "accumulation and clipping": (None, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1}),
    "EMA": (make_ema, {}),
    "SWA": (lambda: make_swa(swa_epoch_start=0.6), {}),
    "SWA with BatchNorm": (lambda: make_swa(swa_epoch_start=0.6), {"batch_norm": True}),
}
ORDERS = [
    (name, order)
    for name, (make, _) in LIGHTNING_IDIOMS.items()
    for order in ((1, -1) if make else (1,))
]


@pytest.mark.long
@pytest.mark.parametrize(("name", "order"), ORDERS)
def test_one_lightning_worker_matches_the_plain_trainer(name, order, serve, tmp_path):
    make, options = LIGHTNING_IDIOMS[name]
    plain = fit_lightning(tmp_path, [make()] if make else [], **options)
    finish = serve(EVERY_STEP)
    callbacks = [join_lightning(), *([make()] if make else [])][::order]
    joined = fit_lightning(tmp_path, callbacks, **options)
    run = finish()
    assert_equal_states(joined.model.state_dict(), plain.model.state_dict())
    assert_equal_states(run.state_dict(), plain.model.state_dict())
    assert (joined.max_epochs, joined.max_steps) == (plain.max_epochs, plain.max_steps)
    assert not run.warnings


@pytest.mark.long
@pytest.mark.parametrize(("name", "order"), ORDERS)
def test_run_of_two_lightning_workers_holds_the_leaders_model(name, order, together, tmp_path):
    make, options = LIGHTNING_IDIOMS[name]
    others = [[make()] if make else [] for _ in range(2)]
    joins = [join_lightning(), join_lightning()]
    trainers, run = together(
        lambda index: fit_lightning(tmp_path, [joins[index], *others[index]][::order], **options)
    )
    leader = [join.worker.is_leader for join in joins].index(True)
    module = trainers[leader].model
    assert_equal_states(run.state_dict(), module.state_dict())
    assert not run.warnings
    if make:
        average = others[leader][0]._average_model
        assert_equal_states(enumerate(module.parameters()), enumerate(average.parameters()))
        assert not torch.equal(module.net[0].weight, make_net().state_dict()["0.weight"])


def test_late_lightning_events_are_reported_and_the_end_is_validated(together, tmp_path, caplog):
    import lightning

    class Unfreeze(lightning.Callback):
        def __init__(self, start):
            self.start = start

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == self.start:
                module.requires_grad_()

    class Early(Unfreeze):
        pass

    def fit(index):
        callbacks = [join_lightning(), Unfreeze(7), Early(4)]
        return fit_lightning(tmp_path, callbacks, check_val_every_n_epoch=10)

    trainers, run = together(fit)
    assert [trainer.model.n_validations for trainer in trainers] == [1, 1]
    assert [trainer.check_val_every_n_epoch for trainer in trainers] == [10, 10]
    expected = "Unfreeze waits for epoch 7, but the run ended after 5 of this trainer's 10 epochs"
    assert [expected in text for text in run.warnings] == [True]
    assert caplog.text.count(expected) == 2


def test_swa_that_never_starts_is_reported_and_leaves_the_model(together, tmp_path):
    trainers, run = together(
        lambda _: fit_lightning(tmp_path, [join_lightning(), make_swa(swa_epoch_start=10)])
    )
    assert ["StochasticWeightAveraging waits" in text for text in run.warnings] == [True]
    assert not torch.equal(trainers[0].model.net[0].weight, make_net()[0].weight)


def test_every_lightning_worker_can_test_its_best_model(together, tmp_path):
    def fit(index):
        best = make_callback("ModelCheckpoint", dirpath=tmp_path / f"best{index}", monitor="loss")
        trainer = fit_lightning(tmp_path, [join_lightning(), best], enable_checkpointing=True)
        return trainer.test(dataloaders=torch.utils.data.DataLoader(ROWS, 16), verbose=False)

    (first, second), _ = together(fit)
    assert first == second
    assert len(list(tmp_path.glob("best*/*.ckpt"))) == 1


@pytest.mark.parametrize("length", [{"max_epochs": 2}, {"max_epochs": -1, "max_steps": 8}])
def test_total_steps_lengthens_a_lightning_trainer(length, serve, tmp_path):
    finish = serve(EVERY_STEP)
    trainer = fit_lightning(tmp_path, [join_lightning(total_steps=30)], **length)
    run = finish()
    assert (run.status, run.workers[0].steps, run.warnings) == ("budget", 30, [])
    assert trainer.max_epochs == length["max_epochs"]


def test_lightnings_early_stopping_is_no_shortfall(serve, tmp_path, caplog):
    finish = serve(EVERY_STEP)
    stop = make_callback("EarlyStopping", monitor="constant", patience=1)
    fit_lightning(tmp_path, [join_lightning(), stop])
    run = finish()
    assert (run.workers[0].steps, run.warnings) == (8, [])
    assert "join:" not in caplog.text


def fit_huggingface(folder, callbacks, **options):
    """Train for 20 steps, and return the trainer."""
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = make_net()

        def forward(self, row):
            return {"loss": (self.net(row) - 1).square().mean()}

    defaults = {"max_steps": 20, "save_strategy": "no", "logging_steps": 1, "learning_rate": 0.05}
    arguments = TrainingArguments(
        folder,
        per_device_train_batch_size=4,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        **(defaults | options),
    )
    data = [{"row": ROWS[0]}] * 16  # equal rows, because each worker has an order of its own
    trainer = Trainer(Model(), arguments, train_dataset=data, callbacks=callbacks)
    trainer.train()
    return trainer


def join_huggingface(**options):
    from asgrad.serving.huggingface import JoinCallback

    return JoinCallback(**options)


def make_stopper(step, when_reached=lambda: None):
    from transformers import TrainerCallback

    class Stopper(TrainerCallback):
        def __init__(self):
            self.step = step

        def on_step_end(self, args, state, control, **objects):
            if state.global_step == self.step:
                when_reached()
                control.should_training_stop = True

    return Stopper()


HUGGINGFACE_IDIOMS = {
    "linear decay to 0": {},
    "warm-up and cosine": {"warmup_steps": 5, "lr_scheduler_type": "cosine"},
    "epochs and accumulation": {
        "max_steps": -1,
        "num_train_epochs": 6,
        "gradient_accumulation_steps": 2,
    },
}


@pytest.mark.parametrize("name", HUGGINGFACE_IDIOMS)
def test_one_huggingface_worker_matches_the_plain_trainer(name, serve, tmp_path):
    options = HUGGINGFACE_IDIOMS[name]
    plain = fit_huggingface(tmp_path / "a", [], **options)
    finish = serve(EVERY_STEP)
    joined = fit_huggingface(tmp_path / "b", [join_huggingface()], **options)
    run = finish()
    assert_equal_states(joined.model.state_dict(), plain.model.state_dict())
    assert_equal_states(run.state_dict(), plain.model.state_dict())
    assert not run.warnings


@pytest.mark.parametrize(
    ("total_steps", "stop_at", "expected"), [(80, 99, "at 25% of the budget"), (20, 5, "")]
)
def test_short_huggingface_run_warns_unless_stopped(
    total_steps, stop_at, expected, serve, tmp_path
):
    finish = serve(EVERY_STEP)
    fit_huggingface(
        tmp_path / "a", [join_huggingface(total_steps=total_steps), make_stopper(stop_at)]
    )
    assert [expected in text for text in finish().warnings] == ([True] if expected else [])


def test_late_huggingface_events_are_reported(serve, tmp_path):
    finish = serve(EVERY_STEP, steps=10)
    callbacks = [join_huggingface(), make_stopper(17)]
    fit_huggingface(tmp_path / "a", callbacks, save_strategy="steps", save_steps=15)
    saving, stopping = finish().warnings
    assert "save_steps waits for step 15" in saving
    assert "Stopper waits for step 17" in stopping


def test_new_leaders_checkpoints_have_the_highest_numbers(serve, threads, tmp_path):
    from transformers import TrainerCallback

    import asgrad as ag

    folder = tmp_path / "checkpoints"
    (folder / "checkpoint-12").mkdir(parents=True)  # the first leader's
    finish = serve("pure+local-steps:n=1", workers=2)
    first = ag.join(torch.nn.ModuleDict({"net": make_net()})).__enter__()

    class FirstLeaderLeaves(TrainerCallback):
        def on_step_begin(self, args, state, control, **objects):
            if state.global_step == 1:
                first.__exit__(None, None, None)

    callbacks = [join_huggingface(), FirstLeaderLeaves()]
    options = {"max_steps": 10, "save_strategy": "steps", "save_steps": 5, "save_total_limit": 1}
    trainer = fit_huggingface(folder, callbacks, **options)
    finish()
    [newest] = folder.iterdir()
    assert int(newest.name.removeprefix("checkpoint-")) > 12
    assert (newest / "trainer_state.json").exists()
    assert [entry["step"] for entry in trainer.state.log_history] == [*range(1, 11), 10]


@pytest.mark.parametrize(
    ("fit", "join"), [(fit_lightning, join_lightning), (fit_huggingface, join_huggingface)]
)
def test_standalone_trainer_is_the_plain_trainer(fit, join, monkeypatch, tmp_path):
    monkeypatch.setenv("ASGRAD_STANDALONE", "1")
    plain = fit(tmp_path / "a", [])
    assert_equal_states(fit(tmp_path / "b", [join()]).model.state_dict(), plain.model.state_dict())


@pytest.mark.parametrize("library", ["lightning", "huggingface"])
def test_one_epoch_of_three_trainers_covers_the_data(library, serve, threads, tmp_path):
    import lightning
    from transformers import Trainer, TrainingArguments

    rows = [{"row": index} for index in range(60)]
    seen = []

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_net()

        def forward(self, row):
            seen.extend(row.tolist())
            return {"loss": self.net(ROWS[row % 16]).square().mean()}

        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    def prepare(seed):
        if library == "lightning":
            options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
            trainer = lightning.Trainer(
                accelerator="cpu", max_epochs=1, callbacks=[join_lightning()], **options
            )
            return lambda: trainer.fit(Model(), torch.utils.data.DataLoader(rows, 4, shuffle=True))
        options = {"use_cpu": True, "report_to": [], "save_strategy": "no", "disable_tqdm": True}
        arguments = TrainingArguments(
            tmp_path / "a", num_train_epochs=1, per_device_train_batch_size=4, seed=seed, **options
        )
        return Trainer(Model(), arguments, train_dataset=rows, callbacks=[join_huggingface()]).train

    fits = [prepare(seed) for seed in range(3)]
    finish = serve(EVERY_STEP, workers=3)
    for future in [threads.submit(fit) for fit in fits]:
        future.result(WAIT)
    finish()
    assert sorted(seen) == list(range(60))
