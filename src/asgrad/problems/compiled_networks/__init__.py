"""`Perceptron` and `ConvNet`, whose layers are compiled and need no PyTorch."""
