"""Fine-tune LoRA adapters of distilgpt2. Needs transformers and peft, and downloads the model."""

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling

import asgrad as ag
from asgrad.problems.torch import TorchProblem

name = "distilbert/distilgpt2"
tokenizer = AutoTokenizer.from_pretrained(name)
tokenizer.pad_token = tokenizer.eos_token
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
adapters = LoraConfig(r=8, target_modules=["c_attn"], fan_in_fan_out=True, lora_dropout=0.05)
model = get_peft_model(model, adapters).train()
texts = [f"{who} paints the {what}." for who in ("Ann", "Ben") for what in ("boat", "old door")]
data = [tokenizer(text) for text in texts]


def loss(outputs, labels):
    scores = outputs.logits[:, :-1].flatten(0, 1)
    return torch.nn.functional.cross_entropy(scores, labels[:, 1:].flatten())


collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)
problem = TorchProblem(
    model, loss, data, n_workers=2, split="shuffled", batch=2, collate_fn=collate
)
recipe = "pure+adam:decoupled=true,weight_decay=0.01+cosine:length=40,warm_up=5"
run = ag.train(problem, recipe, 0.002, steps=40)
print(run.loss)
problem.module_at(run.model).save_pretrained("adapters")
