"""Parameter-server training: the server, its event loop and its model updates.

Training needs the memory of one lane of a replay. A checkpoint adds a copy until it is written, and
briefly a third copy of some model versions. If the workers read only the current model, as in a
served run, the server keeps one version and writes the checkpoints of a model with over 2.1 million
parameters without a copy. Its next update waits for the write.

Buffered gradients take one vector per table entry and one for the batch. With a delay-adaptive
stepsize they take one per model version read. For a shared buffer that is at most 2J + 1 per step
waited, with J jobs in flight. With a correction, `tail` or `mind-the-step`, each gradient is stored
separately.
"""
