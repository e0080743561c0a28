"""Integer constants shared by the scheme classes and the compiled shared-memory loops."""

# Values of the setting KIND: the update protocol.
HOGWILD, ATOMIC, HALF_LOCKED, LOCKED, LEASHED, DOWNPOUR = range(6)

# Indices into the settings array: the scheme and the encoder,
KIND, MAX_RETRIES, BLOCKS, ENCODES, FEEDBACK = range(5)
# the interval between view measurements and the limits of the run,
MEASURE_EVERY, STEPS, JOBS, MAX_NONFINITE = range(5, 9)
# the options of schemes with thread groups,
GROUPS, PERIOD, LOCAL_FROM, PARTIAL_FROM, SAMPLED, BLOCKING, OLDEST = range(9, 16)
# and whether there is a schedule, its clock's start in nanoseconds, and whether an optimizer runs.
SCHEDULES, ORIGIN, OPTIMIZES = range(16, 19)
# Whether the run is recorded, is one Hogwild! thread with a constant stepsize, and has "lazy-l2".
RECORDS, SEQUENTIAL, SHRINKS, N_SETTINGS = range(19, 23)

# Values of the setting BLOCKS: a thread writes only its own block of coordinates, or alternates
# between its block and the full model. With 0 it always writes the full model.
OWN_BLOCK, ALTERNATING = 1, 2

NEVER = 2**62
"""Stands for "unlimited" in an integer limit, such as the number of steps or retries."""
VECTORS_PER_THREAD = 3
"""Number of model-sized vectors per Downpour thread."""
