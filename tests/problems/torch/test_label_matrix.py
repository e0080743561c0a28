"""Each architecture, form of data and loss gives the numbers of a plain loop, or is rejected.

The plain loop gets one batch that is padded and shifted as the model needs. Only two cases may be
rejected: the user's next tokens with a loss that shifts, and default padding for a model that needs
it on the left.
"""

from functools import partial
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from asgrad import AsgradError
from asgrad.problems.torch import TokenWindows, TorchProblem

pytestmark = pytest.mark.slow
VOCABULARY, PAD, MASK, IGNORED = 24, 1, 3, -100
SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
GPT2 = {"n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 32}
BART = {"d_model": 8, "encoder_layers": 1, "decoder_layers": 1, "decoder_start_token_id": 2}
BART |= {"encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
BART |= {"encoder_attention_heads": 2, "decoder_attention_heads": 2}
T5 = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
T5 |= {"decoder_start_token_id": PAD}
MIXTRAL = SIZES | {"num_key_value_heads": 2, "num_local_experts": 4, "output_router_logits": True}
XLNET = {"d_model": 8, "d_inner": 8, "n_layer": 1, "n_head": 2, "d_head": 4}
DISTILBERT = {"dim": 8, "hidden_dim": 8, "n_layers": 1, "n_heads": 2}
GEMMA = SIZES | {"num_key_value_heads": 2, "head_dim": 4, "sliding_window": 4}
MAMBA = {"hidden_size": 8, "state_size": 4, "num_hidden_layers": 1}
BLOOM = {"hidden_size": 8, "n_layer": 1, "n_head": 2}
ELECTRA = SIZES | {"embedding_size": 8}


def add_lora(model):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(task_type="CAUSAL_LM", r=2, fan_in_fan_out=True)
    return peft.get_peft_model(model, config)


def add_prompt(model):
    peft = pytest.importorskip("peft")
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    return peft.get_peft_model(model, config)


def fuse_loss(model):
    def fused(logits, labels, **_):  # shifts, and makes no call of cross_entropy
        scores, labels = logits[:, :-1], labels[:, 1:]
        values = scores.logsumexp(-1) - scores.gather(-1, labels.clamp(min=0)[..., None])[..., 0]
        return values[labels >= 0].mean()

    model.loss_function = fused
    return model


# The own loss of a "decoder" does not shift, and a "left classifier" reads the last position.
ARCHITECTURES = {
    "gpt2": ("causal", "GPT2LMHeadModel", GPT2),
    "llama": ("causal", "LlamaForCausalLM", SIZES),
    "mixtral": ("causal", "MixtralForCausalLM", MIXTRAL),
    "gemma2": ("causal", "Gemma2ForCausalLM", GEMMA),
    "mamba": ("causal", "MambaForCausalLM", MAMBA),
    "gpt2-lora": ("causal", "GPT2LMHeadModel", GPT2, add_lora),
    "llama-prompt": ("causal", "LlamaForCausalLM", SIZES, add_prompt),
    "opt-fused": ("causal", "OPTForCausalLM", SIZES | {"ffn_dim": 8}, fuse_loss),
    "bart-decoder": ("decoder", "BartForCausalLM", BART),
    "bert-masked": ("masked", "BertForMaskedLM", SIZES),
    "roberta-masked": ("masked", "RobertaForMaskedLM", SIZES),
    "deberta-masked": ("masked", "DebertaV2ForMaskedLM", SIZES),
    "electra-masked": ("masked", "ElectraForMaskedLM", ELECTRA),
    "t5": ("translator", "T5ForConditionalGeneration", T5),
    "bart": ("translator", "BartForConditionalGeneration", BART),
    "pegasus": ("translator", "PegasusForConditionalGeneration", BART),
    "bert-classifier": ("classifier", "BertForSequenceClassification", SIZES),
    "gpt2-classifier": ("classifier", "GPT2ForSequenceClassification", GPT2),
    "bloom-classifier": ("classifier", "BloomForSequenceClassification", BLOOM),
    "xlnet-classifier": ("left classifier", "XLNetForSequenceClassification", XLNET),
    "distilbert-tagger": ("tagger", "DistilBertForTokenClassification", DISTILBERT),
    "llama-tagger": ("tagger", "LlamaForTokenClassification", SIZES | {"classifier_dropout": 0.0}),
}
ALWAYS_TESTED = {"llama-prompt", "bert-masked", "t5", "gpt2-classifier"}


def build_model(class_name, sizes, adapt=lambda model: model):
    kind = getattr(pytest.importorskip("transformers"), class_name)
    tokens = {"vocab_size": VOCABULARY, "pad_token_id": PAD, "bos_token_id": 2, "eos_token_id": 2}
    config = kind.config_class(**tokens | sizes)
    for key, value in config.to_dict().items():
        if "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    return adapt(kind(config)).train()


def own(outputs, labels):
    return outputs.loss


def plain(outputs, labels):
    return cross_entropy(outputs.logits.flatten(0, -2), labels.flatten())


def causal_plain(outputs, labels):  # the logits of a soft prompt come first
    return cross_entropy(outputs.logits[:, -labels.shape[1] :].mT, labels)


def causal_shifting(outputs, labels):
    return cross_entropy(outputs.logits[:, -labels.shape[1] : -1].mT, labels[:, 1:])


class Form(NamedTuple):
    name: str
    options: dict
    """The arguments of `TorchProblem`."""
    batch: dict | None
    """The batch of the plain loop, or None if the problem must be rejected."""


def pad(items, side="right", length=0):
    """Collate as a tokenizer does. A decoder's labels are always padded on the right."""
    fillers, batch = {"input_ids": PAD, "attention_mask": 0, "labels": IGNORED}, {}
    is_aligned = all(np.shape(item["labels"]) == np.shape(item["input_ids"]) for item in items)
    for key, filler in fillers.items():
        rows = [torch.tensor(item[key]) for item in items]
        if rows[0].ndim == 0:
            batch[key] = torch.stack(rows)
            continue
        where = side if key != "labels" or is_aligned else "right"
        batch[key] = pad_sequence([*rows, torch.full((length,), filler)], True, filler, where)[:-1]
    return batch


def make_items(texts, labels):
    return [
        {"input_ids": x.tolist(), "attention_mask": [1] * len(x), "labels": y.tolist()}
        for x, y in zip(texts, labels, strict=True)
    ]


def list_padded_forms(items, side="right"):
    yield Form("split", {"data": items}, pad(items) if side == "right" else None)
    yield Form("collator", {"data": items, "collate_fn": partial(pad, side=side)}, pad(items, side))
    for where in "right", "left":
        yield Form(f"padded {where}", {"data": pad(items, where, 10)}, pad(items, where, 10))


def list_causal_forms(texts, shifts):
    def align(batch):
        following = torch.nn.functional.pad(batch["labels"][:, 1:], (0, 1), value=IGNORED)
        return batch if shifts else batch | {"labels": following}

    items = make_items(texts, texts)
    for form in list_padded_forms(items):
        yield form._replace(batch=align(form.batch))
    bare = [{key: item[key] for key in ("input_ids", "attention_mask")} for item in items]
    yield Form("split without labels", {"data": bare}, align(pad(items)))
    tokens = torch.cat(texts)[:14]
    rows = tokens.unfold(0, 9, 1)
    x, y = rows[:, :-1].contiguous(), rows[:, 1:].contiguous()
    windows = {"data": TokenWindows(tokens, 8), "batch": 6}
    yield Form("windows", windows, {"input_ids": x, "labels": x if shifts else y})
    yield Form("pairs", {"data": (x, y)}, None if shifts else {"input_ids": x, "labels": y})


def hide(inputs, labels, rng):
    hidden = (torch.arange(labels.shape[1]) % 3 == 1) & (labels != IGNORED)
    masked = inputs["input_ids"].masked_fill(hidden, MASK)
    return {**inputs, "input_ids": masked}, labels.masked_fill(~hidden, IGNORED)


def list_cells(kind):
    """Yield each loss with each form of the data."""
    texts = [torch.randint(4, VOCABULARY - 1, (n,)) for n in (9, 4, 7, 5, 8, 6)]
    if kind in ("causal", "decoder"):
        for loss, shifts in (own, kind == "causal"), (causal_shifting, True), (causal_plain, False):
            yield from ((loss, form) for form in list_causal_forms(texts, shifts))
        return
    inputs, labels = texts, [x % 2 if kind == "tagger" else x[-1] % 2 for x in texts]
    if kind == "masked":
        masked = [hide({"input_ids": x[None]}, x[None], None) for x in texts]
        inputs, labels = [x["input_ids"][0] for x, _ in masked], [y[0] for _, y in masked]
    if kind == "translator":
        labels = [torch.randint(4, VOCABULARY - 1, (2 + i % 4,)) for i in range(len(texts))]
    side = "left" if kind == "left classifier" else "right"
    forms = list(list_padded_forms(make_items(inputs, labels), side))
    if kind == "masked":
        whole = pad(items := make_items(texts, texts))
        batch, scored = hide(whole, whole["labels"], None)
        forms.append(Form("augment", {"data": items, "augment": hide}, batch | {"labels": scored}))
    yield from ((loss, form) for loss in (own, plain) for form in forms)


def check_cell(model, loss, form):
    if form.batch is None:
        with pytest.raises(AsgradError, match=r"shifts them again|pass a collate_fn that pads"):
            TorchProblem(model, loss, n_workers=1, **form.options)
        return
    problem = TorchProblem(model, loss, n_workers=1, **form.options)
    expected = loss(model(**form.batch), form.batch["labels"])
    trained = [part for part in model.parameters() if part.requires_grad]
    parts = torch.autograd.grad(expected, trained, materialize_grads=True)
    gradient = torch.cat([part.flatten() for part in parts]).numpy()
    error = np.linalg.norm(problem.gradient(problem.x0, 0) - gradient)
    assert error < 1e-3 * np.linalg.norm(gradient)
    if "augment" not in form.options:  # f is computed without it
        assert problem.loss(problem.x0) == pytest.approx(expected.item(), abs=1e-4)


@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=() if x in ALWAYS_TESTED else pytest.mark.long) for x in ARCHITECTURES],
)
def test_each_cell_equals_a_plain_loop(name, subtests):
    torch.manual_seed(0)
    kind, *arguments = ARCHITECTURES[name]
    model = build_model(*arguments)
    for loss, form in list_cells(kind):
        with subtests.test(f"{form.name}, {loss.__name__}"):
            check_cell(model, loss, form)
