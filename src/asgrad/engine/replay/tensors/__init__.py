"""`replay_loop` on the tensors of a PyTorch module, which stay on its device (`torch_steps`).

The loop runs in the interpreter, with one lane. Its model-sized buffers are tensors, and its
scalars stay in NumPy, so a step reads no value from the device. All modules here import PyTorch.

- `task`: allocation and evaluation.
- `calls`: the loop's calls, from each part's tensor rule or from its kernel on host copies.
- `optimizers`, `corrections`, `encoders`, `wire_formats`: the tensor rules.
- `jobs`, `job_queue`: gradients and local steps, and their order.
- `module_task`, `host_jobs`, `server_optimizer`: users' `torch.optim` optimizers, also on arrays.
"""
