"""asgrad's replays beside hand-written loops in NumPy, PyTorch and JAX, on Fashion-MNIST."""
