"""Whatever a run exports reloads to the trained model's outputs."""

import pytest
import torch
from safetensors import safe_open

import asgrad as ag

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
TOKENS = torch.tensor([[1, 2, 3, 4]])


def make_gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=50, n_positions=16, n_embd=8, n_layer=1, n_head=1))


def train(serve, model):
    result = serve(steps=2)
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], 0.05)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            optimizer.zero_grad()
            model(input_ids=TOKENS, labels=TOKENS).loss.backward()
            optimizer.step()
    return result().folder


def get_logits(model):
    return model.eval()(input_ids=TOKENS).logits


@pytest.mark.parametrize("kind", ["prompt", "prefix", "wte", "ln_f", "frozen A", "named", "head"])
def test_adapter_reloads_to_the_trained_outputs(serve, kind):
    import peft

    prompts = {"prompt": peft.PromptTuningConfig, "prefix": peft.PrefixTuningConfig}
    if kind in prompts:
        config = prompts[kind](task_type="CAUSAL_LM", num_virtual_tokens=2)
    else:
        saved = ["ln_f"] if kind == "head" else None
        config = peft.LoraConfig(r=2, target_modules=["c_attn"], modules_to_save=saved)
    model = peft.get_peft_model(make_gpt(), config, "other" if kind == "named" else "default")
    for name, parameter in model.named_parameters():
        if f".{kind}." in name and kind in ("wte", "ln_f"):
            parameter.requires_grad_(True)
        if kind == "frozen A" and "lora_A" in name:
            parameter.requires_grad_(False).normal_()
    before = get_logits(model)
    loaded = peft.PeftModel.from_pretrained(make_gpt(), train(serve, model))
    assert not torch.allclose(get_logits(model), before, atol=1e-4)
    torch.testing.assert_close(get_logits(loaded), get_logits(model), rtol=0, atol=1e-6)


def test_computed_prompt_is_not_exported_as_an_adapter(serve, caplog):
    import peft

    config = peft.PromptEncoderConfig(
        task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=4
    )
    folder = train(serve, peft.get_peft_model(make_gpt(), config))
    assert not list(folder.glob("adapter*"))
    assert "Call model.save_pretrained" in caplog.text


def test_model_reloads_with_its_generation_config(serve):
    from transformers import AutoModelForCausalLM

    model = make_gpt()
    model.generation_config.eos_token_id = [2, 20]
    folder = train(serve, model)
    loaded = AutoModelForCausalLM.from_pretrained(folder)
    assert loaded.generation_config.eos_token_id == [2, 20]
    torch.testing.assert_close(get_logits(loaded), get_logits(model), rtol=0, atol=0)
    with safe_open(folder / "model.safetensors", "pt") as file:
        assert file.metadata() == {"format": "pt"}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_model_reloads_in_the_trained_dtype(serve, tmp_path, dtype):
    make_gpt().half().save_pretrained(tmp_path / "base")
    load = type(make_gpt()).from_pretrained
    model = load(tmp_path / "base").to(dtype).train()
    loaded = load(train(serve, model), torch_dtype="auto")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kind", "is_frozen"),
    [("llama", False), ("llama", True), ("gpt_neox", False), ("mixtral", False)],
)
def test_warning_if_and_only_if_keys_are_missing(serve, tmp_path, caplog, kind, is_frozen):
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 16, "intermediate_size": 16, "vocab_size": 50}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model(kind, num_hidden_layers=1, **sizes, **heads)
    model = AutoModelForCausalLM.from_config(config)
    model.get_input_embeddings().requires_grad_(not is_frozen)
    keys = safe_open(train(serve, model) / "model.safetensors", "pt").keys()
    model.save_pretrained(tmp_path / "own")
    missing = set(safe_open(tmp_path / "own/model.safetensors", "pt").keys()) - set(keys)
    assert ("call model.save_pretrained" in caplog.text) == bool(missing)


@pytest.mark.parametrize("can_save", [True, False])
def test_tokenizer_of_a_trainer_reloads(serve, tmp_path_factory, recwarn, can_save):
    from transformers import AutoTokenizer, BertTokenizerFast, Trainer, TrainingArguments

    from asgrad.serving.huggingface import JoinCallback

    base = tmp_path_factory.mktemp("base")
    (base / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nred\n狐\n", "utf-8")
    tokenizer = BertTokenizerFast.from_pretrained(base, chat_template="{{ messages }}")
    tokenizer.add_tokens(["cub"])
    if not can_save:
        tokenizer.save_pretrained = None
    result = serve(steps=2)
    Trainer(
        make_gpt(),
        TrainingArguments(base, use_cpu=True, report_to=[], save_strategy="no", max_steps=4),
        train_dataset=[{"input_ids": [5, 6], "labels": [5, 6]}],
        processing_class=tokenizer,
        callbacks=[JoinCallback()],
    ).train()
    folder = result().folder
    assert any("no tokenizer" in str(w.message) for w in recwarn) != can_save
    if can_save:
        loaded = AutoTokenizer.from_pretrained(folder)
        assert loaded.encode("red 狐 cub") == [2, 5, 6, 7, 3]
        assert loaded.chat_template == "{{ messages }}"
