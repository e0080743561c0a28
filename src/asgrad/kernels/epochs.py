"""How local steps ask a problem's gradient kernel for the minibatches of epochs."""

EPOCH_DRAWS = 1 << 48
"""The draw `EPOCH_DRAWS` + k is minibatch k of consecutive shuffled passes over a shard."""
DROP_LAST = 1 << 47
"""Added to such a draw if every pass omits its last, incomplete minibatch."""
