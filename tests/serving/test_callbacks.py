"""The callbacks for Hugging Face and Lightning, with tiny models that are not downloaded."""

import pytest
import torch

import asgrad as ag

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),
]  # the trainers warn about missing GPUs and more
WAIT = 120


def make_gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=50, n_positions=8, n_embd=8, n_layer=1, n_head=1))


def fit_gpt(model, folder, max_steps, **options):
    """Train with a Trainer, and return the first token of each batch."""
    from transformers import Trainer, TrainingArguments

    from asgrad.serving.huggingface import JoinCallback

    seen = []

    def collate(rows):
        seen.append(rows[0]["input_ids"][0])
        tokens = torch.tensor([row["input_ids"] for row in rows])
        return {"input_ids": tokens, "labels": tokens}

    arguments = TrainingArguments(
        folder, max_steps=max_steps, learning_rate=0.01, per_device_train_batch_size=2,
        logging_steps=1, save_strategy="no", report_to=[], disable_tqdm=True,
    )  # fmt: skip
    data = [{"input_ids": [token] * 4} for token in range(50)]
    callbacks = [JoinCallback(timeout=WAIT, **options)]
    Trainer(
        model, arguments, data_collator=collate, train_dataset=data, callbacks=callbacks
    ).train()
    return seen


def test_trainers_see_different_data_and_from_pretrained_loads_the_run(start_server, tmp_path):
    from transformers import AutoModelForCausalLM

    server = start_server("pure+local-steps:n=5", 1.0, steps=3)
    first = fit_gpt(make_gpt(), tmp_path / "a", max_steps=5, total_steps=None)
    second = fit_gpt(model := make_gpt(), tmp_path / "b", max_steps=1000)
    run = server.result(WAIT)
    assert first[:5] != second[:5]
    assert (run.workers[0].steps, run.workers[0].samples) == (15, 30)
    tokens = torch.tensor([[token] * 4 for token in first + second])
    before, after = (each.eval()(tokens, labels=tokens).loss for each in (make_gpt(), model))
    assert after < before
    assert 0 < run.result.loss[-1] < 1.2 * before  # its scale depends on the Trainer's version
    loaded = AutoModelForCausalLM.from_pretrained(run.folder)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
    make_gpt().load_state_dict(run.state_dict())  # including the tied output layer


def test_trainer_runs_streaming_diloco(serve, tmp_path):
    from asgrad.serving.server.run_folder import verify_served_run

    result = serve("streaming-diloco:local_steps=4,outer_momentum=0")
    seen = fit_gpt(model := make_gpt(), tmp_path / "a", max_steps=11)
    run = result()
    assert (run.workers[0].steps, run.trace.n_steps) == (11, 6)
    tokens = torch.tensor([[token] * 4 for token in seen])
    before, after = (each.eval()(tokens, labels=tokens).loss for each in (make_gpt(), model))
    assert after < before
    torch.testing.assert_close(run.state_dict(), model.state_dict(), rtol=0, atol=0)
    assert verify_served_run(run.folder)[-1] == 6


def test_lora_sends_only_its_adapters(start_server, tmp_path):
    from peft import LoraConfig, PeftModel, get_peft_model

    model = get_peft_model(make_gpt(), LoraConfig(r=2, target_modules=["c_attn"]))
    server = start_server("pure+local-steps:n=5", 1.0, steps=2)
    fit_gpt(model, tmp_path / "a", max_steps=1000)
    run = server.result(WAIT)
    assert run.workers[0].bytes_up == 2 * 4 * (2 * 8 + 24 * 2)
    loaded = PeftModel.from_pretrained(make_gpt(), run.folder)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.xdist_group("Ray")  # the process that imports transformers anyway
def test_load_best_model_at_end_raises_before_joining(tmp_path, error_line, monkeypatch):
    from transformers import TrainingArguments

    from asgrad.serving.huggingface import JoinCallback

    monkeypatch.setattr(
        "asgrad.serving.trainers.trainer_callback.join", lambda *_: pytest.fail("joined")
    )
    arguments = TrainingArguments(
        tmp_path, load_best_model_at_end=True, eval_strategy="steps", report_to=[]
    )
    text = error_line(lambda: JoinCallback().on_train_begin(arguments, None, None))
    assert text.startswith("JoinCallback: load_best_model_at_end would send an old checkpoint")


def test_lightning_stops_with_the_run(start_server):
    import lightning

    from asgrad.serving.lightning import JoinCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.x = torch.nn.Parameter(torch.zeros(()))

        def training_step(self, batch):
            return ((self.x - batch) ** 2).mean() / 2

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    server = start_server("pure+local-steps:n=3", 1.0, steps=2)
    trainer = lightning.Trainer(
        max_epochs=100, accumulate_grad_batches=2, callbacks=[JoinCallback(timeout=WAIT)],
        barebones=True,
    )  # fmt: skip
    trainer.fit(module := Module(), torch.utils.data.DataLoader(torch.ones(16), batch_size=4))
    run = server.result(WAIT)
    assert module.x.item() == run.result.model[0] == pytest.approx(1 - 0.9**6)
    assert (run.workers[0].steps, run.workers[0].samples) == (6, 48)
    assert isinstance(run, ag.serving.ServedRun)
