"""The engine, which separates scheduling from arithmetic.

- `simulation` runs a method in virtual time and records a trace. It computes no gradients.
- `replay` computes the models and metrics of a trace, for many stepsizes and seeds at once.

Training runs reuse the server state of the first and the loop of the second. This is why a replay
reproduces a training run bit for bit.
"""
